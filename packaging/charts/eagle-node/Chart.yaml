apiVersion: v2
name: eagle-node
description: A peer-to-peer registry mirror. Hosts share image layers, so the registry sends each layer once.
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.27.0-0"

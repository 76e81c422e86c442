# docs/kubernetes.md explains the values that matter.

image:
  # Required. No image is published: "make package-image" builds one for your own registry.
  repository: ""
  # Default: the version of the chart
  tag: ""
  pullPolicy: IfNotPresent

imagePullSecrets: []

# Options of the node, named as in docs/options.md. Lists and tables work as well:
#   registry:
#     - {name: registry.example, url: "https://harbor.internal:8443"}
config:
  cache-size: 50GiB
  cache-reserve: 5GiB
  log-format: json

# Directory on each host for the cache and the node's state
dataPath: /var/lib/eagle-node

# How the container runtime of each host is configured (eagle-node mirror)
mirror:
  # install, uninstall, or none: leave the runtime alone
  action: install
  # containerd, k3s or rke2
  runtime: containerd
  # Registries to pull through the node (default: all)
  registries: []

clusterKey:
  # Secret with the entry cluster.key (default: the chart makes one, and keeps it on upgrades)
  existingSecret: ""

clusterDomain: cluster.local

metrics:
  # Serve /metrics and the health checks, and nothing else, on port 14305 of each host
  enabled: false
  serviceMonitor:
    enabled: false
    labels: {}
    interval: 30s

# An idle node uses about 100 MiB. Trackers and seeders of large clusters use more.
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 1Gi}

priorityClassName: system-node-critical

tolerations:
  - operator: Exists

nodeSelector:
  kubernetes.io/os: linux

affinity: {}

# While a node restarts, its host pulls from the registries.
updateStrategy:
  type: RollingUpdate
  rollingUpdate:
    maxUnavailable: 10%

podAnnotations: {}

# For files that config names, such as the CA of a registry
extraVolumes: []
extraVolumeMounts: []

# For example {type: spc_t}, on hosts that enforce SELinux
seLinuxOptions: {}

# Runs while "helm uninstall" waits until each host's configuration is restored
kubectl:
  image: registry.k8s.io/kubectl:v1.34.0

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
  # The kubelet removes images when less than 15 % of the disk is free, until 20 % is, and it
  # evicts pods if that does not help. The cache is empty before that begins.
  cache-reserve: 25%
  log-format: json
  page-cache-ttl: 60

# Images and models that every matching host downloads and keeps in its cache, for example:
#   - name: ghcr.io/team/app:1.2
#     nodeSelector: {example.com/pool: gpu}
#     pullSecrets: [team-registry]
#   - name: hf://ORG/NAME
#     include: ["*.safetensors", "*.json"]
#     tokenSecret: hub-token
keep: []

preheat:
  # Pull secrets for "eagle-node preheat" and for all entries of keep. Pods cannot use them.
  pullSecrets: []

models:
  # Serve the Hugging Face mirror, and nothing else, to pods at http://HOST_IP:14308/hf
  enabled: false

# New hosts that register with this taint get no pods until their runtime pulls through their node.
startupTaint:
  # Run the Deployment that removes the taint. It may change Node objects.
  enabled: false
  key: startup-taint.cluster-autoscaler.kubernetes.io/eagle-node
  # The taint is removed in any case when the host is this old.
  timeoutSeconds: 180
  replicas: 2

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
  # Test the mirror with real pulls. The container "agent" gets the runtime's socket for that.
  check: true
  # Default: the usual place for the runtime
  socket: ""

# Read each host's labels, for its zone and for the selectors of keep. Pods may read Node objects.
hostLabels: true

# Show the state of the mirror and of keep as conditions of each pod. The agent may then set the status
# of every pod in the namespace, so give the chart a namespace of its own.
podConditions: true

# Trust the host's CA certificates. An init container reads the host's /etc.
hostCertificates: true

# Resolve registries with the host's DNS, as the runtime does. Names of Services then work only in
# config.join.
hostDNS: true
dnsPolicy: ClusterFirstWithHostNet

containerdStore:
  # Share the layers that containerd has already
  enabled: false
  path: /var/lib/containerd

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
  # Alert rules, for the Prometheus operator
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap with the dashboard, for Grafana's sidecar
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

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
podLabels: {}

# For the node's container, such as HTTPS_PROXY
extraEnv: []

# For files that config names, such as the CA of a registry
extraVolumes: []
extraVolumeMounts: []

# For example {type: spc_t}, on hosts that enforce SELinux
seLinuxOptions: {}

# The container "agent", the Deployment of startupTaint, and Helm's hooks
helpers:
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}
  # For the Deployment and the hooks. They also tolerate the start-up taint.
  tolerations:
    - {key: CriticalAddonsOnly, operator: Exists}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
  # How long "helm upgrade" waits for the new image, "helm uninstall" for the hosts, and
  # "helm test" for each pod. Keep it below Helm's --timeout.
  timeoutSeconds: 240

# Values of the Helm chart for vllm.yaml: helm install eagle-node packaging/charts/eagle-node -f values.yaml
models:
  enabled: true

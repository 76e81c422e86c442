eagle_node:
  hosts:
    host-1.example:
    host-2.example:
    host-3.example:
      eagle_node_host_settings: |
        upload-limit = "20MB"
  vars:
    eagle_node_repository: https://packages.example/eagle-node
    eagle_node_registries: [registry.example]
    eagle_node_cluster_settings: |
      cache-size = "50GB"

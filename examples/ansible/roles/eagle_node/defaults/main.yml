# The URL at which you serve dist/release/repository. It has no default.
eagle_node_repository: ""
# The repository's public key, on the machine that runs Ansible.
eagle_node_public_key: "{{ playbook_dir }}/eagle-node.asc"
# present, or latest to upgrade.
eagle_node_state: present

# Whether the container runtimes pull through the node. The first run restarts containerd.
eagle_node_mirror: true
# The private registries.
eagle_node_registries: []
# Docker's only way to the node for those. Docker is restarted, and cannot pull while the node is down.
eagle_node_https_proxy: false

# TOML for all hosts. It replaces what `config set --cluster` has set; null leaves that alone.
eagle_node_cluster_settings: null
# TOML for one host. It overrides the cluster's settings.
eagle_node_host_settings: ""

# The first of these that answers and is a member invites the others. If all answer and none is,
# the first starts a cluster.
eagle_node_first_hosts: "{{ groups['eagle_node'][:3] }}"

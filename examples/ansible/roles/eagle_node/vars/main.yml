eagle_node_host_file: /etc/eagle-node/conf.d/50-ansible.toml

- name: Run eagle-node on all container hosts
  hosts: eagle_node
  become: true
  roles: [eagle_node]

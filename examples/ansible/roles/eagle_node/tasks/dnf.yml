- name: Copy the repository's key
  ansible.builtin.copy:
    src: "{{ eagle_node_public_key }}"
    dest: /etc/pki/rpm-gpg/eagle-node.asc
    mode: "0644"

- name: Add the repository to dnf
  ansible.builtin.yum_repository:
    name: eagle-node
    description: eagle-node
    baseurl: "{{ eagle_node_repository }}/rpm"
    gpgkey: file:///etc/pki/rpm-gpg/eagle-node.asc
    gpgcheck: true
    repo_gpgcheck: true

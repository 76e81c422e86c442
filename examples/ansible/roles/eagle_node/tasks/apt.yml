- name: Trust the repository's key, for this repository only
  ansible.builtin.copy:
    src: "{{ eagle_node_public_key }}"
    dest: /usr/share/keyrings/eagle-node.asc
    mode: "0644"

- name: Add the repository to apt
  ansible.builtin.copy:
    content: "deb [signed-by=/usr/share/keyrings/eagle-node.asc] {{ eagle_node_repository }}/apt ./\n"
    dest: /etc/apt/sources.list.d/eagle-node.list
    mode: "0644"

- name: Read its index
  ansible.builtin.apt:
    update_cache: true
  changed_when: false

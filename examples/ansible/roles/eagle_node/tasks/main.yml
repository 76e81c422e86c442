- name: Require the repository's URL
  ansible.builtin.assert:
    that: eagle_node_repository | length > 0
    fail_msg: Set eagle_node_repository to the URL at which you serve dist/release/repository.
    quiet: true

- name: Add the repository
  ansible.builtin.include_tasks:
    file: "{{ 'apt' if ansible_facts.pkg_mgr == 'apt' else 'dnf' }}.yml"

- name: Install the package
  ansible.builtin.package:
    name: eagle-node
    state: "{{ eagle_node_state }}"

- name: Make the directory for this host's settings
  ansible.builtin.file:
    path: /etc/eagle-node/conf.d
    state: directory
    mode: "0755"

- name: Read this host's former settings
  ansible.builtin.slurp:
    src: "{{ eagle_node_host_file }}"
  register: eagle_node_former
  failed_when: false
  no_log: true

- name: Change this host's settings
  block:
    - name: Write them
      ansible.builtin.copy:
        content: "# Written by Ansible.\n{{ eagle_node_host_settings }}"
        dest: "{{ eagle_node_host_file }}"
        group: eagle-node
        mode: "{{ '0640' if '@' in eagle_node_host_settings else '0644' }}" # a URL with a password
      notify: Restart the node

    - name: Check the configuration before the node gets it
      ansible.builtin.command: eagle-node config check
      changed_when: false
  rescue:
    - name: Restore the former settings, or the node's next start would fail
      ansible.builtin.copy:
        content: "{{ former }}"
        dest: "{{ eagle_node_host_file }}"
        group: eagle-node
        mode: "{{ '0640' if '@' in former else '0644' }}"
      vars:
        former: "{{ eagle_node_former.content | default('') | b64decode }}"

    - name: Say why the settings are refused
      ansible.builtin.fail:
        msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg) }}"

- name: Apply it
  ansible.builtin.meta: flush_handlers

- name: Form the cluster
  ansible.builtin.import_tasks: cluster.yml
  when: not ansible_check_mode

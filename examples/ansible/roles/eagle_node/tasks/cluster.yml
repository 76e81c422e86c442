# With run_once, an unreachable host would end the play, even with ignore_unreachable.
- name: Find out which of the first hosts can be reached
  ansible.builtin.raw: "true"
  loop: "{{ eagle_node_first_hosts }}"
  delegate_to: "{{ item }}"
  when: inventory_hostname == ansible_play_batch[0]
  register: eagle_node_reached
  changed_when: false
  ignore_unreachable: true

- name: Ask those whether they are members
  ansible.builtin.command: eagle-node token --ttl 1s
  loop: "{{ eagle_node_reached.results | rejectattr('unreachable', 'defined') | map(attribute='item') | list }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: eagle_node_asked
  changed_when: false
  failed_when: false
  no_log: true

- name: Choose the host that invites the others
  ansible.builtin.set_fact:
    eagle_node_inviter: "{{ (members + eagle_node_first_hosts) | first }}"
    eagle_node_has_cluster: "{{ members | length > 0 }}"
    # init and join print a line for each file that they write, and for each restart.
    eagle_node_change: '(?m)^(/\S+: (created|changed|removed|key )|systemctl )'
    eagle_node_flags: >-
      {{ ['--yes', '--mirror' if eagle_node_mirror else '--no-mirror']
         + eagle_node_registries | map('regex_replace', '^', '--registry=') | list
         + (['--https-proxy'] if eagle_node_https_proxy else []) }}
  vars:
    members: "{{ eagle_node_asked.results | selectattr('rc', 'eq', 0) | map(attribute='item') | list }}"

- name: Start no second cluster
  ansible.builtin.assert:
    that: eagle_node_has_cluster or eagle_node_asked.results | length == eagle_node_first_hosts | length
    fail_msg: >-
      One of eagle_node_first_hosts cannot be reached, and it may be the only member among them.
      Start it, or name other hosts in that variable.
    quiet: true

- name: Prepare the invitation
  delegate_to: "{{ eagle_node_inviter }}"
  run_once: true
  block:
    - name: Start the cluster
      ansible.builtin.shell: eagle-node init --json >/dev/null
      when: not eagle_node_has_cluster
      changed_when: true

    - name: Start the inviting node, if it is stopped
      ansible.builtin.systemd:
        name: eagle-node
        state: started

    - name: Set the cluster's settings
      ansible.builtin.command:
        cmd: eagle-node config set --cluster --from /dev/stdin
        stdin: "{{ eagle_node_cluster_settings }}"
      when: eagle_node_cluster_settings is not none
      register: eagle_node_set
      changed_when: "'nothing has changed' not in eagle_node_set.stdout"

# With --json, init prints nothing but its token to standard output.
- name: Set up the inviting host
  ansible.builtin.shell: "eagle-node init {{ eagle_node_flags | map('quote') | join(' ') }} --json >/dev/null"
  when: inventory_hostname == eagle_node_inviter
  register: eagle_node_init
  changed_when: eagle_node_init.stderr is search(eagle_node_change)

- name: Get a token
  ansible.builtin.command: eagle-node token --ttl 1h --json
  delegate_to: "{{ eagle_node_inviter }}"
  run_once: true
  register: eagle_node_token
  changed_when: false
  no_log: true

# The token goes to standard input, where ps does not show it. Ansible would log a task's arguments.
- name: Join the other hosts
  ansible.builtin.command:
    argv: "{{ ['eagle-node', 'join', invitation.address, '-'] + eagle_node_flags }}"
    stdin: "{{ invitation.token }}"
  vars:
    invitation: "{{ eagle_node_token.stdout | from_json }}"
  when: inventory_hostname != eagle_node_inviter
  register: eagle_node_join
  changed_when: (eagle_node_join.stdout + '\n' + eagle_node_join.stderr) is search(eagle_node_change)
  failed_when: false
  no_log: true

- name: Say why a host has not joined
  ansible.builtin.fail:
    msg: "{{ eagle_node_join.stdout }}\n{{ eagle_node_join.stderr }}"
  when: eagle_node_join.rc | default(0) != 0

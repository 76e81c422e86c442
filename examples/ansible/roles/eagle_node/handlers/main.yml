# Some options need a restart. Runtimes fall back meanwhile; a node that does not run yet stays so.
- name: Restart the node
  ansible.builtin.command: systemctl try-restart eagle-node
  changed_when: true
  throttle: 1

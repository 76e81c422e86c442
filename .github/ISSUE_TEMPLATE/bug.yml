name: Bug
description: A pull fails or is slow, or a node misbehaves. For a vulnerability, see SECURITY.md.
body:
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: What you did, what you expected, and what came instead.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `eagle-node doctor`
      description: Run it as root on the affected host. It names hosts and registries; replace those that are private.
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Output of `eagle-node version` and `eagle-node status`
      render: text
    validations:
      required: true
  - type: input
    id: setup
    attributes:
      label: Set-up
      placeholder: .deb on Debian 13, containerd 2.1, Harbor, 40 hosts
  - type: textarea
    id: log
    attributes:
      label: The node's log around that time
      description: From `journalctl -u eagle-node` or `kubectl logs`.
      render: text

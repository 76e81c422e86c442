name: Feature
description: Something that eagle-node should do.
body:
  - type: textarea
    id: need
    attributes:
      label: What you need, and what you do today instead
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Your set-up
      description: Hosts, links, runtime and registry. If you run a node, the output of `eagle-node doctor`.

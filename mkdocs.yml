# `make site`. A page in docs/ that is not in `nav` fails the build.
site_name: eagle-node
site_dir: build/site
repo_url: !ENV [REPOSITORY_URL, null]
strict: true
hooks: [.ci/site/hooks.py]
extra_css: [site.css]
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: black, accent: blue}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: black, accent: blue}
validation:
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}
nav:
  - Start:
      - The idea: index.md
      - install.md
      - first-cluster.md
      - kubernetes.md
  - Guides:
      - cluster.md
      - operations.md
      - rollouts.md
      - runtimes.md
      - registries.md
      - models.md
      - preheat.md
      - sites.md
      - Advanced:
          - runtime-details.md
          - advanced.md
          - large-site.md
  - Reference:
      - commands.md
      - options.md
      - troubleshooting.md
      - api.md
      - outages.md
      - clients.md
      - tested.md
      - stability.md
      - glossary.md
      - changelog.md
  - Design:
      - architecture.md
      - tracker.md
      - threat-model.md
      - performance.md
      - Project:
          - contributing.md
          - release.md
          - security.md

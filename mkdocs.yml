# `make site`. The first page is the README, and its table of documents is the navigation.
site_name: eagle-node
site_dir: build/site
repo_url: !ENV [REPOSITORY_URL, null]
strict: true
hooks: [.ci/site/hooks.py]
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer]
validation:
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn
markdown_extensions:
  - pymdownx.superfences
  - toc: {permalink: true}

# `make docs` builds this site into build/site. It must load nothing from other hosts, so it uses
# no web fonts, no repository widget and no Mermaid.
site_name: mill
site_description: A GitOps container orchestrator for small teams on their own machines
site_dir: build/site
use_directory_urls: false # so that the links also work in files opened from disk
strict: true
hooks:
  - scripts/site_hooks.py

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  icon:
    logo: material/wind-turbine
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
  features:
    - content.code.copy
    - navigation.footer
    - search.highlight
extra_css:
  - img/site.css
extra:
  generator: false

plugins:
  - search

markdown_extensions:
  - sane_lists
  - tables
  - pymdownx.escapeall
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on a forge.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

nav:
  - index.md
  - Start:
      - start/first-app.md
  - Guides:
      - guides/ci.md
      - guides/database-upgrades.md
      - guides/rotation.md
      - guides/unattended-install.md
  - Troubleshooting:
      - troubleshooting/index.md
  - Reference:
      - reference/api.md
      - reference/backups.md
      - reference/commands.md
      - reference/deploys.md
      - reference/dev.md
      - reference/dns.md
      - reference/environments.md
      - reference/forward-auth.md
      - reference/gates.md
      - reference/gitops.md
      - reference/gpus.md
      - reference/history.md
      - reference/https.md
      - reference/images.md
      - reference/import.md
      - reference/ingress.md
      - reference/install.md
      - reference/language.md
      - reference/machines.md
      - reference/monitoring.md
      - reference/new.md
      - reference/operations.md
      - reference/placement.md
      - reference/previews.md
      - reference/projects.md
      - reference/secrets.md
      - reference/security.md
      - reference/tasks.md
      - reference/upgrading.md
      - reference/volumes.md
      - reference/web-ui.md
  - Internals:
      - internals/architecture.md
      - internals/benchmarks.md
      - internals/developing.md
      - internals/proof.md
      - internals/scaling.md
      - dependencies.md
  - Examples:
      - examples/repo/README.md
      - examples/stack/README.md

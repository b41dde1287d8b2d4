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
    - media: "(prefers-color-scheme)"
      toggle: { icon: material/brightness-auto, name: Use light colors }
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: { icon: material/brightness-7, name: Use dark colors }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: { icon: material/brightness-4, name: Use the system's colors }
  features:
    - content.code.copy
    - navigation.footer
extra_css:
  - img/site.css
extra:
  generator: false

plugins:
  - search:
      # With the theme's default of 1,000, one word in a heading beats all words in a text.
      fields:
        title: { boost: 3 }
      # The theme searches for each word as a prefix, and applies no pipeline to a query. "to" would
      # find "token", and "logs" would miss "log". Only the separator applies to both pages and
      # queries, so its lines drop punctuation and filler words, split compounds, and drop endings.
      # "address" and "listen" lose their first letter, so that "add" and "list" do not find them.
      # The feature search.highlight cannot use such a separator.
      pipeline: []
      separator: "'s\\b|[\\W_]+|(?<=\\b[Ll]et)s(?=[Ee]ncrypt)\
        |\\b(?:[Aa]n?|[Tt]he|[Hh]ow|[Dd]o|I|[Ii][nfst]|[Tt]o|[Oo][fnr]|a[st]|b[ey]|my|your|and|are|can|for|from|into|that|with|[Uu]se|using|via)\\b\
        |(?<=\\b(?:[Gg]it|[Dd]ocker|[Hh]ealth|HEALTH|[Rr]oll|[Tt]ime|[Aa]uto|[Bb]uild|[Nn]ext|IP|ip|HTTP|http))\
        (?=[Hh]ub|[Ll]ab|ea\\b|file|check|CHECK|back|zone|scal|pack|Kit|js|v[46]|[23]\\b)\
        |\\b[Aa](?=ddress)|\\b[Ll](?=isten)|(?<=\\w{5})ers?\\b\
        |(?<=\\w{2}[a-hj-rtv-z])(?<![Hh]ttp|cor)s\\b\
        |(?<=\\w\\w([gnp]))\\1(?:ing|ed)\\b\
        |(?<=\\w{4})(?:y?(?:ments?|ings?|ed)|ions?|ies|es?|ly|ys?)\\b"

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
  - Overview: index.md
  - Start:
      - Install: start/install.md
      - First app: start/first-app.md
      - Deploy from git: start/git.md
      - Coming from other tools: reference/other-tools.md
  - Guides:
      - Databases and backups: guides/databases-and-backups.md
      - Staging and production: guides/staging-and-production.md
      - Everyday tasks: guides/everyday-tasks.md
      - Import Compose files and dumps: guides/import.md
      - Move from Heroku or Dokku: guides/heroku.md
      - Behind a load balancer or CDN: guides/load-balancer.md
      - Rollbacks and hotfixes: guides/rollbacks-and-hotfixes.md
      - Workers and scheduled jobs: guides/workers.md
      - Deploy from CI: guides/ci.md
      - A monorepo: guides/monorepo.md
      - Remove a project: guides/remove-a-project.md
      - Move to another server: guides/move-servers.md
      - Unattended install: guides/unattended-install.md
      - Upgrade PostgreSQL: guides/database-upgrades.md
      - Keep images up to date: guides/image-updates.md
      - Recover lost data: guides/lost-data.md
      - Password rotation: guides/rotation.md
      - If someone leaves: guides/lost-access.md
      - Leave mill: guides/leave-mill.md
  - Apps:
      - Generate a manifest: reference/new.md
      - Import a configuration: reference/import.md
      - Builds: reference/builds.md
      - Images and registries: reference/images.md
      - Environment variables and files: reference/env-and-files.md
      - Secrets: reference/secrets.md
      - Container settings: reference/containers.md
      - Health checks: reference/health-checks.md
      - Tasks and cron jobs: reference/tasks.md
      - Static sites and assets: reference/static-sites.md
      - Resources and placement: reference/placement.md
      - GPUs: reference/gpus.md
      - Projects: reference/projects.md
  - Releases:
      - Deploys: reference/deploys.md
      - Git sources: reference/gitops.md
      - Repositories and forges: reference/repositories.md
      - CI jobs and scripts: reference/automation.md
      - Environments: reference/environments.md
      - Release gates: reference/gates.md
      - Previews: reference/previews.md
      - Rollbacks: reference/rollbacks.md
      - Hotfixes: reference/hotfixes.md
      - History: reference/history.md
  - Data:
      - Databases: reference/databases.md
      - Volumes: reference/volumes.md
      - Refused deploys: reference/refused-deploys.md
      - Backups: reference/backups.md
      - Upgrades of apps and databases: reference/app-upgrades.md
      - Cluster backups: reference/cluster-backups.md
  - Network:
      - Domains and routes: reference/ingress.md
      - HTTPS: reference/https.md
      - DNS and load balancers: reference/dns.md
      - Restrict access to a site: reference/route-access.md
      - Forward authentication: reference/forward-auth.md
      - Networking between services: reference/networking.md
      - Raw TCP and UDP ports: reference/raw-ports.md
  - Cluster:
      - Installation: reference/install.md
      - Servers over SSH: reference/ssh.md
      - Machines: reference/machines.md
      - Logs, shells and daily operations: reference/operations.md
      - Monitoring: reference/monitoring.md
      - Access and security: reference/security.md
      - Access rules and grants: reference/access.md
      - Web UI: reference/web-ui.md
      - Cluster file: reference/cluster-file.md
      - Local cluster: reference/dev.md
      - Upgrade notes: reference/upgrading.md
  - Concepts:
      - concepts/cluster.md
      - concepts/deploys.md
      - concepts/sources.md
      - concepts/network-and-data.md
  - Troubleshooting:
      - troubleshooting/index.md
      - troubleshooting/http-errors.md
      - troubleshooting/failures.md
      - troubleshooting/disaster-recovery.md
  - Reference:
      - Defaults: reference/defaults.md
      - Limits: reference/limits.md
      - Manifest language: reference/language.md
      - Commands: reference/commands.md
      - HTTP API: reference/api.md
      - Glossary: reference/glossary.md
  - Examples:
      - examples/repo/README.md
      - examples/stack/README.md
  - Internals:
      - internals/decisions.md
      - internals/architecture.md
      - internals/proof.md
      - internals/benchmarks.md
      - internals/scaling.md
      - dependencies.md

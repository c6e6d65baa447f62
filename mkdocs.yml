# `tox -e docs` builds the site. docs/index.md has the same order.
site_name: keepalive_py
site_dir: build/site
strict: true
use_directory_urls: false  # the pages also open as files
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from the Internet
extra_css: [site.css]
hooks: [packaging/site_hooks.py]
markdown_extensions:
  - pymdownx.superfences  # fenced blocks within lists
  - toc: {permalink: true}
not_in_nav: |
  /examples/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - Start:
      - Concepts: concepts.md
      - Install: install.md
      - A first service: first-service.md
      - A pool that survives a crash: reliable-pool.md
      - A first cluster: first-cluster.md
      - Migration from keepalived: migration.md
  - "Guides: services":
      - Virtual servers: services.md
      - Forwarding methods: forwarding.md
      - FULLNAT: fullnat.md
      - The client's address: toa.md
      - Checks: checks.md
      - Checks in Python: python-checks.md
      - Pools: pools.md
      - Servers from DNS: discovery.md
      - Dying servers: dying-servers.md
      - Access lists: access.md
      - A platform for teams: teams.md
      - DPVS: dpvs.md
  - "Guides: several nodes":
      - A pair with VRRP: vrrp.md
      - Applications: applications.md
      - BFD: bfd.md
      - Cluster: cluster.md
      - BGP: bgp.md
      - Your own BIRD or FRR file: bgp-own-file.md
      - Session replication: replication.md
      - etcd: etcd.md
  - Operation:
      - Runbook: runbook.md
      - Problems: problems.md
      - Diagnosis: diagnosis.md
      - Connection log: connections.md
      - Control, Prometheus and webhooks: control.md
      - Configuration, reloads and rollbacks: config.md
      - Templates: templates.md
      - Try a change on one node: trials.md
      - Deployment: deployment.md
      - Testing: testing.md
      - Testing several nodes: testing-nodes.md
      - Edits and CI: editing.md
      - Python library: library.md
      - Running the daemon: operations.md
      - Sizing: sizing.md
      - Firewalls: firewalls.md
      - Security: security.md
      - Upgrades: upgrade.md
  - Reference:
      - Glossary: glossary.md
      - Requirements: requirements.md
      - Features by dataplane: dataplanes.md
      - Syntax: syntax.md
      - Keywords: reference.md
      - Commands: commands.md
      - Reloads in detail: reloads.md
      - API and other tables: reference-api.md
      - Library: reference-library.md
      - Test kit: reference-kit.md
      - Differences from keepalived: differences.md
      - Differences in rare cases: reference-differences.md
      - SNMP: snmp.md
      - D-Bus: dbus.md
      - Kernel resources: kernel.md
      - Measurements: measurements.md
      - Benchmarks: bench/README.md
      - Changelog: CHANGELOG.md
  - Development:
      - Architecture: architecture.md
      - Development: development.md

site_name: edgesdk
site_description: Distributed video analytics for a LAN
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
exclude_docs: |
  tools/
hooks: [docs/tools/repository_links.py]
theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            show_root_heading: true
            show_source: false
            show_bases: false
            merge_init_into_class: true
            separate_signature: true
            show_signature_annotations: true
            members_order: source
            filters: public
            docstring_options: {warnings: false}
            extensions: [docs/tools/docstrings.py]
nav:
  - Start:
      - index.md
      - installation.md
      - quick-start.md
      - watch.md
      - hardware.md
      - concepts.md
  - NVRs:
      - serve.md
      - frigate.md
      - blue-iris.md
      - agent-dvr.md
      - viseron.md
      - home-assistant.md
  - Applications:
      - tutorial.md
      - python.md
      - testing.md
      - supervision.md
      - count-cars.md
      - sources.md
      - operators.md
      - regions.md
      - sinks.md
      - models.md
      - evaluation.md
      - programs.md
      - history.md
      - events.md
      - identify.md
      - accuracy.md
      - backbones.md
      - adaptation.md
  - Operation:
      - cluster.md
      - applications.md
      - isolation.md
      - agent.md
      - backends.md
      - web-ui.md
      - monitoring.md
      - upgrade.md
      - troubleshooting.md
      - repository/SECURITY.md
  - Fleets:
      - profile.md
      - planner.md
      - manage.md
      - kubernetes.md
      - portal.md
  - Reference:
      - configuration.md
      - cli.md
      - commands.md
      - reference.md
      - http.md
      - metrics.md
      - results.md
      - model-cards.md
      - firmware.md
      - client.md
      - protocol.md
      - contract.md
  - Project:
      - architecture.md
      - kernels.md
      - benchmarks.md
      - simulator.md
      - repository/CONTRIBUTING.md
      - repository/CHANGELOG.md
      - credits.md

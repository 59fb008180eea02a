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
nav:
  - Start:
      - index.md
      - start/installation.md
      - start/quick-start.md
      - start/commands.md
      - start/watch-cameras.md
      - start/camera-placement.md
      - start/counts.md
      - start/notifications.md
      - start/second-machine.md
      - start/hardware.md
      - start/concepts.md
  - NVRs:
      - nvrs/detector-pool.md
      - nvrs/frigate.md
      - nvrs/blue-iris.md
      - nvrs/agent-dvr.md
      - nvrs/viseron.md
      - nvrs/home-assistant.md
  - Applications:
      - applications/tutorial.md
      - applications/run-from-python.md
      - applications/testing.md
      - applications/supervision.md
      - applications/count-cars.md
      - applications/sources.md
      - applications/client-cameras.md
      - applications/operators.md
      - applications/small-objects.md
      - applications/sinks.md
      - applications/models.md
      - applications/evaluation.md
      - applications/programs-and-scripts.md
      - applications/re-identification.md
      - applications/degradation.md
      - applications/shared-backbones.md
      - applications/adaptation.md
  - Recordings:
      - recordings/record-cameras.md
      - recordings/retention.md
      - recordings/events.md
      - recordings/reprocessing.md
      - recordings/missed-objects.md
      - recordings/sql.md
  - Operation:
      - operation/sizing.md
      - Clusters:
          - operation/cluster.md
          - operation/cluster-status.md
          - operation/certificates.md
          - operation/load-balancing.md
          - operation/cluster-failures.md
          - operation/shared-cameras.md
          - operation/replace-a-machine.md
          - operation/deployment.md
      - Accelerators:
          - operation/accelerators.md
          - operation/test-a-device.md
          - operation/inference-tuning.md
          - operation/hardware-decoding.md
          - operation/emulated-accelerators.md
      - operation/camera-queries.md
      - operation/isolation.md
      - operation/systemd-and-containers.md
      - operation/web-ui.md
      - operation/monitoring.md
      - operation/upgrade.md
      - operation/upgrade-notes.md
      - operation/troubleshooting.md
      - repository/SECURITY.md
  - Fleets:
      - fleets/profiling.md
      - fleets/planning.md
      - fleets/autoscaling.md
      - fleets/kubernetes.md
      - fleets/portal.md
  - Reference:
      - reference/configuration.md
      - reference/times-and-sizes.md
      - reference/cli.md
      - reference/exit-codes-and-json.md
      - Python API:
          - reference/python-api.md
          - reference/python/edgesdk.md
          - reference/python/edgesdk.node.md
          - reference/python/edgesdk.sinks.md
          - reference/python/edgesdk.values.md
          - reference/python/edgesdk.errors.md
          - reference/python/edgesdk.config.md
          - reference/python/edgesdk.models.md
          - reference/python/edgesdk.inference.md
          - reference/python/edgesdk.capture.md
          - reference/python/edgesdk.runtime.md
          - reference/python/edgesdk.planner.md
          - reference/python/edgesdk.camera.md
          - reference/python/edgesdk.core.ring.md
          - reference/python/edgesdk.core.results.md
          - reference/python/edgesdk.core.sched.md
          - reference/python/edgesdk.testing.md
          - reference/python/edgesdk.testing.conformance.md
      - reference/http-api.md
      - reference/metrics.md
      - reference/result-records.md
      - reference/model-cards.md
      - reference/c-library.md
      - reference/c-client.md
      - reference/peer-protocol.md
      - reference/stable-interfaces.md
  - Project:
      - project/architecture.md
      - project/write-a-backend.md
      - project/benchmarks.md
      - project/test-status.md
      - project/simulator.md
      - repository/CONTRIBUTING.md
      - repository/CHANGELOG.md
      - project/credits.md

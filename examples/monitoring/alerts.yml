# Prometheus alert rules for edgesdk nodes, scraped as the job "edgesdk". In prometheus.yml:
#   rule_files: [alerts.yml]
groups:
  - name: edgesdk-node
    rules:
      - alert: EdgesdkDown
        expr: up{job="edgesdk"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "edgesdk on {{ $labels.instance }} does not respond. See its log."
      - alert: EdgesdkCameraDown
        expr: sum without (state) (edgesdk_camera_state{state=~"streaming|standby"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Camera {{ $labels.camera }} sends no frames. Test its address with edgesdk doctor."
      - alert: EdgesdkFramesFail
        expr: rate(edgesdk_frames_ended_total{state="failed"}[5m]) > 0
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: "Frames of {{ $labels.app }} on {{ $labels.camera }} fail. See the node's log."
      - alert: EdgesdkDeadlinesMissed
        expr: |
          sum without (state) (rate(edgesdk_frames_ended_total{state=~"late|dropped"}[5m]))
            / sum without (state) (rate(edgesdk_frames_ended_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5% of the frames of {{ $labels.app }} on {{ $labels.camera }} miss their deadline. Lower fps or add a node."
      - alert: EdgesdkAnalysisSlow
        expr: edgesdk_analysis_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }} analyses {{ $labels.camera }} at well under its rate ({{ $labels.cause }}): {{ $labels.remedy }}."
      - alert: EdgesdkCountsUnreliable
        expr: edgesdk_counts_unreliable == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }} analyses too few frames of {{ $labels.camera }} to count correctly. Raise fps or add a node."
      - alert: EdgesdkAcceleratorLost
        expr: edgesdk_device_lost == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Device {{ $labels.device }} has failed. Run edgesdk doctor."
      - alert: EdgesdkNotRecording
        expr: rate(edgesdk_camera_unrecorded_total[5m]) > 0
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: "Camera {{ $labels.camera }} is not being recorded. Check the history's disk."

  - name: edgesdk-pool
    rules:
      - alert: EdgesdkDetectionUnavailable
        expr: edgesdk_pool_blind == 1 unless edgesdk_pool_missing_clients > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The detector pool cannot detect. edgesdk top shows the cause."
      - alert: EdgesdkFrigateHasNotReturned
        expr: edgesdk_pool_missing_clients > 0
        labels: {severity: critical}
        annotations:
          summary: "Frigate has sent no request since an outage of edgesdk. Restart Frigate."
      - alert: EdgesdkEmptyResponses
        expr: |
          sum without (reason) (rate(edgesdk_pool_nothing_total[5m]))
            > 0.02 * rate(edgesdk_pool_answered_total[5m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Client {{ $labels.client }} gets empty responses. edgesdk top shows the reason."
      - alert: EdgesdkPoolNodeOffline
        expr: max_over_time(edgesdk_pool_box_load[1d]) unless edgesdk_pool_box_load unless on (job, instance) up == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.box }} has left the pool within the last day."
      - alert: EdgesdkPoolDeviceUnused
        expr: edgesdk_pool_device_in_use == 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "The pool does not use {{ $labels.device }} on {{ $labels.box }}. edgesdk top shows why."

  - name: edgesdk-cluster
    rules:
      - alert: EdgesdkCertificateExpiresSoon
        expr: edgesdk_certificate_expiry_timestamp_seconds - time() < 90 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 90 days. Its log has the command that renews it."
      - alert: EdgesdkCertificateInvalid
        expr: edgesdk_certificate_valid == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is out of its cluster: its certificate is expired or revoked, or its clock is wrong."
      - alert: EdgesdkDuplicateIdentity
        expr: edgesdk_duplicate_identity == 1
        labels: {severity: critical}
        annotations:
          summary: "Two machines use one identity, as after cloning a disk. edgesdk top shows the remedy."

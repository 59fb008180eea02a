# The agents' seed. It also owns their Jobs, so uninstalling the release deletes them.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "edgesdk.name" . }}-agents
  labels: {{- include "edgesdk.labels" (list . "agent") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # an agent whose camera is down can still run inference for others
  selector: {{- include "edgesdk.labels" (list . "agent") | nindent 4 }}
  ports:
    - {name: cluster, port: 7440}
    - {name: monitoring, port: 9440}

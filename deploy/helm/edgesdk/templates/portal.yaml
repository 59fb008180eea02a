{{- /* The portal listens on the pod's loopback and has no Service: use kubectl port-forward. */}}
{{- if .Values.portal.enabled }}
{{- $args := concat (list "portal" "/data/portal") .Values.portal.args }}
{{ include "edgesdk.deployment" (dict "root" . "component" "portal" "args" $args "usesApi" false) }}
{{- end }}

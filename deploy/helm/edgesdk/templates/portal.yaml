{{- /* The portal listens on the pod's loopback and has no Service: use kubectl port-forward. */}}
{{- if .Values.portal.enabled }}
{{- $args := concat (list "portal" "/data/portal") .Values.portal.args }}
{{- $usesApi := not (empty .Values.portal.machines) }}
{{- if $usesApi }}
{{- $args = concat $args (list "--machines" "/fleet/machines.toml" "--provider" "kubernetes") }}
{{- $args = concat $args (list "--kubernetes" "/fleet/portal.json") }}
{{- end }}
{{- if not (kindIs "invalid" .Values.portal.budget) }}
{{- $args = concat $args (list "--budget" (toString .Values.portal.budget)) }}
{{- end }}
{{ include "edgesdk.deployment" (dict "root" . "component" "portal" "args" $args "usesApi" $usesApi) }}
{{- end }}

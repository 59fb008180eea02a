{{- if .Values.fleet }}
{{- $args := list "manage" "/fleet/fleet.toml" "--apply" "--provider" "kubernetes" }}
{{- $args = concat $args (list "--kubernetes" "/fleet/kubernetes.json" "--folder" "/data/fleet") }}
{{- $args = concat $args (list "--period" (toString .Values.manager.periodSeconds)) }}
{{- if not (kindIs "invalid" .Values.budget) }}
{{- $args = concat $args (list "--budget" (toString .Values.budget)) }}
{{- end }}
{{ include "edgesdk.deployment" (dict "root" . "component" "manager" "args" $args "usesApi" true) }}
{{- else if not .Values.portal.enabled }}
{{- fail "set fleet to the text of a plan file (see deploy/helm/example-fleet.yaml), or portal.enabled to true" }}
{{- end }}

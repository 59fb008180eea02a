{{/* A Service's name must start with a letter. */}}
{{- define "edgesdk.name" -}}
{{ regexReplaceAll "^([0-9])" .Release.Name "edgesdk-${1}" | replace "." "-" | trunc 53 | trimSuffix "-" }}
{{- end }}

{{- define "edgesdk.image" -}}
{{ required "set image to your own build of examples/container/Containerfile" .Values.image }}
{{- end }}

{{/* Takes the root context and a component's name. */}}
{{- define "edgesdk.labels" -}}
app.kubernetes.io/name: edgesdk
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The provider's settings, as in `edgesdk manage --kubernetes FILE`. */}}
{{- define "edgesdk.settings" -}}
{{- $agents := .Values.agents }}
{{- $pod := deepCopy $agents.pod }}
{{- $container := deepCopy $agents.container }}
{{- range $key := list "imagePullSecrets" "volumes" }}
{{- $_ := set $pod $key (concat (get $.Values $key) (get $pod $key | default list) | default list) }}
{{- end }}
{{- range $key := list "env" "volumeMounts" }}
{{- $_ := set $container $key (concat (get $.Values $key) (get $container $key | default list) | default list) }}
{{- end }}
{{- /*
The manager uploads Python files only. Model cards and other data are mounted one by one, because a
model is downloaded beside its card. Their checksum replaces the pods when they change.
*/}}
{{- $items := list }}
{{- $texts := list }}
{{- range $file, $text := .Values.files }}
{{- if not (hasSuffix ".py" $file) }}
{{- $items = append $items (dict "key" $file "path" $file) }}
{{- $texts = append $texts $text }}
{{- $mount := dict "name" "fleet" "mountPath" (printf "/data/%s" $file) "subPath" $file "readOnly" true }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts $mount) }}
{{- end }}
{{- end }}
{{- if $items }}
{{- $secret := dict "secretName" (printf "%s-fleet" (include "edgesdk.name" .)) "items" $items "defaultMode" 288 }}
{{- $_ := set $pod "volumes" (append $pod.volumes (dict "name" "fleet" "secret" $secret)) }}
{{- $_ = set $container "env" (append $container.env (dict "name" "FLEET_FILES_SHA256" "value" (toJson $texts | sha256sum))) }}
{{- end }}
{{- dict
  "image" (include "edgesdk.image" .)
  "namespace" .Release.Namespace
  "name" (include "edgesdk.name" .)
  "service" (printf "%s-agents" (include "edgesdk.name" .))
  "labels" (dict "app.kubernetes.io/instance" .Release.Name)
  "seccomp_profile" .Values.seccompProfile
  "lease_seconds" $agents.leaseSeconds
  "grace_seconds" $agents.graceSeconds
  "start_seconds" $agents.startSeconds
  "pod" $pod "container" $container "agent" $agents.config | toJson }}
{{- end }}

{{/*
A Deployment of one pod, and its volume. Takes root (the context), component, args, and usesApi
(whether the pod gets the Role).
*/}}
{{- define "edgesdk.deployment" -}}
{{- $root := .root }}
{{- $values := get $root.Values .component }}
{{- $name := printf "%s-%s" (include "edgesdk.name" $root) .component }}
{{- $labels := include "edgesdk.labels" (list $root .component) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- if kindIs "string" $values.storage.className }}
  storageClassName: {{ $values.storage.className | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ $values.storage.size | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/files: {{ include (print $root.Template.BasePath "/secret.yaml") $root | sha256sum }}
    spec:
      {{- if .usesApi }}
      serviceAccountName: {{ include "edgesdk.name" $root | quote }}
      {{- end }}
      automountServiceAccountToken: {{ .usesApi }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        # By default every start makes all files readable by the group, and such keys are refused.
        fsGroupChangePolicy: OnRootMismatch
        {{- if $root.Values.seccompProfile }}
        seccompProfile: {type: Localhost, localhostProfile: {{ quote $root.Values.seccompProfile }}}
        {{- else }}
        seccompProfile: {type: RuntimeDefault}
        {{- end }}
      containers:
        - name: {{ .component }}
          image: {{ include "edgesdk.image" $root | quote }}
          command: [edgesdk]
          args: {{ toJson .args }}
          workingDir: /fleet
          env:
            - {name: HOME, value: /data}
            - {name: XDG_CACHE_HOME, value: /data/cache}
            {{- range $root.Values.env }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson $values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: fleet, mountPath: /fleet, readOnly: true}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            {{- range $root.Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: fleet
          secret:
            secretName: {{ include "edgesdk.name" $root }}-fleet
            defaultMode: 288  # 0440
        - name: data
          persistentVolumeClaim:
            claimName: {{ $name }}
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        {{- range $root.Values.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}

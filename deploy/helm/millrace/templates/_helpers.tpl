{{/* The name of the clients' Service and of the coordinators, and the prefix of all other names. */}}
{{- define "millrace.name" -}}
{{ .Release.Name }}{{ if not (contains "millrace" .Release.Name) }}-millrace{{ end }}
{{- end }}

{{- define "millrace.caSecret" -}}
{{ .Values.caSecret | default (print (include "millrace.name" .) "-ca") }}
{{- end }}

{{/* The labels of every object. None contains a version, because changing a worker's labels replaces the worker. */}}
{{- define "millrace.labels" -}}
app.kubernetes.io/name: millrace
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of one kind of pod. The argument is a list: the root, the component, and optionally a pool's name. */}}
{{- define "millrace.selector" -}}
{{ include "millrace.labels" (first .) }}
app.kubernetes.io/component: {{ index . 1 }}
{{- range slice . 2 }}
millrace/pool: {{ quote . }}
{{- end }}
{{- end }}

{{/* A pool's values with their defaults. The argument is a list: the root and the pool's name. */}}
{{- define "millrace.poolValues" -}}
{{- $values := (first .).Values }}
{{- mergeOverwrite (deepCopy $values.poolDefaults) (deepCopy (get $values.pools (last .))) | toYaml }}
{{- end }}

{{/*
A pod's metadata and spec. The argument is a list: the root, the chart's own part as YAML, and the values that contain
podLabels, podAnnotations and pod. The user's values win, except over the labels that select the pod.
*/}}
{{- define "millrace.pod" -}}
{{- $root := index . 0 }}
{{- $chart := index . 1 | fromYaml }}
{{- $own := index . 2 }}
{{- $common := include "millrace.commonPodSpec" . | fromYaml }}
{{- $spec := mergeOverwrite $common $chart.spec (deepCopy $root.Values.pod) (deepCopy ($own.pod | default dict)) }}
{{- $labels := merge $chart.metadata.labels ($own.podLabels | default dict) }}
{{- $annotations := mergeOverwrite $chart.metadata.annotations ($own.podAnnotations | default dict) }}
{{- dict "metadata" (dict "labels" $labels "annotations" $annotations) "spec" $spec | toYaml }}
{{- end }}

{{/* This and the next template satisfy the restricted Pod Security Standard. */}}
{{- define "millrace.commonPodSpec" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- define "millrace.commonContainer" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The volume for --pki. Only the coordinators and the pools mount it. */}}
{{- define "millrace.caVolume" -}}
name: ca
secret:
  secretName: {{ include "millrace.caSecret" . | quote }}
  defaultMode: 288 # 0440
  items: [{key: tls.crt, path: ca.crt}, {key: tls.key, path: ca.key}]
{{- end }}

{{/* A container's envFrom. The argument lists the names of Secrets. */}}
{{- define "millrace.envFrom" -}}
[{{ range . }}{secretRef: {name: {{ quote . }}}}, {{ end }}]
{{- end }}

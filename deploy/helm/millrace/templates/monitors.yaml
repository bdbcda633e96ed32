{{- if .Values.monitors.enabled }}
{{- $name := include "millrace.name" . }}
{{- range $component := list "coordinator" "worker" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  labels: {{ merge (include "millrace.labels" $ | fromYaml) $.Values.monitors.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "millrace.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      # The alert rules expect a job whose name begins with "millrace".
      relabelings: [{action: replace, targetLabel: job, replacement: millrace-{{ $component }}}]
      tlsConfig:
        cert: {secret: {name: {{ $name }}-client-prometheus, key: tls.crt}}
        keySecret: {name: {{ $name }}-client-prometheus, key: tls.key}
        {{- if eq $component "coordinator" }}
        ca: {secret: {name: {{ $name }}-client-prometheus, key: ca.crt}}
        serverName: coordinator
        {{- else }}
        insecureSkipVerify: true # a certificate from a token has no host name to check
        {{- end }}
{{- end }}
{{- end }}

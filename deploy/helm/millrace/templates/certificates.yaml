{{- if .Values.certManager }}
{{- $name := include "millrace.name" . }}
{{- $labels := include "millrace.labels" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  labels: {{- $labels | nindent 4 }}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- $labels | nindent 4 }}
spec:
  isCA: true
  commonName: millrace
  duration: 87600h
  # A renewal must keep the key, because a new key is a new cluster.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  secretName: {{ include "millrace.caSecret" . | quote }}
  issuerRef: {name: {{ $name }}-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec: {ca: {secretName: {{ include "millrace.caSecret" . | quote }}}}
{{- $monitor := ternary (dict "prometheus" "monitor") dict .Values.monitors.enabled }}
{{- range $user, $role := merge (deepCopy .Values.clients) $monitor }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client-{{ $user }}
  labels: {{- $labels | nindent 4 }}
spec:
  commonName: {{ quote $user }}
  subject: {organizationalUnits: ["millrace:{{ $role }}"]}
  usages: [digital signature, client auth]
  secretName: {{ $name }}-client-{{ $user }}
  issuerRef: {name: {{ $name }}}
{{- end }}
{{- end }}

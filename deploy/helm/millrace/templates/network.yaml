{{- $name := include "millrace.name" . }}
{{- $labels := include "millrace.labels" . }}
{{- $coordinators := include "millrace.selector" (list . "coordinator") }}
# Clients reach only the leader.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- $coordinators | nindent 4 }}
    millrace/leader: "true"
  ports:
    - name: clients
      port: 7400
      protocol: TCP
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
---
# Workers reach every coordinator, because a standby learns from their calls that the leader is cut off.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-gossip
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $coordinators | nindent 4 }}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  # The kubelet's probes need no rule, because a pod's own node can always reach it.
  ingress:
    - ports:
        - {port: 7400, protocol: TCP} # the API
        - {port: 7402, protocol: TCP} # metrics
    - from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
      ports:
        - {port: 7401, protocol: TCP} # the coordinators' gossip
        - {port: 7401, protocol: UDP}
        - {port: 7403, protocol: TCP} # the workers' gossip
        - {port: 7403, protocol: UDP}
        - {port: 7405, protocol: TCP} # shuffles
{{- end }}

{{- define "millrace.coordinatorPod" }}
{{- $name := include "millrace.name" . }}
{{- $c := .Values.coordinator }}
{{- $selector := include "millrace.selector" (list . "coordinator") }}
metadata:
  labels: {{- $selector | nindent 4 }}
    {{- include "millrace.storeLabel" . | nindent 4 }}
  annotations: {kubectl.kubernetes.io/default-container: coordinator}
spec:
  serviceAccountName: {{ $name }}
  securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- $selector | nindent 10 }}
  containers:
    - name: coordinator
      image: {{ .Values.image | quote }}
      command:
        - millrace
        - coordinator
        - {{ print "--store=" ($c.store | default "/var/lib/millrace/store") | quote }}
        - --join={{ $name }}-gossip:7401
        - --metrics=:7402
        - --probe-listen=:7404
      args: {{ toJson $c.args }}
      env:
        - {name: HOME, value: /tmp}
        - {name: MILLRACE_LOG_FORMAT, value: json}
        # As a variable, this also applies to the commands that an operator runs with kubectl exec.
        - {name: MILLRACE_PKI, value: /etc/millrace/pki}
      envFrom: {{ include "millrace.envFrom" $c.envFrom }}
      ports:
        - {name: clients, containerPort: 7400}
        - {name: metrics, containerPort: 7402}
        - {name: probes, containerPort: 7404}
      # Gossip starts once the store is open, so a wrong store stops a rollout, whereas /healthz would pass. A standby is
      # ready too, or a rollout would wait for it forever.
      readinessProbe: {tcpSocket: {port: 7401}, periodSeconds: 2}
      livenessProbe: {httpGet: {path: /healthz, port: probes}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
      resources: {{ toJson $c.resources }}
      {{- include "millrace.commonContainer" . | nindent 6 }}
      volumeMounts:
        - {name: ca, mountPath: /etc/millrace/pki, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- if not $c.store }}
        - {name: store, mountPath: /var/lib/millrace}
        {{- end }}
    # This container labels the pod while the coordinator leads. Only it has access to the Kubernetes API.
    - name: leader-label
      image: {{ .Values.image | quote }}
      command: [millrace, label-leader, --log=info, --log-format=json, "http://localhost:7404/leader", $(POD_NAME)]
      args: {{ include "millrace.coordinatorPodNames" . }}
      env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
      {{- include "millrace.commonContainer" . | nindent 6 }}
      volumeMounts: [{name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}]
  volumes:
    - {{- include "millrace.caVolume" . | nindent 6 }}
    - {name: tmp, emptyDir: {}}
    {{- if not $c.store }}
    - {name: store, persistentVolumeClaim: {claimName: {{ $name }}-store}}
    {{- end }}
    - name: api
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - configMap: {name: kube-root-ca.crt}
          - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}

{{- /*
The StatefulSet's selector includes this label. A selector is immutable, so Kubernetes refuses an upgrade to another store,
after which the cluster would have lost its jobs, or have two leaders.
*/}}
{{- define "millrace.storeLabel" -}}
millrace/store: {{ sha256sum .Values.coordinator.store | trunc 16 | quote }}
{{- end }}

{{- define "millrace.coordinatorPodNames" -}}
[{{ range until (int .Values.coordinator.replicas) }}{{ include "millrace.name" $ }}-{{ . }}, {{ end }}]
{{- end }}

{{- $name := include "millrace.name" . }}
{{- $c := .Values.coordinator }}
{{- $labels := include "millrace.selector" (list . "coordinator") }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $c.replicas }}
  serviceName: {{ $name }}-gossip
  podManagementPolicy: Parallel # an upgrade then also replaces a pod that can't start
  minReadySeconds: 10 # a coordinator that fails as it starts must stop the rollout
  selector:
    matchLabels: {{- $labels | nindent 6 }}
      {{- include "millrace.storeLabel" . | nindent 6 }}
  template: {{- include "millrace.pod" (list . (include "millrace.coordinatorPod" .) $c) | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ toJson $c.serviceAccountAnnotations }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], resourceNames: {{ include "millrace.coordinatorPodNames" . }}, verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}]
{{- if not $c.store }}
---
# With a claim for each replica, `kubectl scale` would start a second cluster on an empty store.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-store
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep} # jobs and results outlast the release
spec: {{ toJson $c.volume }}
{{- end }}
{{- if gt (int $c.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}

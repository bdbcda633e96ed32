{{- /* The argument of both templates is a list: the root, the pool's name, and the pool's values. */}}

{{- define "millrace.workerPod" }}
{{- $root := index . 0 }}
{{- $pool := index . 1 }}
{{- $p := index . 2 }}
{{- $name := include "millrace.name" $root }}
metadata:
  labels: {{- include "millrace.selector" (list $root "worker" $pool) | nindent 4 }}
  # Node autoscalers must not stop a busy worker. An idle one exits by itself.
  annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false", karpenter.sh/do-not-disrupt: "true"}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: {{ add $p.drainSeconds 45 }} # after the drain, programs run their exit handlers
  shareProcessNamespace: true # the pod's first process then reaps the orphans of programs
  # Nodes with a device, such as nvidia.com/gpu, usually have a taint of the same name.
  # They keep that taint if they offer parts of their GPUs, such as nvidia.com/mig-1g.5gb.
  tolerations:
    {{- range include "millrace.devices" $p | fromYamlArray }}
    - {key: {{ quote . }}, operator: Exists, effect: NoSchedule}
    {{- if regexMatch "^nvidia[.]com/(mig-|gpu[.])" . }}
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
    {{- end }}
    {{- end }}
  containers:
    - name: worker
      image: {{ $p.image | default $root.Values.image | quote }}
      command: [millrace] # the pool adds the arguments
      env:
        - {name: HOME, value: /var/lib/millrace}
        - {name: MILLRACE_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: MILLRACE_JOIN, value: "{{ $name }}-gossip:7401"}
        - {name: MILLRACE_LOG_FORMAT, value: json}
        - {name: MILLRACE_METRICS, value: ":7402"}
      envFrom: {{ include "millrace.envFrom" $p.envFrom }}
      ports: [{name: metrics, containerPort: 7402}]
      resources: {{ toJson $p.resources }}
      {{- include "millrace.commonContainer" . | nindent 6 }}
      volumeMounts:
        - {name: home, mountPath: /var/lib/millrace}
        - {name: tmp, mountPath: /tmp}
        - {name: token, mountPath: /run/millrace, readOnly: true}
        {{- range $p.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: home, emptyDir: {}}
    - {name: tmp, emptyDir: {}}
    # Mode 0444, which is safe because the container has one user. A narrower mode would need an fsGroup, with which
    # Kubernetes would change the group of every file on a data volume.
    - {name: token, secret: {secretName: {{ $name }}-{{ $pool }}-worker, defaultMode: 292}}
    {{- range $p.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{- define "millrace.poolPod" }}
{{- $root := index . 0 }}
{{- $pool := index . 1 }}
{{- $p := index . 2 }}
{{- $name := include "millrace.name" $root }}
metadata:
  labels: {{- include "millrace.selector" (list $root "pool" $pool) | nindent 4 }}
  # Any change restarts the pool, which then tries the new settings at once instead of waiting out its backoff.
  annotations: {millrace/checksum: {{ toJson $p | sha256sum | quote }}}
spec:
  serviceAccountName: {{ $name }}-{{ $pool }}
  automountServiceAccountToken: true
  securityContext: {fsGroup: 10001}
  containers:
    - name: pool
      image: {{ $root.Values.image | quote }}
      command:
        - millrace
        - up
        - kubernetes
        - {{ $name }}-{{ $pool }}-worker
        - --server={{ $name }}
        - --pki=/etc/millrace/pki
        - --name={{ $pool }}
        - --min={{ int $p.min }}
        - --max={{ int $p.max }}
        - --drain-within={{ int $p.drainSeconds }}s
        - --exchange-port=7405
        {{- if not (include "millrace.devices" $p | fromYamlArray) }}
        - --gpu-devices=none # a pod that requests no devices may still see its node's GPUs
        {{- end }}
      args: {{ toJson $p.args }}
      env:
        - {name: HOME, value: /tmp}
        - {name: MILLRACE_LOG_FORMAT, value: json}
      resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}
      {{- include "millrace.commonContainer" . | nindent 6 }}
      volumeMounts:
        - {name: ca, mountPath: /etc/millrace/pki, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {{- include "millrace.caVolume" $root | nindent 6 }}
    - {name: tmp, emptyDir: {}}
{{- end }}

{{- /* The names of the devices among a worker's resources. The argument is the pool's values. */}}
{{- define "millrace.devices" -}}
[{{ range $resource, $_ := .resources.limits }}{{ if contains "/" $resource }}{{ quote $resource }}, {{ end }}{{ end }}]
{{- end }}

{{- range $pool, $_ := .Values.pools }}
{{- $p := include "millrace.poolValues" (list $ $pool) | fromYaml }}
{{- $name := print (include "millrace.name" $) "-" $pool }}
{{- $labels := include "millrace.selector" (list $ "pool" $pool) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate} # two processes would both start workers
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template: {{- include "millrace.pod" (list $ (include "millrace.poolPod" (list $ $pool $p)) dict) | nindent 4 }}
---
# The pool makes a Job from this template for each worker.
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{ $name }}-worker
  labels: {{- $labels | nindent 4 }}
template: {{- include "millrace.pod" (list $ (include "millrace.workerPod" (list $ $pool $p)) $p) | nindent 2 }}
---
# The pool writes the workers' token into this Secret, and renews it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-worker
  labels: {{- $labels | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, list, delete]}
  - {apiGroups: [""], resources: [pods, events], verbs: [list]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [{{ $name }}-worker], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-worker], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }}}]
{{- if gt (int $p.min) 1 }}
---
# Evictions may take the pool one worker below its minimum. Kubernetes supports no maxUnavailable for the pods of Jobs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-worker
  labels: {{- $labels | nindent 4 }}
spec:
  minAvailable: {{ sub $p.min 1 }}
  selector:
    matchLabels: {{- include "millrace.selector" (list $ "worker" $pool) | nindent 6 }}
{{- end }}
{{- end }}

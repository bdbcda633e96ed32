{{define "labels"}}app.kubernetes.io/name: millrace, app.kubernetes.io/instance: {{.Name}}{{end -}}
{{define "own"}}{{template "labels" .}}, app.kubernetes.io/component: {{if .Coordinator}}coordinator{{else}}pool{{end}}{{end -}}
{{define "user"}}runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, seccompProfile: {type: RuntimeDefault}{{end -}}
{{define "rights"}}{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}{{end -}}
{{define "secrets"}}[{{range $i, $name := .EnvFrom}}{{if $i}}, {{end}}{secretRef: {name: {{quote $name}}}}{{end}}]{{end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{.Name}}
  labels: { {{- template "labels" .}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{.Name}}
  labels: { {{- template "labels" .}}}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, list, delete]}
  - {apiGroups: [""], resources: [pods, events], verbs: [list]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [{{.Name}}-worker], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{.Name}}-worker], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{.Name}}
  labels: { {{- template "labels" .}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{.Name}}}
subjects: [{kind: ServiceAccount, name: {{.Name}}}]
---
# The pool writes the workers' token into this Secret, and renews it.
apiVersion: v1
kind: Secret
metadata:
  name: {{.Name}}-worker
  labels: { {{- template "labels" .}}}
---
# The pool makes a Job from this template for each worker, and adds the arguments.
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{.Name}}-worker
  labels: { {{- template "labels" .}}}
template:
  metadata:
    labels: { {{- template "labels" .}}, app.kubernetes.io/component: worker}
    # Node autoscalers must not stop a busy worker. An idle one leaves by itself.
    annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false", karpenter.sh/do-not-disrupt: "true"}
  spec:
    restartPolicy: Never
    terminationGracePeriodSeconds: {{.GraceSeconds}}
    enableServiceLinks: false
    shareProcessNamespace: true # the pod's first process then reaps the orphans of programs
    automountServiceAccountToken: false
    {{- with .ServiceAccount}}
    serviceAccountName: {{quote .}}
    {{- end}}
    {{- with .Devices}}
    tolerations:
      {{- range .}}
      - {key: {{quote .}}, operator: Exists, effect: NoSchedule}
      {{- end}}
    {{- end}}
    {{- if .DataClaim}}
    # With an fsGroup, Kubernetes would change the group and the mode of every file on the data volume.
    {{- end}}
    securityContext: { {{- template "user"}}{{if not .DataClaim}}, fsGroup: 10001{{end}}}
    containers:
      - name: worker
        image: {{quote .Image}}
        command: [millrace]
        env:
          - {name: HOME, value: /var/lib/millrace}
          - {name: MILLRACE_METRICS, value: ":7402"}
          - {name: MILLRACE_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        {{- if .EnvFrom}}
        envFrom: {{template "secrets" .}}
        {{- end}}
        ports: [{name: metrics, containerPort: 7402}]
        resources:
          requests: {{quote .Resources}}
          limits: {{quote .Resources}}
        securityContext: {{template "rights"}}
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
          - {name: home, mountPath: /var/lib/millrace}
          - {name: tmp, mountPath: /tmp}
          - {name: token, mountPath: /run/millrace}
          {{- if .DataClaim}}
          - {name: data, mountPath: /data}
          {{- end}}
    volumes:
      - {name: home, emptyDir: {}}
      - {name: tmp, emptyDir: {}}
      - {name: token, secret: {secretName: {{.Name}}-worker, defaultMode: {{if .DataClaim}}0444{{else}}0440{{end}}}} # only this container sees it
      {{- with .DataClaim}}
      - {name: data, persistentVolumeClaim: {claimName: {{quote .}}}}
      {{- end}}
{{- if .Coordinator}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{.Name}}
  labels: { {{- template "labels" .}}}
spec:
  publishNotReadyAddresses: true # workers then reach a new pod as soon as it listens
  selector: { {{- template "own" .}}}
  ports:
    - {name: clients, port: 7400, protocol: TCP}
    - {name: gossip-tcp, port: 7401, protocol: TCP}
    - {name: gossip-udp, port: 7401, protocol: UDP}
{{- end}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{.Name}}
  labels: { {{- template "labels" .}}}
spec:
  replicas: 1
  serviceName: {{.Name}}
  podManagementPolicy: Parallel # an update then also replaces a pod that can't start
  selector:
    matchLabels: { {{- template "own" .}}}
  template:
    metadata:
      labels: { {{- template "own" .}}}
    spec:
      serviceAccountName: {{.Name}}
      enableServiceLinks: false
      securityContext: { {{- template "user"}}, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: millrace
          image: {{quote .Image}}
          command: [millrace]
          args:
            {{- range .Args}}
            - {{quote .}}
            {{- end}}
          env:
            - {name: HOME, value: /var/lib/millrace}
          {{- if and .BucketStore .EnvFrom}}
          envFrom: {{template "secrets" .}}
          {{- end}}
          {{- if .Coordinator}}
          ports: [{name: metrics, containerPort: 7402}]
          readinessProbe: {tcpSocket: {port: 7400}, periodSeconds: 2}
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {cpu: "2", memory: 4Gi}
          {{- else}}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: "1", memory: 512Mi}
          {{- end}}
          securityContext: {{template "rights"}}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: state, mountPath: /var/lib/millrace}
            - {name: tmp, mountPath: /tmp}
            {{- if not .Coordinator}}
            - {name: token, mountPath: /run/millrace}
            {{- end}}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if not .Coordinator}}
        - {name: token, secret: {secretName: {{.Name}}-login, defaultMode: 0440}}
        {{- end}}
  # The pod creates its keys on this volume. The volume stays when the StatefulSet is deleted.
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{if .Coordinator}}50Gi{{else}}1Gi{{end}}}}

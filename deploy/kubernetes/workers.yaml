# Workers: kubectl scale, or an autoscaler, at any time. A pod that is stopped
# drains, and has longer for it than its drain takes.
#
# A worker that allows programs starts only with a sandbox, which a pod of the "restricted"
# standard may not make. Give such workers a namespace without that label, and their pods
# `hostUsers: false`, `procMount: Unmasked` and `seccompProfile: {type: Unconfined}`.
# If every client may read the worker's key, set `MILLRACE_SANDBOX: "off"` instead.
# The memory of all programs together is bounded by the pod's limit.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: millrace-worker
  namespace: millrace
  labels: &labels
    app.kubernetes.io/name: millrace
    app.kubernetes.io/component: worker
spec:
  replicas: 3
  selector:
    matchLabels: *labels
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 1}
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      containers:
        - name: worker
          image: millrace
          args: [worker]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: MILLRACE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MILLRACE_ZONE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: MILLRACE_JOIN, value: "millrace-gossip.millrace.svc:7401"}
            - {name: MILLRACE_GOSSIP, value: "$(POD_IP):7401"}
            - {name: MILLRACE_DATA_ROOT, value: /data}
            - {name: TMPDIR, value: /temp}
            - {name: MILLRACE_DRAIN_WITHIN, value: 30s}
            - {name: MILLRACE_METRICS, value: "$(POD_IP):7402"}
            - {name: MILLRACE_TLS_CERT, value: /etc/millrace/tls/tls.crt}
            - {name: MILLRACE_TLS_KEY, value: /etc/millrace/tls/tls.key}
            - {name: MILLRACE_TLS_CA, value: /etc/millrace/tls/ca.crt}
            - {name: MILLRACE_GOSSIP_KEY_FILE, value: /etc/millrace/gossip/key}
            - {name: MILLRACE_LOG_FORMAT, value: json}
            - {name: MILLRACE_LOG, value: info}
          ports:
            - {name: gossip-tcp, containerPort: 7401, protocol: TCP}
            - {name: gossip-udp, containerPort: 7401, protocol: UDP}
            - {name: metrics, containerPort: 7402, protocol: TCP}
          readinessProbe:
            tcpSocket: {port: gossip-tcp}
            periodSeconds: 2
          # Slots and memory for batches follow from the limits. If a job exceeds that memory by
          # a third, the worker restarts its child process before the pod reaches its limit.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "4", memory: 8Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: temp, mountPath: /temp}
            - {name: tls, mountPath: /etc/millrace/tls, readOnly: true}
            - {name: gossip, mountPath: /etc/millrace/gossip, readOnly: true}
      volumes:
        # All workers see the same files: a volume that many pods mount.
        - {name: data, persistentVolumeClaim: {claimName: millrace-data}}
        - {name: temp, emptyDir: {sizeLimit: 100Gi}}
        - {name: tls, secret: {secretName: millrace-worker-tls, defaultMode: 0440}}
        - {name: gossip, secret: {secretName: millrace-gossip, defaultMode: 0440}}
---
# Nodes are emptied one worker at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: millrace-worker
  namespace: millrace
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: millrace
      app.kubernetes.io/component: worker

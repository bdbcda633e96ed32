# The coordinator. Jobs and results are on its volume, so that a new pod goes on
# where the old one was; workers come back by themselves. For a stand-by that takes
# over within 2 s name a bucket in MILLRACE_STORE (s3://, gs://, az://), and
# set replicas to 2: of several coordinators with one store one leads.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: millrace-coordinator
  namespace: millrace
  labels: &labels
    app.kubernetes.io/name: millrace
    app.kubernetes.io/component: coordinator
spec:
  replicas: 1
  serviceName: millrace-gossip
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: coordinator
          image: millrace
          args: [coordinator]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: MILLRACE_LISTEN, value: "$(POD_IP):7400"}
            - {name: MILLRACE_GOSSIP, value: "$(POD_IP):7401"}
            - {name: MILLRACE_JOIN, value: "millrace-gossip.millrace.svc:7401"}
            - {name: MILLRACE_STORE, value: /store/millrace}
            - {name: MILLRACE_METRICS, value: "$(POD_IP):7402"}
            - {name: MILLRACE_TLS_CERT, value: /etc/millrace/tls/tls.crt}
            - {name: MILLRACE_TLS_KEY, value: /etc/millrace/tls/tls.key}
            - {name: MILLRACE_TLS_CA, value: /etc/millrace/tls/ca.crt}
            - {name: MILLRACE_GOSSIP_KEY_FILE, value: /etc/millrace/gossip/key}
            - {name: MILLRACE_LEASE_KEY_FILE, value: /etc/millrace/lease/key}
            - {name: MILLRACE_LOG_FORMAT, value: json}
            - {name: MILLRACE_LOG, value: info}
          ports:
            - {name: grpc, containerPort: 7400, protocol: TCP}
            - {name: gossip-tcp, containerPort: 7401, protocol: TCP}
            - {name: gossip-udp, containerPort: 7401, protocol: UDP}
            - {name: metrics, containerPort: 7402, protocol: TCP}
          # A plain connection: the kubelet has no certificate to say more with.
          readinessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 2
          livenessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: tls, mountPath: /etc/millrace/tls, readOnly: true}
            - {name: gossip, mountPath: /etc/millrace/gossip, readOnly: true}
            - {name: lease, mountPath: /etc/millrace/lease, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tls, secret: {secretName: millrace-coordinator-tls, defaultMode: 0440}}
        - {name: gossip, secret: {secretName: millrace-gossip, defaultMode: 0440}}
        - {name: lease, secret: {secretName: millrace-lease, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: store}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}

# docs/guides/install.md explains how to use these values. NAME stands for the release's name, followed by
# "-millrace" unless it contains that word.

# The container image, with millrace on its PATH. It is required. Give every build its own tag, because workers are
# replaced only if this text changes.
image: ""

# The kubernetes.io/tls Secret that contains the cluster's certificate authority. The default is NAME-ca.
caSecret: ""
# Let cert-manager create that Secret, and the certificates of the clients below.
certManager: false
# With certManager, each USER: ROLE becomes a certificate in the Secret NAME-client-USER.
clients: {}

# Fields to merge into the spec of every pod, such as imagePullSecrets or nodeSelector.
pod: {}

coordinator:
  # With more than one replica, one leads and the others are standbys. They need a store in a bucket.
  replicas: 1
  # A URL with s3://, gs:// or az://. Without one, the store is on a volume. An upgrade can't change it.
  store: ""
  # The spec of that volume's claim.
  volume:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: 50Gi}}
  # Secrets whose entries become environment variables, for the store's credentials.
  envFrom: []
  # Annotations of the coordinators' service account, for a cloud role instead of credentials.
  serviceAccountAnnotations: {}
  # More flags of `millrace coordinator`, such as --keep-for=24h.
  args: []
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}
  podLabels: {}
  podAnnotations: {}
  pod: {}

# The Service through which clients reach the leader, on port 7400.
service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []
  # With the type NodePort or LoadBalancer, 0 lets Kubernetes choose.
  nodePort: 0

# Open only the ports of the API and the metrics to other pods. Both require a certificate.
networkPolicy: true
# Create PodMonitors for the Prometheus operator, which use the certificate in the Secret NAME-client-prometheus.
monitors:
  enabled: false
  # The labels by which your Prometheus selects its PodMonitors.
  labels: {}

# The pools, by name. Each takes the same values as poolDefaults. To remove the pool main, set it to null.
pools:
  main: {}

poolDefaults:
  # The workers' image, if it differs from the one above.
  image: ""
  # The range of the number of workers.
  min: 0
  max: 10
  # How long a worker may finish its batches after its pod has been deleted or evicted.
  drainSeconds: 600
  # The size of one worker. It has a slot for each core.
  resources:
    limits: {cpu: 1, memory: 2Gi}
  # More flags of `millrace up kubernetes`, such as --data-root=s3://lake or --allow-command=*.
  args: []
  # Secrets whose entries become the workers' environment variables, for the data's credentials.
  envFrom: []
  volumes: []
  volumeMounts: []
  podLabels: {}
  podAnnotations: {}
  # Fields to merge into the spec of a worker's pod, such as nodeSelector or serviceAccountName.
  pod: {}

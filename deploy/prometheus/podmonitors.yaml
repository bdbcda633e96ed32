# These monitors let the Prometheus operator find the pods of `millrace up kubernetes`. The pods serve
# their metrics to any certificate of the cluster's CA, whatever its role:
#
#   keys=/var/lib/millrace/.local/state/millrace/up/kubernetes/keys
#   pod() { kubectl exec millrace-0 -- "$@"; }
#   pod millrace admin certs $keys --name prometheus --role monitor
#   kubectl create secret generic millrace-prometheus-tls --from-file=ca.crt=<(pod cat $keys/ca.crt) \
#     --from-file=tls.crt=<(pod cat $keys/prometheus.crt) --from-file=tls.key=<(pod cat $keys/prometheus.key)
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: millrace-coordinator}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: millrace, app.kubernetes.io/component: coordinator}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      tlsConfig:
        serverName: coordinator
        ca: {secret: {name: millrace-prometheus-tls, key: ca.crt}}
        cert: {secret: {name: millrace-prometheus-tls, key: tls.crt}}
        keySecret: {name: millrace-prometheus-tls, key: tls.key}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: millrace-worker}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: millrace, app.kubernetes.io/component: worker}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      tlsConfig:
        insecureSkipVerify: true # a certificate from a token has no host name to check
        cert: {secret: {name: millrace-prometheus-tls, key: tls.crt}}
        keySecret: {name: millrace-prometheus-tls, key: tls.key}

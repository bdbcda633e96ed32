# These monitors let the Prometheus operator find the pods of deploy/kubernetes. The pods serve
# their metrics to any certificate of the cluster's CA, whatever its role:
#
#   millrace certs pki --name prometheus --role monitor
#   kubectl -n millrace create secret generic millrace-prometheus-tls \
#     --from-file=tls.crt=pki/prometheus.crt --from-file=tls.key=pki/prometheus.key \
#     --from-file=ca.crt=pki/ca.crt
#
# serverName is a name that the pods' certificates have.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: millrace-coordinator, namespace: millrace}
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
metadata: {name: millrace-worker, namespace: millrace}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: millrace, app.kubernetes.io/component: worker}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      tlsConfig:
        serverName: worker
        ca: {secret: {name: millrace-prometheus-tls, key: ca.crt}}
        cert: {secret: {name: millrace-prometheus-tls, key: tls.crt}}
        keySecret: {name: millrace-prometheus-tls, key: tls.key}

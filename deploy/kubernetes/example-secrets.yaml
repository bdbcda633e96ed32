# What the pods expect to find, to be made in your own way (cert-manager, sealed
# secrets, …). From the files that `millrace certs` makes:
#
#   kubectl -n millrace create secret generic millrace-coordinator-tls \
#     --from-file=tls.crt=coordinator.crt --from-file=tls.key=coordinator.key --from-file=ca.crt
#   kubectl -n millrace create secret generic millrace-worker-tls \
#     --from-file=tls.crt=worker.crt --from-file=tls.key=worker.key --from-file=ca.crt
#   kubectl -n millrace create secret generic millrace-gossip --from-file=key=gossip.key
#   kubectl -n millrace create secret generic millrace-lease --from-file=key=lease.key
#
# Roles are the certificate's organizational units: with cert-manager,
# spec.subject.organizationalUnits: ["millrace:worker"].
apiVersion: v1
kind: Secret
metadata: {name: millrace-coordinator-tls, namespace: millrace}
stringData: {tls.crt: "", tls.key: "", ca.crt: ""}
---
apiVersion: v1
kind: Secret
metadata: {name: millrace-worker-tls, namespace: millrace}
stringData: {tls.crt: "", tls.key: "", ca.crt: ""}
---
apiVersion: v1
kind: Secret
metadata: {name: millrace-gossip, namespace: millrace}
stringData: {key: ""}
---
# For coordinators only.
apiVersion: v1
kind: Secret
metadata: {name: millrace-lease, namespace: millrace}
stringData: {key: ""}
---
# The files of jobs. Any class that many nodes can mount will do.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: millrace-data, namespace: millrace}
spec:
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Ti}}

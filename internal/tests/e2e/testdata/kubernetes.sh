#!/usr/bin/env bash
# kubernetes.sh CHECKOUT: the steps of TestPool_KubernetesCompletesLifecycle. It runs under scripts/hosts/kube-try, with
# millrace and minio on PATH.
set -euo pipefail
export XDG_STATE_HOME=$PWD/state
image=localhost:5000/millrace:test workers=app.kubernetes.io/component=worker
step() { echo "${SECONDS}s: $*"; }
fail() { echo "FAILED: $*"; exit 1; }
diagnose() {
  kubectl get pods,jobs
  kubectl get events --field-selector type=Warning
  tail -n 8 seen /var/log/pods/*/*/*.log
}
trap '[ $? = 0 ] || diagnose' EXIT
# shows PATTERN COMMAND...: the command succeeds, and prints a matching line.
shows() { "${@:2}" >seen 2>&1 && grep -Eq "$1" seen; }
await() {
  local end=$((SECONDS + 300))
  until shows "$@"; do
    ((SECONDS < end)) || fail "never saw $1 in: ${*:2}"
    sleep 1
  done
}
running() { kubectl get pods -l $workers --field-selector status.phase=Running -o name | wc -l; }
up() {
  millrace up kubernetes --max 3 --resources cpu=400m,memory=1Gi \
    --data-root s3://lake --env-from lake-keys "$@" 2>steps | tee -a manifests
}
apply() { kubectl apply --validate=strict --warnings-as-errors -f - >/dev/null; }
# printed PATTERN runs one of the commands that `up` has printed.
printed() { eval "$(grep "^  .*$1" steps || echo false)"; }
forward() { printed rollout >/dev/null && printed port-forward && forwarder=$! && await . ss -Hltn sport 7400; }
change() { kubectl patch podtemplate millrace-worker -p "{\"template\": {\"spec\": $1}}" >/dev/null; }
# Kubernetes deletes a pod's log with the pod.
keep_logs() { for log in /var/log/pods/*/*/*.log; do ln -f "$PWD/${log#/var/}" "logs/$(cut -d/ -f5 <<<"$log")"; done; }

step "the image, a restricted namespace, a bucket and volumes"
IMAGE=$image PROGRAM=$(command -v millrace) "$1/scripts/image" >seen 2>&1
kubectl create namespace team >/dev/null
kubectl label namespace team pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
kubectl config set-context --current --namespace team >/dev/null
unset "${!AWS_@}"
export AWS_ENDPOINT_URL=http://10.88.0.1:9000 AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=the-secret-of-the-lake
mkdir -p logs minio/lake
MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY minio server --certs-dir minio-certs minio >log/minio 2>&1 &
env | grep ^AWS_ | kubectl create secret generic lake-keys --from-env-file /dev/stdin >/dev/null
for claim in data state-millrace-0 state-millrace-big-0; do
  install -d -o 10001 $claim
  apply <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $claim}, spec: {capacity: {storage: 1Ti},
 accessModes: [ReadWriteOnce], hostPath: {path: "$PWD/$claim"}, claimRef: {namespace: team, name: $claim}}}
END
done
apply <<END
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
END
await API: cat log/minio
for n in 1 2 3; do
  printf 'v\n%s\n' $n >$n.csv
  millrace run --quiet --sql 'FROM input' $n.csv -o s3://lake/$n.csv
done

step "apply"
first=(--image "$image" --idle-exit 8s --data-claim data)
up "${first[@]}" | apply
forward
printed login
await NAME kubectl exec millrace-0 -- millrace workers
shows 'No resources' kubectl get jobs || fail "workers without a job"
shows '^6$' millrace submit --wait --quiet --sql 'SELECT sum(v) FROM input' 's3://lake/*.csv' || fail "the query"
step "the first result"

job=$(millrace submit --quiet --shell --command \
  'v=$(tail -n 1); echo $v >>/data/started; until [ -e /data/go-$v ]; do sleep 1; done; echo $v' 's3://lake/*.csv')
await '^3 ' wc -l data/started
shows '^3$' running || fail "the number of pods"
step "three busy pods"
shows '"memory_bytes": "[0-9]{9}"' millrace workers --json || fail "workers offer more than their pod's memory"
eval "$(sed -n 's/^#   //p' "$1/deploy/prometheus/podmonitors.yaml")" >/dev/null
grep -sl 'mr1[-]' /proc/[0-9]*/{cmdline,environ} >seen || true # processes may end meanwhile
[ ! -s seen ] || fail "a token on a command line"
# Beside a data claim, the token has mode 444, in a container with one user. The node's users can't reach it.
as_other() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
as_other ls /var/lib >seen || fail "the test's own folder hides the tokens"
for token in /var/lib/kubelet/pods/*/volumes/*secret/token/token; do
  [ -s "$token" ] && ! as_other cat "$token" >/dev/null 2>&1 || fail "another user can read the token"
done
keep_logs
kill "$forwarder"
kubectl delete pod millrace-0 >/dev/null
await Running kubectl get pod millrace-0
forward
await '3 attached' kubectl logs millrace-0
step "the coordinator's successor has all workers"
touch data/go-{1,2}
await '^1$' running
step "only the busy pod is left"
touch data/go-3
millrace get --watch "$job" >seen 2>&1
[ "$(millrace result "$job" | sort | xargs)" = "1 2 3" ] || fail "the result"
[ "$(sort data/started | xargs)" = "1 2 3" ] || fail "a batch ran twice: $(xargs <data/started)"
await '^0$' running

step "no pod is left; now a quota, no node, no image and a broken worker"
kubectl create quota few --hard pods=1 >/dev/null
await pods: kubectl get quota few
job=$(millrace submit --quiet --command cat s3://lake/1.csv)
await 'exceeded quota: few' millrace workers
change '{"nodeSelector": {"no": "where"}}'
kubectl delete quota few >/dev/null
await 'Unschedulable: .*selector' millrace get --explain "$job"
millrace cancel "$job" >/dev/null
await 'No resources' kubectl get pods --field-selector status.phase=Pending
change '{"nodeSelector": null, "containers": [{"name": "worker", "image": "localhost:5000/missing"}]}'
job=$(millrace submit --quiet --command cat s3://lake/1.csv)
await 'ErrImagePull|ImagePullBackOff' millrace workers
change '{"containers": [{"name": "worker", "image": "'$image'", "env": [{"name": "MILLRACE_TEMP_BYTES", "value": "lots"}]}]}'
await 'MILLRACE_TEMP_BYTES' millrace workers
cat seen
millrace cancel "$job" >/dev/null

step "a second pool, with an image on a base"
BASE=$image IMAGE=$image-2 PROGRAM=$(command -v millrace) "$1/scripts/image" >seen 2>&1
second=(--image "$image-2" --server millrace --name big --owner "$(id -un)" --min 1 --idle-exit 1h)
up "${second[@]}" | apply
printed secret >/dev/null
await ' ready .* pool=big' millrace workers
shows '^2$' millrace submit --wait --quiet --label pool=big --command 'wc -l' s3://lake/1.csv || fail "the second pool"
worker=$(kubectl get pods -l app.kubernetes.io/instance=millrace-big,app.kubernetes.io/component=worker -o 'jsonpath={.items[0].metadata.uid}')
shows '^440$' stat -L -c %a /var/lib/kubelet/pods/"$worker"/volumes/*secret/token/token || fail "the token's mode"

step "secrets, and delete"
keep_logs
kubectl get pods,jobs,podtemplates,statefulsets,events -o yaml >objects
! grep -El "mr1-|PRIVATE KEY|$AWS_SECRET_ACCESS_KEY" manifests objects logs/* || fail "a key is visible"
! grep 'not a setting' logs/* || fail "stray variables"
{ up "${first[@]}" && echo --- && up "${second[@]}"; } | kubectl delete -f - >/dev/null
await 'No resources' kubectl get pods,jobs
step "nothing is left, after $(($(cat /sys/fs/cgroup/cpuacct/cpuacct.usage) / 1000000000)) CPU seconds"

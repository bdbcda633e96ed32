#!/usr/bin/env bash
# kubernetes.sh CHECKOUT SANDBOX_TESTS: the steps of TestPool_KubernetesFollowsGuide. It runs the commands in
# docs/guides/install.md, and breaks the cluster between them. It runs under scripts/hosts/kube-try, with millrace, minio
# and grpcurl on PATH. SANDBOX_TESTS is the compiled command.test.
set -euo pipefail
checkout=$1 image=localhost:5000/millrace workers=app.kubernetes.io/component=worker
export XDG_STATE_HOME=$PWD/state HELM_CACHE_HOME=$PWD/helm
step() { keep_logs; echo "${SECONDS}s: $*"; }
fail() { echo "FAILED: $*"; exit 1; }
diagnose() {
  kubectl get pods,jobs --show-labels
  kubectl get events --field-selector type=Warning
  tail -n 12 seen /var/log/pods/*/*/*.log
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
apply() { kubectl apply --validate=strict --warnings-as-errors -f - >/dev/null; }
# Kubernetes deletes a pod's log with the pod.
keep_logs() { for log in /var/log/pods/*/*/*.log; do ln -f "$PWD/${log#/var/}" "logs/$(cut -d/ -f5- <<<"$log" | tr / _)" 2>/dev/null || true; done; }

# guide HEADING LANGUAGE prints the code blocks below one of the guide's headings.
guide() {
  awk -v heading="### $1" -v fence='```'"$2" '/^###? / {inside = $0 == heading} /^```/ {code = $0 == fence; next} inside && code' \
    "$checkout/docs/guides/install.md" | sed "s|registry.example.org/millrace|$image|" | grep .
}
# follow HEADING runs those commands on the laptop. A person would wait for a forward to start.
follow() { guide "$1" sh | sed 's/&$/\& echo $! >forwarder; until ss -Hltn sport 7400 | grep -q .; do sleep 0.2; done/' >commands; laptop timeout 600 bash -eo pipefail commands; }
laptop() { nsenter --net=/run/netns/laptop "$@"; }
upgrade() { helm upgrade millrace deploy/helm/millrace -f values.yaml -f test.yaml "$@" >seen 2>&1 || fail "helm upgrade $*"; }

running() { kubectl get pods -l $workers --field-selector status.phase=Running -o name | wc -l; }
worker_images() { kubectl get pods -l $workers --field-selector status.phase=Running -o 'jsonpath={..containers[0].image}' | xargs -rn1 | sort -u | xargs; }
leaders() { kubectl get pods -l millrace/leader -o 'jsonpath={..metadata.name}{"\n"}'; }
other() { [ "$1" = millrace-0 ] && echo millrace-1 || echo millrace-0; }
# signal SIGNAL POD CONTAINER signals a container's processes from the node.
signal() {
  local id=$(kubectl get pod "$2" -o "jsonpath={.status.containerStatuses[?(@.name=='$3')].containerID}")
  ctr -n k8s.io tasks kill --all --signal "$1" "${id#*//}"
}
# begin NAME COUNT SECONDS submits a job whose items record each start and then pause, and waits for three busy workers.
begin() {
  millrace submit --quiet --batch 1 --shell --command "echo {} >>/data/$1; [ -e /data/$1.go ] || sleep $3; echo {}" \
    ::: $(seq "$2") >"$1.id"
  await '^3$' running
  await '^([3-9]|[0-9]{2,}) ' wc -l "data/$1"
}
# finish NAME COUNT lets the items run without a pause, and checks that each has run exactly once.
finish() {
  touch "data/$1.go"
  await NAME millrace workers
  timeout 300 millrace result --quiet "$(cat "$1.id")" 2>seen | sort -n | cmp - <(seq "$2") || fail "the result of $1"
  sort -n "data/$1" | cmp - <(seq "$2") || fail "$1 repeated the items $(sort "data/$1" | uniq -d | xargs)"
}

step "an image, a restricted namespace, volumes, buckets, and a laptop that can't reach pods"
mkdir -p logs lake-server/lake store-server/ops
ln -s "$checkout/deploy" deploy
IMAGE=$image:1 PROGRAM=$(command -v millrace) "$checkout/scripts/image" >seen 2>&1
crane tag $image:1 2 >seen 2>&1
kubectl create namespace team >/dev/null
kubectl label namespace team pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
kubectl config set-context --current --namespace team >/dev/null
install -d millrace-store
install -d -o 10001 data
for claim in data millrace-store; do
  apply <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $claim}, spec: {capacity: {storage: 1Ti}, accessModes: [ReadWriteOnce],
 local: {path: "$PWD/$claim"}, claimRef: {namespace: team, name: $claim},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}
END
done
apply <<END
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
END
unset "${!AWS_@}"
# serve_buckets NAME PORT starts an object store, and writes its credentials to NAME.env.
serve_buckets() {
  MINIO_ROOT_USER=tester MINIO_ROOT_PASSWORD=secret-of-the-$1 minio server --address ":$2" --certs-dir minio-certs "$1-server" >"log/$1" 2>&1 &
  printf '%s\n' "AWS_ENDPOINT_URL=http://10.88.0.1:$2" AWS_ACCESS_KEY_ID=tester "AWS_SECRET_ACCESS_KEY=secret-of-the-$1" >"$1.env"
  await API: cat "log/$1"
}
serve_buckets lake 9000
serve_buckets store 9001
for n in 1 2 3; do env $(cat lake.env) millrace run --quiet "SELECT $n AS v" -o s3://lake/$n.csv; done
ip netns add laptop
ip link add wan type veth peer eth0 netns laptop
ip addr add 10.99.0.1/24 dev wan
ip link set wan up
printf '%s\n' 'addr add 10.99.0.2/24 dev eth0' 'link set eth0 up' 'link set lo up' 'route add 10.88.0.1/32 via 10.99.0.1' | ip -n laptop -batch -

step "the guide: a first job, a login and a service's certificate"
(($(guide 'Run a first job' sh | wc -l) <= 4)) || fail "more than four commands"
shows '^499500$' follow 'Run a first job' || fail "the first job"
shows 'Running +0 ' kubectl get pods -l app.kubernetes.io/component=pool || fail "the pool didn't wait for its coordinator"
shows NAME follow 'Log in from your machine' || fail "the login"
shows created follow 'Connect a service' || fail "the service's certificate"

step "a second replica on the volume joins the same cluster"
kubectl scale statefulset millrace --replicas 2 >/dev/null
await ' standby ' kubectl exec millrace-0 -- millrace admin coordinators --server millrace-0.millrace-gossip,millrace-1.millrace-gossip
shows '^[a-z0-9]+-1 ' kubectl exec millrace-1 -- millrace list || fail "the second replica doesn't know the first job"
kubectl scale statefulset millrace --replicas 1 >/dev/null
! helm upgrade millrace deploy/helm/millrace --reuse-values --set coordinator.store=s3://ops/other >seen 2>&1 || fail "an upgrade changed the store"
grep -q 'StatefulSet.*is invalid' seen || fail "the reason for refusing another store"
kill "$(cat forwarder)"

step "the guide: a standby and a bucket"
guide 'Add a standby and your data' yml >values.yaml
shows '^3$' follow 'Add a standby and your data' || fail "the query on the bucket"
shows Bound kubectl get pvc millrace-store || fail "the volume was deleted with the release"
cat >test.yaml <<END
pools:
  main:
    max: 3
    resources: {limits: {cpu: 400m, memory: 1Gi}}
    args: [--data-root=s3://lake, --data-root=/data, --allow-command=*, --idle-exit=8s]
    volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
    volumeMounts: [{name: data, mountPath: /data}]
END
upgrade --wait
await '^0$' running
# From here on, commands run on the node, as a service in the cluster would.
export MILLRACE_SERVER=$(kubectl get service millrace -o 'jsonpath={.spec.clusterIP}') MILLRACE_PKI=$PWD

step "plain stubs and forwards reach only the leader"
stub() {
  grpcurl -max-time 10 -cacert ca.crt -cert billing.crt -key billing.key -servername coordinator "$MILLRACE_SERVER:7400" millrace.v1.FleetService/ListWorkers
}
routes() { iptables-save | sed -n 's/.*millrace:clients -> \([0-9.]*\).*/\1/p' | xargs; }
stubs_succeed() {
  await "^$(kubectl get pods -l millrace/leader -o 'jsonpath={..status.podIP}')$" routes # kube-proxy follows the label with a delay
  for _ in $(seq 20); do shows . stub || fail "a plain stub's call"; done
}
stubs_succeed

step "the leader's pod is deleted during a job, and then all pods"
begin deleted 40 4
shows ' landlock ' millrace workers || fail "the sandbox's level"
shows '"memory_bytes": "[0-9]{9}"' millrace workers --json || fail "workers offer more than their pod's memory"
grep -sl 'mr1[-]' /proc/[0-9]*/{cmdline,environ} >seen || true # processes may end meanwhile
[ ! -s seen ] || fail "a token on a command line"
for pid in $(pgrep -f '^\S*millrace worker'); do
  ! grep -qs secret-of-the-store "/proc/$pid/environ" || fail "a worker has the store's credentials"
  [ -z "$(find "/proc/$pid/root/"{etc,run,var} -name ca.key -o -name tls.key 2>/dev/null)" ] || fail "a worker has the CA's key"
done
# The token has mode 444, in a container with one user. The node's users can't reach it.
as_other() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
as_other ls /var/lib >seen || fail "the test's own folder hides the tokens"
for token in /var/lib/kubelet/pods/*/volumes/*secret/token/token; do
  [ -s "$token" ] && ! as_other cat "$token" >/dev/null 2>&1 || fail "another user can read the token"
done
first=$(leaders)
kubectl delete pod "$first" >/dev/null
await "^$(other "$first")$" leaders
stubs_succeed
laptop kubectl port-forward service/millrace 7400 >/dev/null 2>&1 &
await NAME laptop env -u MILLRACE_SERVER -u MILLRACE_PKI millrace workers
keep_logs
kubectl delete pods --all >/dev/null
finish deleted 40

step "the leader freezes, and then its successor's whole pod, as on a dead node"
for containers in coordinator 'leader-label coordinator'; do
  kubectl rollout status statefulset/millrace >/dev/null
  await '^millrace-[01]$' leaders
  first=$(leaders)
  for container in $containers; do signal STOP "$first" "$container"; done
  await "^$(other "$first")$" leaders
  stubs_succeed
  for container in $containers; do signal CONT "$first" "$container"; done
  await ' standby ' kubectl exec "$first" -- millrace admin coordinators
done

step "an upgrade to a store that doesn't answer stops after one coordinator"
sed 's/10.88.0.1:9001/10.88.0.250:9001/' store.env | kubectl create secret generic wrong-keys --from-env-file /dev/stdin >/dev/null
! helm upgrade millrace deploy/helm/millrace --reuse-values --set 'coordinator.envFrom={wrong-keys}' --wait --timeout 25s >seen 2>&1 ||
  fail "the upgrade has succeeded"
await '^millrace-0$' leaders
stubs_succeed
upgrade --wait --timeout 5m

step "a killed pool succeeds itself"
begin upgraded 300 3
pool=$(kubectl get pods -l app.kubernetes.io/component=pool -o 'jsonpath={..metadata.name}')
signal KILL "$pool" pool
await 'Running +1 ' kubectl get pod "$pool"
await '3 attached, 0 pending' kubectl logs "$pool"
shows 'Running +1 ' kubectl get pod "$pool" || fail "the pool has restarted again"

step "an image that doesn't exist costs one busy worker"
upgrade --set pools.main.image=localhost:5000/missing
await '(ErrImagePull|ImagePullBackOff).*outdated workers left to replace: 2' millrace workers

step "the guide: an upgrade changes the image and withdraws a data root, while the job keeps all workers busy"
shows '^2$' running || fail "the pool went on replacing workers"
sed -i 's/millrace:1/millrace:2/' values.yaml
sed -i 's|--data-root=s3://lake, ||' test.yaml
sed -i '/^pools:/,$d' values.yaml
cat test.yaml >>values.yaml
shows deployed follow 'Upgrade the cluster' || fail "the upgrade"
await "^$image:2$" worker_images
(($(wc -l <data/upgraded) < 300)) || fail "the job ended before the workers were replaced"
job=$(millrace submit --quiet 'SELECT sum(v) FROM input' 's3://lake/*.csv' 2>seen)
finish upgraded 300
await 'data-root' millrace get "$job"
! shows . millrace result "$job" || fail "a worker still reads the bucket"
await '^0$' running

step "the CA is renewed without a restart"
openssl req -x509 -key ca.key -subj /CN=millrace -days 7300 -out renewed.crt
kubectl create secret tls millrace-ca --cert renewed.crt --key ca.key --dry-run=client -o yaml | kubectl replace -f - >/dev/null
renewal_login() {
  millrace admin token create --role client --name bo | env -u MILLRACE_PKI XDG_STATE_HOME="$PWD/bo" millrace login /dev/stdin &&
    grep -rF "$(tail -n 2 renewed.crt | head -n 1)" bo
}
kubectl annotate pods --all renewed=yes >/dev/null # this makes the kubelet update the volumes now
await ca.crt renewal_login
stubs_succeed

step "a quota, no node, and a broken worker"
kubectl create quota few --hard pods=1 >/dev/null
await pods: kubectl get quota few
job=$(millrace submit --quiet --command 'echo {}' ::: 1)
await 'exceeded quota: few' millrace workers
upgrade --set pools.main.pod.nodeSelector.no=where
kubectl delete quota few >/dev/null
await 'Unschedulable: .*selector' millrace get --explain "$job"
upgrade --set 'pools.main.args={--data-root=/missing}'
await 'failed to start.*/missing' millrace workers
millrace cancel "$job" >/dev/null

step "a second pool, with an image on a base"
BASE=$image:1 IMAGE=$image:3 PROGRAM=$(command -v millrace) "$checkout/scripts/image" >seen 2>&1
upgrade --set "pools.big.image=$image:3,pools.big.min=1,pools.big.resources.limits.cpu=400m,pools.big.args={--allow-command=echo}"
await ' ready .* pool=big' millrace workers
shows '^hello$' millrace submit --wait --quiet --label pool=big --command 'echo {}' ::: hello || fail "the second pool"

step "the attacks on the sandbox, in a restricted pod"
mkdir -p attacks/usr/bin
install "$2" $(type -P chmod flock ln mkfifo setsid touch yes perl) attacks/usr/bin
cp -r --parents /usr/lib/*/perl-base attacks
# ldd fails for a static binary.
{ ldd attacks/usr/bin/* 2>/dev/null || true; } | sed -n 's|.*=> \(/\S*\) (.*|\1|p' | sort -u |
  while read -r library; do install -D "$library" "attacks/usr${library#/usr}"; done
tar -C attacks --owner 0 --group 0 -c usr | gzip -1 >attacks.tar.gz
crane append --base $image:1 --new_layer attacks.tar.gz --new_tag $image:attacks >seen 2>&1
# This is a worker's pod with another command.
kubectl get podtemplate millrace-main-worker -o 'jsonpath={.template.spec}' | sed 's/^/{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "attacks"}, "spec": /; s/$/}/' |
  kubectl patch --local -f - -o json -p '{"spec": {"containers": [{"name": "worker", "image": "'$image':attacks", "resources": {"limits": {"cpu": "400m"}},
    "command": ["env", "SANDBOX_TEST_LEVEL=landlock", "LONG_TESTS=1", "command.test", "-test.v", "-test.run=^TestSandbox_"]}]}}' | apply
await 'Completed|Error' kubectl get pod attacks
shows '^PASS$' kubectl logs attacks || fail "the attacks: $(cat seen)"
echo "$(grep -c '^--- PASS' seen) tests of the sandbox have passed; skipped: $(awk '/^--- SKIP/ {print $3}' seen | xargs)"
kubectl delete pod attacks >/dev/null

step "logs, secrets, and the guide's removal"
! grep -Ev '^\S+ std(out|err) [FP] \{.*\}$' logs/team_millrace* || fail "a line is not JSON"
grep -q '"msg":"audit"' logs/team_millrace-[01]* || fail "no audit lines"
! grep -E 'Ctrl-C|not a setting' logs/team_millrace* || fail "a line that is not meant for a pod"
kubectl get pods,jobs,podtemplates,statefulsets,events -o yaml >objects
helm get manifest millrace >>objects
! grep -El "mr1-|PRIVATE KEY|secret-of-the" objects logs/* || fail "a key is visible"
shows uninstalled follow 'Remove the cluster' || fail "the removal"
await 'No resources' kubectl get pods,jobs
step "nothing is left, after $(($(cat /sys/fs/cgroup/cpuacct/cpuacct.usage) / 1000000000)) CPU seconds"

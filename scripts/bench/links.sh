# The benchmark "links" runs this script inside scripts/hosts/link-try, with the arguments HOSTS ROWS RUNS.
# The last of HOSTS + 1 machines serves the bucket, and its link has no rate limit. Input and output are in /srv.
# For each run, the script prints the job, the cluster's name, the seconds taken, the megabytes that the head sent and
# received, and a checksum of the result.
set -euo pipefail
hosts=$1 rows=$2 runs=$3 server=n$(($1 + 1))
minio=$(PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/millrace/servers command -v minio) ||
  { echo 'MinIO is missing: run scripts/servers' >&2; exit 1; }

tc qdisc del dev "$server" root
tc -n "$server" qdisc del dev eth0 root
mkdir -p /srv/minio/store
MINIO_ROOT_USER=user MINIO_ROOT_PASSWORD=password MINIO_BROWSER=off MINIO_UPDATE=off \
  nsenter --net="/run/netns/$server" "$minio" server --quiet --certs-dir /srv/certs /srv/minio >/srv/minio.log 2>&1 &
for host in head $(seq -f n%g "$hosts"); do
  on "$host" sh -c 'mkdir .aws && printf "%s\n" "$@" >.aws/config' - '[default]' region=us-east-1 \
    aws_access_key_id=user aws_secret_access_key=password "endpoint_url=http://$server:9000"
done

for table in a b; do
  on head millrace run -q -o /srv/$table --output-format parquet --partition-by file \
    "SELECT range AS id, md5(range || '$table') AS $table, range % 16 AS file FROM range($rows)"
done
declare -A queries=(
  [sort]="SELECT id, a FROM '/srv/a' ORDER BY a"
  [group]="SELECT a, count(*) AS id FROM '/srv/a' GROUP BY a"
  [join]="SELECT id, a || b AS a FROM '/srv/a' FULL JOIN '/srv/b' USING (id)" # an inner join would be broadcast
)

head_bytes() { bytes head | awk '{ print $1 + $2 }'; }

# measure NAME HOSTS FLAG...: starts a cluster, and runs each query. The first run only warms it up.
measure() {
  local name=$1 count=$2 job run began before
  on head millrace up ssh $(seq -f 1/n%g "$count") --min "$count" --data-root /srv --sandbox off --name "$name" "${@:3}" >/srv/up.log 2>&1 &
  until [ "$(on head millrace workers 2>/dev/null | grep -c ' ready ')" = "$count" ]; do
    kill -0 $! || { cat /srv/up.log >&2; exit 1; }
    sleep 0.2
  done

  for job in "${!queries[@]}"; do
    for run in $(seq 0 "$runs"); do
      began=$EPOCHREALTIME before=$(head_bytes)
      on head millrace submit -q --wait "${queries[$job]}" -o /srv/out --output-format parquet --overwrite
      [ "$run" = 0 ] || echo "$job $name $(awk "BEGIN { print $EPOCHREALTIME - $began, ($(head_bytes) - $before) / 1e6 }")" \
        "$(on head millrace run -q 'SELECT sum(hash(id, a)) FROM input' /srv/out | tail -1)"
    done
  done

  on head pkill -INT -f 'millrace up'
  wait $! || true
}

measure default "$hosts"
measure bucket "$hosts" --store s3://store/jobs
measure one 1

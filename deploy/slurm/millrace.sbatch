#!/usr/bin/env bash
# A Millrace cluster for as long as one Slurm job, and one Millrace job in it:
#
#   sbatch --nodes=8 deploy/slurm/millrace.sbatch job.yaml
#   sbatch --nodes=8 deploy/slurm/millrace.sbatch --sql 'SELECT count(*) FROM input' '/data/*.csv'
#
# The coordinator runs on the first node beside a worker; there is a worker on
# each node. What stages pass on lies in the working directory, which all share.
# Arguments go to `millrace submit`; the result goes to the job's standard
# output, everything else to its standard error.
#
# DATA_ROOT    the folders that workers may read and write, with commas; the
#              directory that the job was submitted from
# COMMANDS     the programs that the job may run, with commas; none
# MILLRACE     the program, at the same path on all nodes
# TEMP_DIR     where workers keep temporary files; the node's $TMPDIR
#SBATCH --job-name=millrace
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --time=01:00:00
# A minute before the time is up, this script is told, and ends the job.
#SBATCH --signal=B:TERM@60
set -euo pipefail

millrace=${MILLRACE:-millrace}
folder=$(mktemp -d "$PWD/.millrace-$SLURM_JOB_ID-XXXXXX") # shared by the nodes
chmod 0700 "$folder"

finish() {
  # Workers hand back what they run and leave; then the coordinator goes.
  if [ -n "${workers:-}" ]; then
    scancel --signal=TERM "$SLURM_JOB_ID.${step:-0}" 2>/dev/null || true
    wait "$workers" || true
  fi
  if [ -n "${coordinator:-}" ]; then
    kill -TERM "$coordinator" 2>/dev/null || true
    wait "$coordinator" || true
  fi
  rm -rf "$folder"
}
trap finish EXIT
trap 'exit 143' TERM
trap 'exit 130' INT

# Others have processes on these nodes, too: certificates and a key for this job
# alone.
"$millrace" certs "$folder" >&2
secured=(--tls-ca "$folder/ca.crt" --gossip-key-file "$folder/gossip.key")
certificate() { printf '%s\n' --tls-cert "$folder/$1.crt" --tls-key "$folder/$1.key"; }

head=$(hostname -f 2>/dev/null || hostname)
mapfile -t own < <(certificate coordinator)
"$millrace" coordinator --listen "$head:0" --gossip "$head:0" --store "$folder/store" --share-store "${secured[@]}" "${own[@]}" >"$folder/coordinator" &
coordinator=$!
until grep -q '^gossip ' "$folder/coordinator"; do
  kill -0 "$coordinator" || exit 1
  sleep 0.1
done
listen=$(sed -n 's/^listen //p' "$folder/coordinator")
gossip=$(sed -n 's/^gossip //p' "$folder/coordinator")

mapfile -t own < <(certificate worker)
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 --output=/dev/null --error="$folder/worker-%t.log" \
  "$millrace" worker --join "$gossip" --slots "$SLURM_CPUS_PER_TASK" --drain-within 20s \
  --data-root "${DATA_ROOT:-$SLURM_SUBMIT_DIR}" ${COMMANDS:+--allow-command "$COMMANDS"} --sandbox "${MILLRACE_SANDBOX:-auto}" \
  --temp-dir "${TEMP_DIR:-${TMPDIR:-/tmp}}" "${secured[@]}" "${own[@]}" &
workers=$!

mapfile -t own < <(certificate client)
"$millrace" submit --server "$listen" "${secured[@]:0:2}" "${own[@]}" --wait "$@" &
wait $!

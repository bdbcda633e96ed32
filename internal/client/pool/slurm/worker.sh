# Starts a worker with the resources of this Slurm allocation.
# The arguments are the log, the binary, and the worker's flags, which override those below.
(umask 077 && : >>"$1") # the jobs' results keep the user's umask
exec >>"$1" 2>&1
program=$2
shift 2
export PATH # after sbatch --export=NAME, only the shell has a default

# The worker refuses a flag that is given twice.
flags=" $*"
given() { [ "${flags#*" --$1="}" != "$flags" ]; }

# Without the variable, the node's GPUs belong to other jobs.
gpus=${CUDA_VISIBLE_DEVICES#NoDevFiles}
given gpu-devices || set -- --gpu-devices="${gpus:-none}" "$@"
[ -z "$SLURMD_NODENAME" ] || set -- --host="$SLURMD_NODENAME" "$@"
given slots || set -- --slots="$SLURM_CPUS_ON_NODE" "$@"

# Slurm counts in MiB, and 0 is the whole node. Batches get 70 %, as in any worker.
memory=$((${SLURM_MEM_PER_GPU:-0} * ${SLURM_GPUS_ON_NODE:-0}))
[ "$memory" != 0 ] || memory=${SLURM_MEM_PER_NODE:-$((${SLURM_MEM_PER_CPU:-0} * SLURM_CPUS_ON_NODE))}
[ "$memory" = 0 ] || given max-memory || set -- --max-memory=$((memory < 92 ? 64 : memory * 7 / 10))MiB "$@"

# Slurm sets the variable from version 23.02 on.
end=${SLURM_JOB_END_TIME:-$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs="$SLURM_JOB_ID" --format=%e | tail -n 1)}
case $end in
'' | 0 | *[!0-9]*) echo "the allocation has no known end" ;;
*) set -- --until="$(date -u -d "@$end" +%Y-%m-%dT%H:%M:%SZ)" "$@" ;;
esac

exec "$program" worker "$@"

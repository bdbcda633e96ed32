package cli

import (
	"errors"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/slurm"
)

func (a *app) upSlurmCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "slurm [flags] [-- sbatch options]", Short: "Start workers as Slurm jobs",
		Long: `Start a cluster whose workers are Slurm jobs. The options after -- go to sbatch,
and describe one worker on one node. The worker uses the cores, memory and GPUs
of its allocation, and accepts only batches that it expects to finish within the
allocation's time limit.

The nodes need access to this binary and your home folder, and must be able to
connect to this machine.`,
		Example: `  millrace up slurm --max 20 --data-root /data -- \
    --partition=short --time=4:00:00 --cpus-per-task=16`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 && cmd.ArgsLenAtDash() != 0 {
				return usageErrorf("unexpected argument %.80q: sbatch's options go after --", args[0])
			}
			return nil
		},
	}

	o := addUpFlags(cmd)
	for name, text := range map[string]string{
		"slots":       "run this many batches at once (default: the allocation's cores)",
		"max-memory":  "the memory limit for batches (default: 70% of the allocated memory)",
		"gpu-devices": "the GPUs for stages with --gpus, or none (default: the allocated GPUs)",
	} {
		cmd.Flags().Lookup(name).Usage = text
	}
	cmd.SetFlagErrorFunc(slurmFlagError)

	cmd.RunE = func(cmd *cobra.Command, options []string) error {
		// Let sbatch check the options now, because otherwise a mistake would appear only when a job needs a worker.
		logger, flush := a.newQueuedLogger()
		err := slurm.Check(cmd.Context(), options, logger)
		flush()
		if err != nil {
			return startupError(cmd.Context(), err)
		}
		return a.runUp(cmd.Context(), o, func(env launcherEnv) (pool.Launcher, pool.TokenStore, error) {
			launcher, err := slurm.New(env.poolID, env.stateDir, options)
			return launcher, launcher, err
		})
	}
	return cmd
}

// slurmFlagError explains an invalid flag of `up slurm`. Users often type a flag of sbatch, dask-jobqueue or
// HyperQueue.
func slurmFlagError(cmd *cobra.Command, err error) error {
	advice := suggestFlag(cmd, err)
	if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
		switch unknown.GetSpecifiedName() {
		case "dry-run":
			advice = ": leave it out; sbatch checks the options at the start, and without --min no worker starts before a job needs it"
		case "worker-start-cmd", "job-script-prologue":
			advice = ": run such commands before millrace up, and pass their variables and folders with --allow-env and --allow-read"
		// Don't suggest Millrace's flags with similar names, because they don't request resources from Slurm.
		case "time", "mem", "memory", "gpus", "cores":
			advice = sbatchExample
		default:
			advice += sbatchExample
		}
	}
	return usageErrorf("%w%s%w", err, advice, helpHintError{cmd})
}

const sbatchExample = "\nsbatch's options go after --, as in: millrace up slurm --max 20 --data-root . -- --partition=short --time=4:00:00 --cpus-per-task=2 --mem=4G"

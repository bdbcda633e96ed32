package cli

import (
	"cmp"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/local"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

const (
	// defaultLocalWorkers is the default of --workers.
	defaultLocalWorkers = 3
	// maxLocalWorkers is the highest --workers.
	maxLocalWorkers = 256
	// localWorkerIdleTimeout is long, so that a local worker keeps its name and its process ID.
	localWorkerIdleTimeout = 24 * time.Hour
)

func (a *app) upLocalCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "local", Short: "Start workers on this machine, to try a cluster",
		Long: `Start a coordinator and some workers on this machine. Each worker is a separate
process that joins the cluster through gossip. The command prints their names
and process IDs. If you kill a worker, its batches are reassigned and a new
worker replaces it.

This machine's cores and memory are divided among the workers. Jobs can use the
files in the current folder. All processes listen only on loopback, and stop
when the command exits.

The cluster is private: it runs only your jobs, and starts programs as millrace
run does, with your environment and home folder and without a sandbox. With
--server, --only-for, --allow-command, --sandbox on or auto, or a read-only data
root, the workers confine programs like those of any other pool, and can serve
other users.`,
		Example: `  millrace up local --workers 3
  millrace up local --workers 8 --slots 1 --data-root /data`,
		Args: cobra.NoArgs,
	}

	o := &upOptions{cmd: cmd, maxWorkers: defaultLocalWorkers, workerIdleTimeout: localWorkerIdleTimeout, isLocal: true}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.AddInt(&o.maxWorkers, "workers", "", 1, "the number of workers")
	o.addSharedFlags()
	for name, text := range map[string]string{
		"data-root":  "the current folder; none with --server",
		"slots":      "the cores, divided among the workers",
		"max-memory": "70% of free memory, divided among the workers",
		"listen":     "a free port on 127.0.0.1",
	} {
		replaceDefaultInHelp(f.Lookup(name), text)
	}

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if o.maxWorkers > maxLocalWorkers {
			return usageErrorf("--workers: one machine takes at most %d", maxLocalWorkers)
		}
		program, err := os.Executable()
		if err != nil {
			return failureError(err)
		}

		o.fillLocalDefaults(embedded.AvailableCores(), embedded.DefaultWorkerMemoryLimit())
		if total, known := embedded.TotalMemory(); known {
			o.maxWorkersByMemory = new(uint32(total / o.worker.MemoryBytes))
		}
		return a.runUp(cmd.Context(), o, func(env launcherEnv) (pool.Launcher, pool.TokenStore, error) {
			launcher, err := local.New(program, env.stateDir, a.printTimestampedLine)
			launcher.Unconfined = o.isSingleUser
			return launcher, launcher, err
		})
	}
	return cmd
}

// fillLocalDefaults completes the options of `up local` for a machine with these cores and this memory.
func (o *upOptions) fillLocalDefaults(cores int, memoryBytes int64) {
	workers := o.maxWorkers
	o.minWorkers = workers

	// Divide the machine among the workers, rounding the cores up and the memory down to whole MiB.
	w := o.worker
	w.Slots = cmp.Or(w.Slots, (cores+workers-1)/workers)
	memoryPerWorker := (memoryBytes / int64(workers)) &^ (1<<20 - 1)
	w.MemoryBytes = cmp.Or(w.MemoryBytes, max(memoryPerWorker, minWorkerMemoryBytes))

	if o.joinsExistingCluster() { // the users of another cluster get no folder by default
		return
	}
	if len(w.DataRoots) == 0 {
		w.DataRoots = []string{"."}
	}
	o.coordinator.config.ListenAddr = cmp.Or(o.coordinator.config.ListenAddr, "127.0.0.1:0")

	// Unconfined programs load code from the data roots, such as a .venv or the project's modules. Even SQL can write
	// there, so workers that run such programs must refuse all jobs of other users.
	wantsSandbox := w.Programs.Sandbox == sandbox.ModeOn || w.Programs.Sandbox == sandbox.ModeAuto
	restrictsPrograms := len(w.AllowCommands) > 0 ||
		slices.ContainsFunc(w.DataRoots, func(root string) bool { return strings.HasSuffix(root, ":ro") })
	o.isSingleUser = !wantsSandbox && len(w.OnlyFor) == 0 && !restrictsPrograms
}

package worker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"time"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/server"
)

// defaultMemoryBytes is the default of Config.MemoryBytes. It is modest, because the rest of the program needs memory
// too.
const defaultMemoryBytes = 512 << 20

// Config configures [Run]. You must set Token or Join. Error messages refer to each field by the equivalent
// `millrace worker` flag, which is shown here in parentheses.
type Config struct {
	// Token is the text of a token for workers, from `millrace admin token create` (--token). The worker exchanges it
	// for a certificate, which it keeps in the user's state folder and renews. All connections then use TLS.
	Token string
	// Join lists gossip addresses of the cluster's members, as HOST:PORT (--join). Default: the addresses in Token.
	// Without Token, the coordinator must run on this machine, as the same user.
	Join []string

	// DataRoots are the folders and URLs whose files jobs may read and write (--data-root). A root that ends in ":ro"
	// is read-only. A URL needs the import worker/drivers/buckets.
	DataRoots []string
	// SQL lets jobs run queries. It is also required for reading Parquet files that have differing columns or Hive
	// partition columns. DuckDB then runs in this process, so a query that crashes DuckDB terminates the process.
	// It needs the import worker/drivers/duckdb.
	SQL bool
	// AllowCommands lists the programs that jobs may run, spelled as in the job (--allow-command). "*" allows all
	// programs, and "python3" allows Python functions. Programs have no memory limit. If Token is set, they run in a
	// sandbox, which requires bubblewrap or Landlock.
	AllowCommands []string
	// AllowConnect lists the addresses of the Kafka brokers, databases and webhooks that jobs may use
	// (--allow-connect). It needs the import of one of their drivers.
	AllowConnect []string

	// Labels describe the worker, so that jobs can select it with worker_labels (--label). For example, the label
	// release=42 lets a job run on only one version of your service.
	Labels map[string]string

	// Slots is how many batches run at once (--slots). Default: GOMAXPROCS.
	Slots int
	// MemoryBytes is the memory that the running batches share (--max-memory). It sizes the engine's buffers, and
	// doesn't limit what a function allocates. Default: 512 MiB.
	MemoryBytes int64
	// DrainWithin is how long running batches may continue after Run's context has ended (--drain-within).
	// Default: 30 seconds.
	DrainWithin time.Duration
	// Logger receives a message whenever the worker's state changes. Default: slog.Default.
	Logger *slog.Logger
}

// Run hosts a worker in this process. The worker joins a cluster, and runs its functions for jobs and for calls.
// It keeps looking for a coordinator while none answers.
//
// When ctx ends, the worker drains: it takes no new batch, waits up to Config.DrainWithin for the running batches,
// and cancels the rest, which other workers then run. An operator can drain it too, with `millrace workers drain`.
// Run returns nil after a drain, when the worker's ports and temporary files are gone. It returns an error if the worker
// can't start, or if the cluster refuses it. A function that ignores its context is abandoned five seconds after that
// context ends, which frees its slot, so the function may still be running when Run returns.
//
// Run doesn't read command-line arguments or install signal handlers, and the worker has no supervisor, so a crash
// terminates the process. If Config.AllowCommands is set and the sandbox uses Landlock, each of a job's programs starts
// through your own binary, which confines it during package initialization. Some of the binary's init functions may
// therefore run again, but its main function doesn't.
func Run(ctx context.Context, config Config, functions ...Function) error {
	if config.Token == "" && len(config.Join) == 0 {
		return errors.New("the worker has no cluster to join: set Token or Join in worker.Config")
	}
	if err := agent.CheckDriversForSettings(config.SQL, config.DataRoots, config.AllowConnect); err != nil {
		return fmt.Errorf("start the worker: %w", err)
	}
	registry, err := function.NewRegistry(functions...)
	if err != nil {
		return fmt.Errorf("the worker's functions: %w", err)
	}

	reservation, err := server.ReserveResources(ctx, server.Config{
		Token:         config.Token,
		Join:          config.Join,
		DataRoots:     config.DataRoots,
		NoSQL:         !config.SQL,
		AllowCommands: config.AllowCommands,
		AllowConnect:  config.AllowConnect,
		Labels:        maps.Clone(config.Labels),
		Slots:         config.Slots,
		MemoryBytes:   cmp.Or(config.MemoryBytes, defaultMemoryBytes),
		DrainWithin:   config.DrainWithin,
		Logger:        config.Logger,
		Functions:     registry,
		TempDir:       os.TempDir(),
		OpenStore:     storeurl.Open,
		Programs:      sandbox.Config{DisableCgroups: true},
	})
	if err != nil {
		return wrapStartError(ctx, err)
	}
	defer reservation.Release()

	worker, err := server.New(ctx, reservation.Config)
	if err != nil {
		return wrapStartError(ctx, err)
	}

	// The end of ctx starts a drain, rather than stopping the worker at once.
	stopWatching := context.AfterFunc(ctx, func() { worker.Drain(0) })
	defer stopWatching()
	return worker.Run(context.WithoutCancel(ctx))
}

// wrapStartError returns Run's result for a worker that has not started. That is nil if the caller has ended ctx.
func wrapStartError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("start the worker: %w", err)
}

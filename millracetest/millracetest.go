// Package millracetest starts a whole cluster inside a test's process, as net/http/httptest starts a server. The
// cluster has the real coordinator and one real worker, and opens no port:
//
//	cluster := millracetest.Start(millracetest.Config{}, worker.Map("shout", shout))
//	defer cluster.Close()
//	got, err := cluster.Run(t.Context(), "{source: {records: [mill, race]}, stages: [{function: shout}]}")
//
// To call a function as a service would, pass cluster.Client to [api.Call].
//
// Like package worker, this package links no driver. A test that uses SQL, for example, imports worker/drivers/duckdb.
//
// This package is part of the public API.
package millracetest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/worker"
	"github.com/millrace/millrace/worker/agent"
)

// workerSlots is more than one, so that the race detector sees the state that a function's batches share.
const workerSlots = 2

// workerWaitTimeout is short, because no other worker will come to run a job that needs more than Config allows.
const workerWaitTimeout = 200 * time.Millisecond

// Config specifies what jobs may use in addition to the Go functions. As with [worker.Config], the zero value
// allows no file access, queries or programs. A job that needs one of these fails with an error that names the
// equivalent `millrace worker` flag. A job that needs a driver which the test doesn't import fails with an error that
// names the import.
type Config struct {
	// DataRoots are the folders whose files jobs may read and write, such as "testdata:ro".
	DataRoots []string
	// SQL lets jobs run queries.
	SQL bool
	// AllowCommands lists the programs that jobs may run, without a sandbox. "*" allows all.
	AllowCommands []string
	// Logger receives the logs of the coordinator and the worker. By default, logs are discarded.
	Logger *slog.Logger
}

// Cluster is a running coordinator with one worker.
type Cluster struct {
	// Client is connected to the coordinator, and can be passed to [api.Call]. Paths in the jobs that it submits must be
	// absolute, as on any cluster.
	Client *api.Client

	embedded  *embedded.Cluster
	dataRoots *dataroots.Roots
	tempDir   string
	closeOnce func() error
}

// Start starts a cluster whose worker has the given functions. The caller must close it. Start panics if the cluster
// can't start, for example because a data root is missing, or a function has an unsupported type.
func Start(config Config, functions ...worker.Function) *Cluster {
	c := &Cluster{}
	if err := c.start(config, functions); err != nil {
		panic(fmt.Errorf("millracetest: start the cluster: %w", errors.Join(err, c.releaseFiles())))
	}
	c.closeOnce = sync.OnceValue(func() error { return errors.Join(c.embedded.Close(), c.releaseFiles()) })
	return c
}

func (c *Cluster) start(config Config, functions []worker.Function) error {
	if err := agent.CheckDriversForSettings(config.SQL, config.DataRoots, nil); err != nil {
		return err
	}
	registry, err := function.NewRegistry(functions...)
	if err != nil {
		return err
	}
	c.dataRoots, err = dataroots.Open(config.DataRoots)
	if err != nil {
		return err
	}
	c.tempDir, err = os.MkdirTemp("", "millracetest-")
	if err != nil {
		return err
	}
	c.embedded, err = embedded.Start(embedded.Config{
		Slots: workerSlots, MemoryBytes: embedded.DefaultLocalMemoryLimit(), TempDir: c.tempDir, Functions: registry,
		NoEligibleWorkerTimeout: workerWaitTimeout,
		Logger:                  cmp.Or(config.Logger, slog.New(slog.DiscardHandler)),
		// Make the worker of `millrace run`, which allows everything, behave as that of worker.Run.
		AdjustWorkerConfig: func(w *agent.Config) {
			w.IsSingleUser = false
			w.DataRoots = c.dataRoots
			w.NetworkRules = &netpolicy.Rules{}
			w.NoSQL = !config.SQL
			w.AllowCommands = command.Allowlist(config.AllowCommands).WithShellAliases()
		},
	})
	if err != nil {
		return err
	}
	c.Client = c.embedded.Client
	return nil
}

// Run runs a job, given as the text of a job file, and returns its result. Relative input paths are resolved
// against the working directory. A result with columns is an Arrow stream, unless the job specifies a format, as in
// "sink: {format: csv}".
//
// If the job fails, the error has the code api.Failed. If it sends records to the dead letters without limits.max_bad, the
// code is api.Conflict. If ctx ends first, the job is cancelled. For dead letters and counters, use the Client.
func (c *Cluster) Run(ctx context.Context, jobFile string) (string, error) {
	spec, err := api.ParseJob([]byte(jobFile), "job.yaml")
	if err != nil {
		return "", err
	}
	if err := makeSourceFolderAbsolute(spec); err != nil {
		return "", err
	}
	// Don't let ctx interrupt the call, which could leave a job whose ID is unknown.
	job, err := c.Client.Submit(context.WithoutCancel(ctx), spec, "")
	if err != nil {
		return "", err
	}
	defer func() {
		if ctx.Err() != nil {
			_, _ = c.Client.Cancel(context.WithoutCancel(ctx), job.GetId(), "its caller has stopped waiting") // the job may have ended
		}
	}()
	result, err := c.Client.Result(ctx, job.GetId())
	if err != nil {
		return "", err
	}
	defer result.Close()
	text, err := io.ReadAll(result)
	return string(text), err
}

// makeSourceFolderAbsolute makes the folder of a job's input absolute, if the job can read files.
func makeSourceFolderAbsolute(spec *pb.JobSpec) (err error) {
	if len(spec.GetSource().GetFiles())+len(spec.GetTables())+len(jobspec.SQLQueryFields(spec)) == 0 {
		return nil
	}
	spec.Source = cmp.Or(spec.Source, &pb.Source{})
	spec.Source.Folder, err = location.Abs(cmp.Or(spec.Source.Folder, "."))
	return err
}

// Close cancels the running jobs, stops the cluster, and removes its temporary files. It returns an error if the
// coordinator or the worker has failed. Further calls return the same.
func (c *Cluster) Close() error { return c.closeOnce() }

func (c *Cluster) releaseFiles() error {
	return errors.Join(c.dataRoots.Close(), os.RemoveAll(c.tempDir))
}

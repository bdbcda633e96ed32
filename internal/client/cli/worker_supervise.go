package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/debug"
	"sync"

	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/storage/bucket/clients"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
	"github.com/millrace/millrace/worker/server"
)

// `millrace worker` consists of two processes, so that a batch that crashes or exhausts memory doesn't remove the
// worker from the cluster:
//
//   - The supervisor (superviseWorker) reads the settings, and holds the worker's name, certificate and ports. It
//     starts the child, and replaces it if it crashes or exceeds its memory limit.
//   - The child (workerChildMain) runs the batches. Whenever it learns something that a replacement would need, such as
//     renewed keys, it sends updated workerChildSettings back to the supervisor.
//
// The first signal drains the worker, which lets its running batches finish. The second stops it immediately.

// workerChildSettings holds all settings of the child process of `millrace worker`. The child reads no flags and no
// config file, so a child that is restarted after a crash gets the same settings.
type workerChildSettings struct {
	Worker    server.Config
	Command   string
	Level     slog.Level
	LogFormat string
	JSON      bool
}

// memoryHeadroomBytes returns the number of bytes by which a worker's process may exceed --max-memory. The reserve
// covers Go's uncollected garbage, and the allocations that DuckDB doesn't count against its limit.
func memoryHeadroomBytes(maxMemory int64) int64 { return max(maxMemory/3, 768<<20) }

// superviseWorker runs the supervisor of `millrace worker`, until the worker has drained or was stopped.
func (a *app) superviseWorker(ctx context.Context, c *server.Config) error {
	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	ctx, tunnel, err := a.openSSHTunnel(ctx, c)
	if err != nil {
		return failureError(err)
	}
	logger, flush := a.newQueuedLogger()
	defer flush()

	// Without any of these settings, the worker looks for a cluster on this machine. Fail if the user's own has
	// crashed.
	if namesCluster := len(c.Join) > 0 || c.Token != "" || c.TLS.IsSet() || c.Tunneled; !namesCluster {
		if _, _, err := findOwnCluster(""); err != nil {
			return err
		}
	}
	if err := a.finalizeWorkerConfig(c); err != nil {
		return err
	}
	c.Logger = logger
	// Leave an invalid number of slots as it is, so that it is reported below.
	if slots, limit := embedded.FitSlotsToProcessLimit(c.Slots, 1); limit != "" && c.Slots <= embedded.MaxSlots {
		logger.Warn("the worker uses fewer slots because of "+limit+": raise that limit, or lower --slots", "slots", slots, "wanted", c.Slots)
		c.Slots = slots
	}
	c.Token, err = readToken(c.Token)
	if err != nil {
		return err
	}

	a.drainsOnSignal.Store(true)
	reserved, err := server.ReserveResources(ctx, *c)
	if err != nil {
		return startupError(ctx, err)
	}
	defer reserved.Release()
	c = &reserved.Config
	files := tunnel.inheritedFiles
	if !c.Tunneled {
		if files, err = c.GossipPorts.DuplicateFiles(); err != nil {
			return failureError(err)
		}
	}
	if !c.Unconfined && (len(c.AllowCommands) > 0 || c.Owner != "" || len(c.PythonFunctions) > 0) {
		c.Programs.CgroupPath, _ = sandbox.PrepareOwnCgroup() // ignore the error, because the child prints a warning about it
	}

	reserve := memoryHeadroomBytes(c.MemoryBytes)
	status, err := supervisor.Run(supervisor.Config{
		ChildSettings:          workerChildSettings{*c, a.commandPath, a.minLogLevel, a.logFormat, a.wantsJSON},
		InheritedFiles:         files,
		MaxMemoryBytes:         c.MemoryBytes + reserve,
		MemoryLimitDescription: fmt.Sprintf("its --max-memory of %d MiB plus a reserve of %d MiB", c.MemoryBytes>>20, reserve>>20),
		RestartTimeout:         c.IdleExit,
		DrainRequested:         ctx.Done(),
		StopRequested:          a.forceStopCtx.Done(),
		KillRequested:          tunnel.killRequested,
		Logger:                 logger.With("worker", c.Name),
	})
	if err != nil {
		// Remove leftover temporary files now, because no further child will start and do so.
		temp.RemoveOrphanedFolders(c.TempDir)
	}
	switch {
	case err != nil || a.forceStopCtx.Err() != nil:
		return a.abnormalStopError(a.forceStopCtx, err)
	case status != exitSuccess:
		return &exitError{status, nil} // the child has printed the error
	}
	return nil
}

// workerChildMain runs the child of `millrace worker`, and returns its exit status.
func (a *app) workerChildMain(ctx context.Context) int {
	// Keep handling SIGHUP until the process exits. Otherwise a late SIGHUP would kill the child, and the
	// supervisor would take that for a crash.
	ctx, _ = cancelOnHangup(ctx)
	var s workerChildSettings
	child, err := supervisor.AttachChild(&s)
	if err != nil {
		return a.reportError(failureError(err))
	}

	a.commandPath = s.Command
	a.minLogLevel = s.Level
	a.logFormat = s.LogFormat
	a.wantsJSON = s.JSON
	a.drainsOnSignal.Store(true)
	if a.logFormat == "json" {
		a.logsFinalError = !s.Worker.Tunneled
		a.routeLibraryLogs()
	}

	if err = a.startTraceExporter(); err == nil {
		err = a.runWorkerChild(ctx, child, s)
	}
	a.flushTraces()
	// Tell the supervisor that this exit is orderly. The call is not deferred, because a panic must count as a
	// crash.
	child.AnnounceExit()
	return a.reportError(joinErrorLines(err))
}

// runWorkerChild runs the worker in the child process. The worker drains or stops when the supervisor tells it to, and
// also on a signal. A terminal or a service manager may signal the supervisor, the child, or both.
func (a *app) runWorkerChild(ctx context.Context, child *supervisor.Child, childSettings workerChildSettings) (err error) {
	log := telemetry.NewLogQueue(a.stderr, a.logHandler)
	defer log.Close()
	config := childSettings.Worker
	config.Logger = log.Logger()
	config.Functions = a.functions
	config.OpenStore = storeurl.Open
	config.Supervisor = child
	clients.SetLogger(config.Logger)

	// Make the path absolute, because a worker of `run --ssh` changes its working directory.
	config.TempDir, err = filepath.Abs(config.TempDir)
	if err != nil {
		return failureError(err)
	}
	clients.ConfigureDownloadCache(config.TempDir, config.TempBytes)
	if config.Tunneled {
		err = useInheritedTunnel(&config, child.InheritedFiles[0])
	} else {
		config.GossipPorts, err = gossip.SocketsFromFiles(child.InheritedFiles)
	}
	if err != nil {
		return failureError(err)
	}

	var saving sync.Mutex
	saveForNextChild := func(change func()) {
		saving.Lock()
		defer saving.Unlock()
		change()
		_ = child.ReportStartupComplete(childSettings) // can't fail: these settings were encoded before
	}
	config.OnHomeChanged = func(home server.HomeCluster) { saveForNextChild(func() { childSettings.Worker.Home = home }) }
	// Save renewed keys for the next child. It may be unable to get new keys, because the token may have expired
	// by then.
	config.OnKeysRenewed = func(keys identity.CredentialFiles) { saveForNextChild(func() { childSettings.Worker.Keys = keys }) }

	limitWorkerMemory(config.MemoryBytes)
	if config.Tunneled && config.Labels[sshRunWorkerLabel] != "" {
		return a.runSSHHostWorker(ctx, config, childSettings)
	}

	telemetryServer, err := export.Listen(config.Watch, config.Logger)
	if err != nil {
		return startupError(ctx, err)
	}
	defer telemetryServer.Close()
	metrics := newWorkerMetrics()
	config.AfterAttempt = metrics.recordAttempt
	// Loading Python functions may take minutes, so don't finish it if the worker is told to leave.
	starting, abortStart := context.WithCancel(ctx)
	defer abortStart()
	go func() {
		select {
		case <-child.DrainRequested:
			abortStart()
		case <-starting.Done():
		}
	}()
	w, err := server.New(starting, config)
	if errors.Is(err, context.Canceled) && ctx.Err() == nil {
		return nil
	} else if err != nil {
		return startupError(ctx, err)
	}

	// Save the actual addresses. If port 0 selected a free port, the next child then uses the same port.
	childSettings.Worker.Watch = telemetry.ListenAddresses{Metrics: telemetryServer.MetricsAddr(), Profiles: telemetryServer.ProfilesAddr()}
	if err := child.ReportStartupComplete(childSettings); err != nil {
		return failureError(err)
	}
	if isFirstChild := child.PreviousCrash == nil; isFirstChild {
		err := a.printStartupInfo([]startupInfoField{
			{"name", w.Name()}, {"gossip", w.GossipAddr()}, {"metrics", childSettings.Worker.Watch.Metrics}, {"pprof", childSettings.Worker.Watch.Profiles},
		})
		if err != nil {
			return failureError(err)
		}
	}

	running, stop := context.WithCancelCause(a.forceStopCtx)
	defer stop(nil)
	go func() {
		if err := telemetryServer.Run(running, w.CertReloader(), metrics.collectors(config, w)...); err != nil && running.Err() == nil {
			config.Logger.Error("metrics or profiles are no longer served", "error", err)
		}
	}()

	// Wait for a request to drain, and then for a request to stop.
	go func() {
		select {
		case <-ctx.Done():
		case <-child.DrainRequested:
		case <-running.Done():
			return
		}
		w.Drain(0)
		select {
		case <-child.StopRequested:
			// Any signal will do as the cause, because the supervisor sets the exit status from the signal that it
			// received.
			stop(signalError{os.Interrupt})
		case <-running.Done():
		}
	}()

	if err = w.Run(running); err != nil || running.Err() != nil {
		return a.abnormalStopError(running, err)
	}
	return nil
}

// workerGCPercent is the garbage collection target (GOGC) of `millrace worker`. It is higher than in
// `millrace run`, because a dedicated worker can afford more memory in exchange for fewer
// collections.
const workerGCPercent = 400

// limitWorkerMemory configures DuckDB, read-ahead and Go's garbage collector for a worker with this --max-memory.
func limitWorkerMemory(memoryBytes int64) {
	duckdb.SetProcessMemoryLimit(memoryBytes)
	source.SetMemoryBudget(memoryBytes)
	if os.Getenv("GOMEMLIMIT") != "" {
		return
	}
	// This is a soft limit for Go's memory. It doesn't include the memory that DuckDB allocates.
	debug.SetMemoryLimit(max(memoryBytes/2, minGoMemoryBytes))
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(workerGCPercent)
	}
}

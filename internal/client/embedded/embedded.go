// Package embedded runs a coordinator and a worker in this process. They use the same gRPC protocol as
// in a cluster, over an in-memory connection. The package decides how the two are connected, where their
// files are, and how much memory they get.
package embedded

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/client/origin"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/session"
)

const (
	// connBufferBytes is the buffer size of the in-memory connection, in each direction.
	connBufferBytes = 256 << 10
	// flowControlWindowBytes is gRPC's flow-control window.
	flowControlWindowBytes = 4 << 20
)

// The temporary store keeps the outputs of batches in memory up to a limit, and writes further outputs to a folder. The
// limit is the worker's memory divided by storeMemoryDivisor, but at most maxStoreMemoryBytes bytes. The limit is low
// because Go's heap grows to three times its live data before a garbage collection.
const (
	storeMemoryDivisor  = 8
	maxStoreMemoryBytes = 16 << 20
)

// MaxSlots limits Config.Slots.
const MaxSlots = session.MaxSlots

// Config configures a Cluster.
type Config struct {
	// Slots is how many batches run at once. With 0, the cluster has no worker.
	Slots int
	// Cores is the number of slots that queries and planning may use, or 0 for all slots. The remaining slots are
	// for programs and functions, which may spend most of their time waiting.
	Cores int
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// TempDir holds temporary files, and outputs that don't fit in memory. The folder must exist, and the
	// caller removes it.
	TempDir string
	// Store holds the job's objects. If Store is nil, the objects are kept in memory and spill to TempDir.
	Store store.Store
	// BookmarkStore is the store that holds the bookmarks. If it is nil, Store is used.
	BookmarkStore store.Store
	// HasDurableLog keeps the coordinator's log in Store, so that another process can continue the job.
	HasDurableLog bool
	// PreloadedJob is a stored job that the coordinator starts with, or nil. See coordinator.Config.PreloadedJob.
	PreloadedJob *coordinator.StoredJob
	// JobID is the ID of the cluster's only job, and must end in "-1". It may be empty. If it is set, the caller
	// must make sure that no other cluster writes to Store.
	JobID string
	// JobOutlivesCluster means that the job may continue after this cluster stops, so its uncommitted output is left in
	// place.
	JobOutlivesCluster bool
	// SocketPath is the path of a Unix socket through which the user's other processes can reach the coordinator. It
	// must be in a private folder. It may be empty.
	SocketPath string
	// IsResumable splits a query into several batches even if one batch would be faster. An interrupted run
	// can then keep its finished batches.
	IsResumable bool
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// MaxRetainedResultBytes is the size up to which a result stays in Store after it was read, so that a retry can use
	// it. See coordinator.Config.MaxRetainedResultBytes.
	MaxRetainedResultBytes int64
	// AcceptsEditedFiles lets the worker read input files that have changed since the job was planned.
	AcceptsEditedFiles bool
	// OwnStoreFolders are the folders of this process's store, which an incremental job leaves out of its input.
	OwnStoreFolders []string
	// SSHHostCount is the number of remote machines that the job is planned for. If SSHOrigin is set, the cluster
	// starts workers on these machines. The worker in this process then only plans and commits the job.
	SSHHostCount int
	SSHOrigin    *origin.Config
	// WorkerLabels are the worker's labels. They should include every label that the job requires.
	WorkerLabels map[string]string
	// Console is the standard input and output of streaming jobs. It may be nil.
	Console *agent.Console
	// OnProgramOutput receives the standard error of the job's programs while they run. OnProgramOutput may
	// be nil.
	OnProgramOutput func(*pb.LogEntry)
	// OnUncleanExit receives a warning if an idle process had to be killed, or exited with an error. If it is nil, the
	// warning is logged.
	OnUncleanExit func(error)
	// Interrupted is closed to end the wait for the exit handlers of idle processes. It may be nil.
	Interrupted <-chan struct{}
	// Functions are the Go functions in this binary that a job's stages can call.
	Functions *function.Registry
	// PrewarmSQL opens DuckDB at startup instead of at the first query. Set it if the job has a query.
	PrewarmSQL bool
	// NoEligibleWorkerTimeout is how long a job that the worker can't run waits before it fails. 0 means the
	// coordinator's default.
	NoEligibleWorkerTimeout time.Duration
	// AdjustWorkerConfig changes the configuration of the worker. Only tests and package millracetest set it.
	AdjustWorkerConfig func(*agent.Config)
	// Environment selects the default variables of programs and Python functions.
	Environment agent.EnvironmentMode
	// Version is the version of the binary.
	Version string
	// Logger receives the logs of the coordinator and the worker.
	Logger *slog.Logger
}

// Cluster is a running coordinator with its one worker.
type Cluster struct {
	// Client is connected to the coordinator.
	Client *api.Client

	coordinator   *coordinator.Coordinator
	store         store.Store
	sshHostServer *origin.Server // nil without Config.SSHOrigin
	sshHostLogs   *joblog.Writer // nil without Config.SSHOrigin

	listener         *bufconn.Listener
	server           *grpc.Server
	lifetimeCtx      context.Context
	cancel           context.CancelCauseFunc
	becameLeader     chan struct{} // closed once the coordinator is the leader and accepts jobs
	componentResults chan error    // receives the result of each goroutine: coordinator, server and worker
	componentCount   int           // the number of goroutines that send their result to componentResults
}

// errClosed is the cause of the cluster's cancelled context after a call to Close.
var errClosed = errors.New("the embedded cluster is closed")

// Context returns a context that ends when the cluster stops. Its cause says why: Close or Cancel was
// called, or the coordinator or the worker has failed.
func (c *Cluster) Context() context.Context { return c.lifetimeCtx }

// WaitUntilReady waits until the coordinator accepts jobs. If Config.HasDurableLog is set, the coordinator must first
// take over the job log that an earlier process left in the store.
func (c *Cluster) WaitUntilReady(ctx context.Context) error {
	select {
	case <-c.becameLeader:
		return nil
	case <-c.lifetimeCtx.Done():
		return context.Cause(c.lifetimeCtx)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Cancel tells the coordinator and the worker to stop. It cancels the context that Context returns. The
// caller must still call Close.
func (c *Cluster) Cancel(cause error) { c.cancel(cause) }

// Start starts the coordinator and the worker. They run until Close.
func Start(config Config) (*Cluster, error) {
	c := &Cluster{listener: bufconn.Listen(connBufferBytes), becameLeader: make(chan struct{}), componentResults: make(chan error, 4)}
	c.lifetimeCtx, c.cancel = context.WithCancelCause(context.Background())

	coordinatorConfig := coordinator.Config{
		Logger:                  config.Logger,
		InProcessWorker:         true,
		Cores:                   config.Cores,
		MaxRetainedResultBytes:  config.MaxRetainedResultBytes,
		PreloadedJob:            config.PreloadedJob,
		JobIDPrefix:             strings.TrimSuffix(config.JobID, "1"), // the coordinator appends the number of its first job
		JobRetention:            JobRetention,
		NoEligibleWorkerTimeout: config.NoEligibleWorkerTimeout,
		// Use the job's ID as the address. A coordinator that continues the job then has the same address as the
		// previous leader, and so can take over without waiting.
		Address: cmp.Or(config.JobID, "run-"+rand.Text()),
	}
	if config.SSHOrigin != nil {
		coordinatorConfig.PlanningWorkerName = workerName
		coordinatorConfig.LeaseDuration = sshHostLeaseDuration
		// Protect the leases with a random key. Otherwise a remote host could forge the outcome of the job's
		// commit.
		keys := [][]byte{[]byte(rand.Text())}
		coordinatorConfig.LeaseSigningKeys = func() [][]byte { return keys }
	}
	if config.HasDurableLog {
		c.enableDurableLog(&coordinatorConfig)
	} else {
		close(c.becameLeader)
	}

	if config.Store == nil {
		if err := addScratchStore(&config); err != nil {
			return nil, err
		}
	}
	if config.BookmarkStore != nil {
		config.Store = store.Mount(config.Store, bookmark.RootPrefix, config.BookmarkStore)
	}
	coordinatorConfig.Store = config.Store

	coord, err := coordinator.New(coordinatorConfig)
	if err != nil {
		return nil, err
	}
	c.coordinator = coord
	c.store = config.Store

	c.server = grpc.NewServer(append(coord.ServerOptions(), coord.CredentialsOption(nil))...)
	coord.Register(c.server)
	c.startComponent("coordinator", func() error { return coord.Run(c.lifetimeCtx) })
	c.startComponent("server", func() error { return c.server.Serve(c.listener) })
	c.serveOnUnixSocket(config.SocketPath)

	if err := c.connectClientAndWorker(config); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	if err := c.startSSHHosts(config); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// serveOnUnixSocket additionally serves the coordinator on a Unix socket. If that fails, for example because the path
// is too long, other processes can see the job only in the store.
func (c *Cluster) serveOnUnixSocket(socket string) {
	if socket == "" {
		return
	}
	if listener, err := net.Listen("unix", socket); err == nil {
		c.startComponent("socket", func() error { return c.server.Serve(listener) })
	}
}

// StoredJob returns the job that remains after the cluster was closed, or nil if there is none. Some of the job's
// objects may be in Config.TempDir.
func (c *Cluster) StoredJob() *coordinator.StoredJob { return c.coordinator.AwaitStopAndGetJob() }

// keepsUncommittedFiles reports whether the worker must leave the job's uncommitted output files in place when it
// stops.
func (c *Cluster) keepsUncommittedFiles() bool {
	// If the cluster didn't stop through Close, the job's state is unknown, so keep the files.
	if !errors.Is(context.Cause(c.lifetimeCtx), errClosed) {
		return true
	}
	stored := c.StoredJob()
	return stored != nil && stored.KeepsUncommittedFiles()
}

// JobRetention is how long the coordinator keeps an ended job. In practice, the job stays until its store is removed.
const JobRetention = 10 * 365 * 24 * time.Hour

// workerName names the worker in this process.
const workerName = "embedded"

// sshHostLeaseDuration is how long a remote host may be silent before its leases expire. It can be long, because the
// ssh connection reports a lost host anyway.
const sshHostLeaseDuration = 30 * time.Second

// startSSHHosts starts the hosts of config.SSHOrigin, if there are any.
func (c *Cluster) startSSHHosts(config Config) (err error) {
	if config.SSHOrigin == nil {
		return nil
	}
	if slices.ContainsFunc(config.SSHOrigin.Hosts, func(h ssh.Host) bool { return h.Name == workerName }) {
		return rpc.Errorf(api.Invalid, "a host can't be called %s, like the worker on this machine: write USER@%[1]s", workerName)
	}

	config.SSHOrigin.Setup.ReadsEdited = config.AcceptsEditedFiles
	c.sshHostLogs = joblog.New(workerName, c.store, config.Logger)
	hosts := *config.SSHOrigin
	hosts.OnProgramOutput = func(entry *pb.LogEntry) {
		// The job's number is always 1, because this cluster runs only one job.
		c.sshHostLogs.AppendForOtherWorker(1, entry)
		if config.OnProgramOutput != nil {
			config.OnProgramOutput(entry)
		}
	}

	c.sshHostServer, err = origin.Start(hosts, c.coordinator, c.store)
	return err
}

// addScratchStore sets config.Store to a temporary store, which keeps objects in memory and spills to a
// folder when the memory is full.
func addScratchStore(config *Config) error {
	folder, err := store.OpenFolderWithoutSync(filepath.Join(config.TempDir, "store"))
	if err != nil {
		return err
	}
	config.Store = store.NewMemoryWithSpill(min(config.MemoryBytes/storeMemoryDivisor, maxStoreMemoryBytes), folder)
	return nil
}

// enableDurableLog configures the coordinator to keep its job log in the store. The cluster stops if another
// process takes that log over, or if the log is damaged.
func (c *Cluster) enableDurableLog(config *coordinator.Config) {
	config.HasDurableLog = true
	config.OnLeadershipChange = func(term uint64, _ gossip.LogName) {
		if term == 0 { // this coordinator is no longer the leader
			c.cancel(ErrJobTakenOver)
		} else {
			close(c.becameLeader)
		}
	}
	config.OnLogDamaged = func(err error) {
		c.cancel(fmt.Errorf("the job's log in the store is damaged: %w; use another --store", err))
	}
}

// ErrJobTakenOver means that another process has taken over Config.Store. The cluster then stops, and
// cancels its Context with this error as the cause.
var ErrJobTakenOver = errors.New("another process started the same job and has taken it over")

// connectClientAndWorker creates the worker and the client. Each has its own connection to the coordinator, so that
// reading a large result never delays the worker's messages.
func (c *Cluster) connectClientAndWorker(config Config) error {
	forClient, err := c.dial()
	if err != nil {
		return err
	}
	c.Client = api.NewClient(forClient)
	if config.Slots == 0 {
		return nil
	}

	workerConfig := agent.Config{
		Name: workerName, Version: config.Version, Labels: config.WorkerLabels, Logger: config.Logger,
		Dial: func(string) (agent.Conn, error) { return c.dial() },

		Slots: config.Slots, Cores: config.Cores, GPUs: config.GPUs, MemoryBytes: config.MemoryBytes,
		SSHHostCount: config.SSHHostCount,

		Store: config.Store, TempDir: config.TempDir, OwnStoreFolders: config.OwnStoreFolders,
		IsResumable: config.IsResumable, AcceptsEditedFiles: config.AcceptsEditedFiles,

		IsSingleUser:  !config.HasDurableLog || config.JobOutlivesCluster,
		AllowCommands: command.Allowlist{command.AnyProgram},
		Functions:     config.Functions, PrewarmSQL: config.PrewarmSQL, Environment: config.Environment,
		Console: config.Console, OnProgramOutput: config.OnProgramOutput,

		// Avoid the worker's default, which would treat Close as an interruption.
		Interrupted: cmp.Or(config.Interrupted, make(<-chan struct{})), OnUncleanExit: config.OnUncleanExit,
	}
	if config.JobOutlivesCluster {
		workerConfig.KeepsUncommittedFiles = c.keepsUncommittedFiles
	}
	if config.AdjustWorkerConfig != nil {
		config.AdjustWorkerConfig(&workerConfig)
	}

	worker, err := agent.New(context.Background(), workerConfig)
	if err != nil {
		return err
	}
	c.startComponent("worker", func() error { return worker.Run(c.lifetimeCtx) })
	return nil
}

func (c *Cluster) dial() (*grpc.ClientConn, error) { return Dial(c.listener.DialContext) }

// Dial returns a gRPC connection to an embedded coordinator. It calls the given function whenever it needs a
// network connection.
func Dial(open func(context.Context) (net.Conn, error)) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///embedded",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return open(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableServiceConfig(),
		grpc.WithStaticStreamWindowSize(flowControlWindowBytes), grpc.WithStaticConnWindowSize(flowControlWindowBytes),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
	)
}

// startComponent runs one component of the cluster in a goroutine. The components are the coordinator, the gRPC server
// and the worker. When any of them ends, the whole cluster stops.
func (c *Cluster) startComponent(name string, run func() error) {
	c.componentCount++
	go func() {
		err := run()
		c.cancel(fmt.Errorf("the embedded %s has ended: %w", name, err))
		c.componentResults <- err
	}()
}

// AwaitRemoteProcessExits waits until the hosts have ended the processes of a job that has ended. Close would kill
// these processes, whereas it waits for those on this machine.
func (c *Cluster) AwaitRemoteProcessExits(ctx context.Context) {
	if c.sshHostServer != nil {
		c.sshHostServer.AwaitProcessExits(ctx)
	}
}

// Close stops the cluster, and waits for its goroutines. It returns their errors, except those that the
// shutdown itself causes.
func (c *Cluster) Close() error {
	// Stop the hosts first, because the local worker may remove the staging folder that they write to.
	if c.sshHostServer != nil {
		c.sshHostServer.Close()
		c.sshHostLogs.Close()
	}

	c.cancel(errClosed)
	if c.Client != nil {
		c.Client.Close() // ignore the error, which only says that open calls were interrupted
	}
	c.server.Stop()

	var errs []error
	for range c.componentCount {
		errs = append(errs, dropShutdownErrors(<-c.componentResults))
	}
	return errors.Join(errs...)
}

// dropShutdownErrors removes the errors that Close itself causes from err, and returns the rest. It also
// looks inside joined errors.
func dropShutdownErrors(err error) error {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		var left []error
		for _, e := range joined.Unwrap() {
			left = append(left, dropShutdownErrors(e))
		}
		return errors.Join(left...)
	}
	if isShutdownError(err) {
		return nil
	}
	return err
}

func isShutdownError(err error) bool {
	return errors.Is(err, errClosed) || errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped)
}

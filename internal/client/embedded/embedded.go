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
	// pipeBytes is the buffer size of the in-memory connection, in each direction.
	pipeBytes = 256 << 10
	// windowBytes is gRPC's flow-control window.
	windowBytes = 4 << 20
)

// The temporary store keeps the outputs of batches in memory up to a limit, and writes further outputs to a
// folder. The limit is the worker's memory divided by storeShare, but at most maxStoreMemory bytes. The limit is
// low because Go's heap grows to three times its live data before a garbage collection.
const (
	storeShare     = 8
	maxStoreMemory = 16 << 20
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
	// Folder holds temporary files, and outputs that don't fit in memory. The folder must exist, and the
	// caller removes it.
	Folder string
	// Store holds the job's objects. If Store is nil, the objects are kept in memory and spill to Folder.
	Store store.Store
	// Bookmarks is the store that holds the bookmarks. If it is nil, Store is used.
	Bookmarks store.Store
	// Logged keeps the coordinator's log in Store, so that another process can continue the job.
	Logged bool
	// Shows is a stored job that the coordinator starts with, or nil. See coordinator.Config.Shows.
	Shows *coordinator.StoredJob
	// JobID is the ID of the cluster's only job, and must end in "-1". It may be empty. If it is set, the caller
	// must make sure that no other cluster writes to Store.
	JobID string
	// Outlives means that the job may continue after this cluster stops, so its uncommitted output is left in
	// place.
	Outlives bool
	// Socket is the path of a Unix socket through which the user's other processes can reach the coordinator. It
	// must be in a private folder. It may be empty.
	Socket string
	// Resumable splits a query into several batches even if one batch would be faster. An interrupted run
	// can then keep its finished batches.
	Resumable bool
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// RetainBytes is the size up to which a result stays in Store after it was read, so that a retry can use it.
	// See coordinator.Config.RetainBytes.
	RetainBytes int64
	// ReadsEdited lets the worker read input files that have changed since the job was planned. OwnFolders are the
	// folders of this process's store, which an incremental job leaves out of its input.
	ReadsEdited bool
	OwnFolders  []string
	// Hosts is the number of remote machines that the job is planned for. If Origin is set, the cluster starts
	// workers on these machines. The worker in this process then only plans and commits the job.
	Hosts  int
	Origin *origin.Config
	// Labels are the worker's labels. They should include every label that the job requires.
	Labels map[string]string
	// Console is the standard input and output of streaming jobs. It may be nil.
	Console *agent.Console
	// ProgramOutput receives the standard error of the job's programs while they run. ProgramOutput may
	// be nil.
	ProgramOutput func(*pb.LogEntry)
	// UncleanExit receives a warning if an idle process had to be killed, or exited with an error. If it is nil, the
	// warning is logged.
	UncleanExit func(error)
	// Interrupted is closed to end the wait for the exit handlers of idle processes. It may be nil.
	Interrupted <-chan struct{}
	// Functions are the Go functions in this binary that a job's stages can call.
	Functions *function.Registry
	// WarmSQL opens DuckDB at startup instead of at the first query. Set it if the job has a query.
	WarmSQL bool
	// WaitForWorker is how long a job that the worker can't run waits before it fails. 0 means the coordinator's default.
	WaitForWorker time.Duration
	// Adjust changes the configuration of the worker. Only tests and package millracetest set it.
	Adjust func(*agent.Config)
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

	coordinator *coordinator.Coordinator
	store       store.Store
	hosts       *origin.Server // nil without Config.Origin
	hostLogs    *joblog.Writer // nil without Config.Origin

	listener *bufconn.Listener
	server   *grpc.Server
	alive    context.Context
	cancel   context.CancelCauseFunc
	leads    chan struct{} // closed once the coordinator is the leader and accepts jobs
	ended    chan error    // receives the result of each goroutine: coordinator, server and worker
	parts    int           // the number of goroutines that send their result to c.ended
}

// errClosed is the cause of the cluster's cancelled context after a call to Close.
var errClosed = errors.New("the embedded cluster is closed")

// Alive returns a context that ends when the cluster stops. Its cause says why: Close or Cancel was
// called, or the coordinator or the worker has failed.
func (c *Cluster) Alive() context.Context { return c.alive }

// Wait waits until the coordinator accepts jobs. If Config.Logged is set, the coordinator must first take
// over the job log that an earlier process left in the store.
func (c *Cluster) Wait(ctx context.Context) error {
	select {
	case <-c.leads:
		return nil
	case <-c.alive.Done():
		return context.Cause(c.alive)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Cancel tells the coordinator and the worker to stop. It cancels the context that Alive returns. The
// caller must still call Close.
func (c *Cluster) Cancel(cause error) { c.cancel(cause) }

// Start starts the coordinator and the worker. They run until Close.
func Start(config Config) (*Cluster, error) {
	c := &Cluster{listener: bufconn.Listen(pipeBytes), leads: make(chan struct{}), ended: make(chan error, 4)}
	c.alive, c.cancel = context.WithCancelCause(context.Background())
	coordinatorConfig := coordinator.Config{
		Logger: config.Logger, InProcessWorker: true, Cores: config.Cores, MaxRetainedResultBytes: config.RetainBytes,
		PreloadedJob: config.Shows,
		JobIDPrefix:  strings.TrimSuffix(config.JobID, "1"), JobRetention: KeepFor, NoEligibleWorkerTimeout: config.WaitForWorker,
		// Use the job's ID as the address. A coordinator that continues the job then has the same address as the
		// previous leader, and so can take over without waiting.
		Address: cmp.Or(config.JobID, "run-"+rand.Text()),
	}
	if config.Origin != nil {
		coordinatorConfig.PlanningWorkerName = workerName
		coordinatorConfig.LeaseDuration = hostLease
		// Protect the leases with a random key. Otherwise a remote host could forge the outcome of the job's
		// commit.
		keys := [][]byte{[]byte(rand.Text())}
		coordinatorConfig.LeaseSigningKeys = func() [][]byte { return keys }
	}
	if config.Logged {
		c.persist(&coordinatorConfig)
	} else {
		close(c.leads)
	}
	if config.Store == nil {
		if err := addScratchStore(&config); err != nil {
			return nil, err
		}
	}
	if config.Bookmarks != nil {
		config.Store = store.Mount(config.Store, bookmark.Root, config.Bookmarks)
	}
	coordinatorConfig.Store = config.Store
	coord, err := coordinator.New(coordinatorConfig)
	if err != nil {
		return nil, err
	}
	c.coordinator = coord
	c.store = config.Store
	c.server = grpc.NewServer(coord.ServerOptions()...)
	coord.Register(c.server)
	c.start("coordinator", func() error { return coord.Run(c.alive) })
	c.start("server", func() error { return c.server.Serve(c.listener) })
	c.listen(config.Socket)
	if err := c.join(config); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	if err := c.startHosts(config); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// listen additionally serves the coordinator on a Unix socket. If that fails, for example because the path is too
// long, other processes can see the job only in the store.
func (c *Cluster) listen(socket string) {
	if socket == "" {
		return
	}
	if at, err := net.Listen("unix", socket); err == nil {
		c.start("socket", func() error { return c.server.Serve(at) })
	}
}

// Stored returns the job that remains after the cluster was closed, or nil if there is none. Some of the job's
// objects may be in Config.OutputDir.
func (c *Cluster) Stored() *coordinator.StoredJob { return c.coordinator.AwaitStopAndGetJob() }

// keepsFiles reports whether the worker must leave the job's uncommitted output files in place when it stops.
func (c *Cluster) keepsFiles() bool {
	// If the cluster didn't stop through Close, the job's state is unknown, so keep the files.
	if !errors.Is(context.Cause(c.alive), errClosed) {
		return true
	}
	stored := c.Stored()
	return stored != nil && stored.KeepsUncommittedFiles()
}

// KeepFor is how long the coordinator keeps an ended job. In practice, the job stays until its store is removed.
const KeepFor = 10 * 365 * 24 * time.Hour

// workerName names the worker in this process.
const workerName = "embedded"

// hostLease is how long a remote host may be silent before its leases expire. It can be long, because the ssh
// connection reports a lost host anyway.
const hostLease = 30 * time.Second

// startHosts starts the hosts of config.Origin, if there are any.
func (c *Cluster) startHosts(config Config) (err error) {
	if config.Origin == nil {
		return nil
	}
	if slices.ContainsFunc(config.Origin.Hosts, func(h ssh.Host) bool { return h.Name == workerName }) {
		return rpc.Errorf(api.Invalid, "a host can't be called %s, like the worker on this machine: write USER@%[1]s", workerName)
	}
	config.Origin.Setup.ReadsEdited = config.ReadsEdited
	c.hostLogs = joblog.New(workerName, c.store, config.Logger)
	hosts := *config.Origin
	hosts.Output = func(entry *pb.LogEntry) {
		// The job's number is always 1, because this cluster runs only one job.
		c.hostLogs.AppendForOtherWorker(1, entry)
		if config.ProgramOutput != nil {
			config.ProgramOutput(entry)
		}
	}
	c.hosts, err = origin.Start(hosts, c.coordinator, c.store)
	return err
}

// addScratchStore sets config.Store to a temporary store, which keeps objects in memory and spills to a
// folder when the memory is full.
func addScratchStore(config *Config) error {
	folder, err := store.OpenScratch(filepath.Join(config.Folder, "store"))
	if err != nil {
		return err
	}
	config.Store = store.NewSpill(min(config.MemoryBytes/storeShare, maxStoreMemory), folder)
	return nil
}

// persist configures the coordinator to keep its job log in the store. The cluster stops if another
// process takes that log over, or if the log is damaged.
func (c *Cluster) persist(config *coordinator.Config) {
	config.HasDurableLog = true
	config.OnLeadershipChange = func(term uint64, _ gossip.LogName) {
		if term == 0 {
			c.cancel(ErrTakenOver)
		} else {
			close(c.leads)
		}
	}
	config.OnLogDamaged = func(err error) {
		c.cancel(fmt.Errorf("the job's log in the store is damaged: %w; use another --store", err))
	}
}

// ErrTakenOver means that another process has taken over Config.StoreURL. The cluster then stops, and
// cancels its Alive context with this error as the cause.
var ErrTakenOver = errors.New("another process started the same job and has taken it over")

// join creates the worker and the client. Each has its own connection to the coordinator, so that
// reading a large result never delays the worker's messages.
func (c *Cluster) join(config Config) error {
	forClient, err := c.dial()
	if err != nil {
		return err
	}
	c.Client = api.NewClient(forClient)
	if config.Slots == 0 {
		return nil
	}
	workerConfig := agent.Config{
		IsSingleUser: !config.Logged || config.Outlives, IsResumable: config.Resumable, AllowCommands: command.Allowed{command.Any},
		Name: workerName, SSHHostCount: config.Hosts, Slots: config.Slots, GPUs: config.GPUs, Cores: config.Cores,
		MemoryBytes: config.MemoryBytes, TempDir: config.Folder, Labels: config.Labels,
		PrewarmSQL: config.WarmSQL, Version: config.Version, Functions: config.Functions, Store: config.Store,
		Console: config.Console, OnProgramOutput: config.ProgramOutput,
		AcceptsEditedFiles: config.ReadsEdited, OwnStoreFolders: config.OwnFolders, Environment: config.Environment,
		Dial: func(string) (agent.Conn, error) { return c.dial() }, Logger: config.Logger,
		// Avoid the worker's default, which would treat Close as an interruption.
		Interrupted: cmp.Or(config.Interrupted, make(<-chan struct{})), OnUncleanExit: config.UncleanExit,
	}
	if config.Outlives {
		workerConfig.KeepsUncommittedFiles = c.keepsFiles
	}
	if config.Adjust != nil {
		config.Adjust(&workerConfig)
	}
	worker, err := agent.New(workerConfig)
	if err != nil {
		return err
	}
	c.start("worker", func() error { return worker.Run(c.alive) })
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
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
	)
}

// start runs one part of the cluster in a goroutine. The parts are the coordinator, the gRPC server
// and the worker. When any part ends, the whole cluster stops.
func (c *Cluster) start(name string, part func() error) {
	c.parts++
	go func() {
		err := part()
		c.cancel(fmt.Errorf("the embedded %s has ended: %w", name, err))
		c.ended <- err
	}()
}

// AwaitHosts waits until the hosts have ended the processes of a job that has ended. Close would kill these
// processes, whereas it waits for those on this machine.
func (c *Cluster) AwaitHosts(ctx context.Context) {
	if c.hosts != nil {
		c.hosts.AwaitExits(ctx)
	}
}

// Close stops the cluster, and waits for its goroutines. It returns their errors, except those that the
// shutdown itself causes.
func (c *Cluster) Close() error {
	// Stop the hosts first, because the local worker may remove the staging folder that they write to.
	if c.hosts != nil {
		c.hosts.Close()
		c.hostLogs.Close()
	}
	c.cancel(errClosed)
	if c.Client != nil {
		c.Client.Close() // ignore the error, which only says that open calls were interrupted
	}
	c.server.Stop()
	var faults []error
	for range c.parts {
		faults = append(faults, withoutShutdown(<-c.ended))
	}
	return errors.Join(faults...)
}

// withoutShutdown removes the errors that Close itself causes from err, and returns the rest. It also
// looks inside joined errors.
func withoutShutdown(err error) error {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		var left []error
		for _, e := range joined.Unwrap() {
			left = append(left, withoutShutdown(e))
		}
		return errors.Join(left...)
	}
	if isShutdown(err) {
		return nil
	}
	return err
}

func isShutdown(err error) bool {
	return errors.Is(err, errClosed) || errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped)
}

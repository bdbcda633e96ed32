package coordinator

import (
	"context"
	"maps"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/overflow"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// errStopped is the error for calls when the coordinator stops.
var errStopped = rpc.Errorf(api.Unavailable, "the coordinator is stopping; try again when it is back")

// Coordinator serves jobs to clients and leases to workers.
type Coordinator struct {
	config      Config
	health      *health.Server
	watchdog    watchdog
	routing     atomic.Pointer[routing]
	owner       *owner // used only by Run's goroutine
	inbox       chan inboxItem
	ended       chan struct{} // closed when the owner has stopped
	work        gate
	admit       *admission.Gate
	results     *admission.Budget // memory for results and relayed records in transit
	queuedCalls *admission.Budget // calls that wait for the owner
	reserved    atomic.Int64      // bytes of submissions that are not yet in the log

	started     time.Time
	startedWall model.Time // the coordinator's start time on the wall clock

	lists     *filelist.Reader
	overflows *overflow.Reader
	probe     atomic.Value  // the name of the store probe; see storeProbe
	probes    chan struct{} // a semaphore for probes of workers' addresses
	dial      dialer
}

// New returns a coordinator, or all errors in its config.
func New(config Config) (*Coordinator, error) {
	config = config.withDefaults()
	if err := config.check(); err != nil {
		return nil, err
	}
	c := &Coordinator{
		config:      config,
		health:      health.NewServer(),
		watchdog:    watchdog{pulse: make(chan struct{}, 1)},
		inbox:       make(chan inboxItem, inboxItems),
		ended:       make(chan struct{}),
		probes:      make(chan struct{}, maxProbes),
		lists:       filelist.NewReader(config.Store),
		overflows:   overflow.NewReader(config.Store),
		dial:        (&net.Dialer{}).DialContext,
		admit:       admission.New(config.Logger, config.MaxMemory/memoryShares),
		results:     admission.NewBudget(config.MaxMemory/memoryShares, admission.OutOfMemoryMessage),
		queuedCalls: admission.NewBudget(maxQueuedCalls, "too many calls wait for the coordinator"),
	}
	c.started = time.Now()
	c.startedWall = config.wallTime(c.started)
	c.owner = newOwner(c)
	c.routing.Store(&routing{replaced: make(chan struct{})})
	c.setHealth(leadership, false)
	return c, nil
}

// Limits returns MaxMemory and MaxSessions, with their defaults applied.
func (c *Coordinator) Limits() (memory int64, workers int) {
	return c.config.MaxMemory, c.config.MaxSessions
}

// Run serves until the context ends, and returns when all its goroutines have ended. Open streams get UNAVAILABLE.
// Run must be called only once. gRPC calls that arrive before Run starts wait for it, and calls that arrive after
// it ends fail.
func (c *Coordinator) Run(ctx context.Context) error {
	watching, stopWatching := context.WithCancel(ctx)
	c.createProbe(watching)
	// Watch for hangs only if a standby could take over, which requires a log and a real cluster.
	if c.config.Lasting && !c.config.InProcessWorker {
		c.work.run(func() { c.watchOwner(watching) })
	}
	err := c.owner.run(ctx)
	stopWatching()
	close(c.ended)
	c.health.Shutdown()
	c.route(nil, errStopped)
	c.work.close()
	return err
}

// Register adds all services to a server that was created with ServerOptions. Services that are added to the
// returned registrar get the same admission control.
func (c *Coordinator) Register(server *grpc.Server) grpc.ServiceRegistrar {
	services := c.admit.NewRegistrar(server)
	pb.RegisterJobServiceServer(services, &jobService{c: c})
	workpb.RegisterPlanServiceServer(services, &jobService{c: c})
	pb.RegisterFleetServiceServer(services, &fleetService{c: c})
	pb.RegisterInspectServiceServer(services, &inspectService{c: c})
	workpb.RegisterWorkerServiceServer(services, c.WorkerService())
	workpb.RegisterRelayServiceServer(services, &relayService{c: c})
	remote.Register(services, c.config.Store, c.permitObject, c.checkReader, c.awaitLog)
	healthpb.RegisterHealthServer(services, c.health)
	reflection.Register(publicServices{services})
	return services
}

// publicServices hides the services for workers from gRPC reflection.
type publicServices struct{ reflection.GRPCServer }

func (p publicServices) GetServiceInfo() map[string]grpc.ServiceInfo {
	services := p.GRPCServer.GetServiceInfo()
	maps.DeleteFunc(services, func(name string, _ grpc.ServiceInfo) bool { return strings.HasPrefix(name, "millrace.work.") })
	return services
}

// WorkerService returns the service for workers' sessions, without admission control.
func (c *Coordinator) WorkerService() workpb.WorkerServiceServer { return &workerService{c: c} }

// Limits of a connection.
const (
	// keepaliveAfter is how long a peer may be silent before it is pinged.
	keepaliveAfter = 30 * time.Second
	// keepaliveAnswer is how long a peer may take to answer a keepalive ping.
	keepaliveAnswer = 10 * time.Second
	// keepaliveMin is the shortest time between a peer's pings.
	keepaliveMin = 5 * time.Second
	// streamWindow is how many bytes may wait unread in one stream.
	streamWindow = 256 << 10
	// connWindow is how many bytes may wait unread in all streams of a connection together.
	connWindow = 16 << 20
	// maxSentBytes limits the size of a message to a peer. The limit is high because a large lease can't be moved
	// into the store while the store is failing, and is then sent in the message itself.
	maxSentBytes = 1 << 30
	// maxHeaders is how long the headers of a call may be, in bytes.
	maxHeaders = 16 << 10
	// streamWorkers is how many goroutines gRPC reuses for calls, to avoid growing a new stack for each call. When
	// all of these goroutines are busy, for example with long-lived sessions, gRPC starts a new goroutine for each
	// call.
	streamWorkers = 16
)

// ServerOptions returns the options that this coordinator's gRPC server needs: admission control,
// message sizes, windows and keepalive.
func (c *Coordinator) ServerOptions() []grpc.ServerOption {
	return append(c.admit.ServerOptions(),
		grpc.NumStreamWorkers(streamWorkers),
		grpc.MaxHeaderListSize(maxHeaders),
		grpc.MaxSendMsgSize(maxSentBytes),
		grpc.InitialWindowSize(streamWindow),
		grpc.InitialConnWindowSize(connWindow),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepaliveAfter, Timeout: keepaliveAnswer}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveMin, PermitWithoutStream: true}),
	)
}

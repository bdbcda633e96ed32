package coordinator

import (
	"context"
	"maps"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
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
	config       Config
	healthServer *health.Server
	checkIns     *checkInService
	watchdog     watchdog

	callRouting atomic.Pointer[callRouting]
	loop        *eventLoop // used only by Run's goroutine
	inbox       chan inboxItem
	loopStopped chan struct{} // closed when the event loop has stopped
	goroutines  goroutineGroup

	admissionGate      *admission.Gate
	dataTransferMemory *admission.Budget // memory for results and relayed records in transit
	queuedCallBudget   *admission.Budget // client calls that wait for the event loop
	reservedStoreBytes atomic.Int64      // bytes of submissions that are not yet in the log

	startedAt         time.Time
	startedAtWallTime model.Time // the coordinator's start time on the wall clock

	fileListReader       *filelist.Reader
	overflowReader       *overflow.Reader
	storeProbeObjectName atomic.Value  // the name of the store probe; see currentStoreProbeObject
	portProbeSemaphore   chan struct{} // a semaphore for probes of workers' addresses
	dialWorker           dialFunc
}

// New returns a coordinator, or all errors in its config.
func New(config Config) (*Coordinator, error) {
	config = config.withDefaults()
	if err := config.validate(); err != nil {
		return nil, err
	}

	c := &Coordinator{
		config:             config,
		healthServer:       health.NewServer(),
		watchdog:           watchdog{wakeEventLoop: make(chan struct{}, 1)},
		inbox:              make(chan inboxItem, inboxCapacity),
		loopStopped:        make(chan struct{}),
		portProbeSemaphore: make(chan struct{}, maxConcurrentPortProbes),
		fileListReader:     filelist.NewReader(config.Store),
		overflowReader:     overflow.NewReader(config.Store),
		dialWorker:         (&net.Dialer{}).DialContext,
		admissionGate:      admission.New(config.Logger, config.MaxMemoryBytes/memoryBudgetCount),
		dataTransferMemory: admission.NewBudget(config.MaxMemoryBytes/memoryBudgetCount, admission.OutOfMemoryMessage),
		queuedCallBudget:   admission.NewBudget(maxQueuedCalls, "too many calls wait for the coordinator"),
	}
	c.checkIns = &checkInService{HealthServer: c.healthServer, latestByStandby: map[string]time.Time{}}
	c.startedAt = time.Now()
	c.startedAtWallTime = config.wallTime(c.startedAt)
	c.loop = newEventLoop(c)

	// Calls wait, and health checks for the leader fail, until Run has found out who leads.
	c.callRouting.Store(&callRouting{routingChanged: make(chan struct{})})
	c.setHealth(leaderHealthService, false)
	return c, nil
}

// MemoryAndSessionLimits returns MaxMemoryBytes and MaxSessions, with their defaults applied.
func (c *Coordinator) MemoryAndSessionLimits() (memory int64, workers int) {
	return c.config.MaxMemoryBytes, c.config.MaxSessions
}

// Run serves until the context ends, and returns when all its goroutines have ended. Open streams get UNAVAILABLE.
// Run must be called only once. gRPC calls that arrive before Run starts wait for it, and calls that arrive after
// it ends fail.
func (c *Coordinator) Run(ctx context.Context) error {
	backgroundCtx, stopBackground := context.WithCancel(ctx)
	c.createStoreProbeObject(backgroundCtx)
	// Watch for hangs only if a standby could take over, which requires a log and a real cluster.
	if c.config.HasDurableLog && !c.config.InProcessWorker {
		c.goroutines.tryGo(func() { c.runWatchdog(backgroundCtx) })
	}

	err := c.loop.run(ctx)

	stopBackground()
	close(c.loopStopped)
	c.healthServer.Shutdown()
	c.routeCalls(nil, errStopped)
	c.goroutines.closeAndWait()
	return err
}

// Register adds all services to a server that was created with ServerOptions. Services that are added to the
// returned registrar get the same admission control.
func (c *Coordinator) Register(server *grpc.Server) grpc.ServiceRegistrar {
	services := c.admissionGate.NewRegistrar(server)
	pb.RegisterJobServiceServer(services, &jobService{c: c})
	workpb.RegisterPlanServiceServer(services, &jobService{c: c})
	pb.RegisterFleetServiceServer(services, &fleetService{c: c})
	pb.RegisterInspectServiceServer(services, &inspectService{c: c})
	workpb.RegisterWorkerServiceServer(services, c.WorkerService())
	workpb.RegisterFunctionServiceServer(services, &functionService{c: c})
	workpb.RegisterRelayServiceServer(services, &relayService{c: c})
	workpb.RegisterStreamServiceServer(services, &streamService{c: c})
	remote.RegisterServer(services, c.config.Store, c.authorizeStoreAccess, c.authorizeShuffleRead, c.awaitLogWrite)
	healthpb.RegisterHealthServer(services, c.checkIns)
	reflection.Register(publicServiceFilter{services})
	return services
}

// publicServiceFilter hides the services for workers from gRPC reflection.
type publicServiceFilter struct{ reflection.GRPCServer }

func (p publicServiceFilter) GetServiceInfo() map[string]grpc.ServiceInfo {
	services := p.GRPCServer.GetServiceInfo()
	maps.DeleteFunc(services, func(name string, _ grpc.ServiceInfo) bool { return strings.HasPrefix(name, "millrace.work.") })
	return services
}

// WorkerService returns the service for workers' sessions, without admission control.
func (c *Coordinator) WorkerService() workpb.WorkerServiceServer { return &workerService{c: c} }

// Limits of a connection.
const (
	// keepaliveInterval is how long a peer may be silent before it is pinged.
	keepaliveInterval = 30 * time.Second
	// keepaliveTimeout is how long a peer may take to answer a keepalive ping.
	keepaliveTimeout = 10 * time.Second
	// minPeerPingInterval is the shortest time between a peer's pings.
	minPeerPingInterval = 5 * time.Second
	// streamWindowBytes is how many bytes may wait unread in one stream.
	streamWindowBytes = 256 << 10
	// connWindowBytes is how many bytes may wait unread in all streams of a connection together.
	connWindowBytes = 16 << 20
	// maxSendMessageBytes limits the size of a message to a peer. The limit is high because a large lease can't be
	// moved into the store while the store is failing, and is then sent in the message itself.
	maxSendMessageBytes = 1 << 30
	// maxHeaderBytes is how long the headers of a call may be, in bytes.
	maxHeaderBytes = 16 << 10
	// grpcStreamWorkers is how many goroutines gRPC reuses for calls, to avoid growing a new stack for each call. When
	// all of these goroutines are busy, for example with long-lived sessions or waiting submissions, gRPC starts a new
	// goroutine for each call.
	grpcStreamWorkers = 128
)

// CredentialsOption returns the option that gives this coordinator's gRPC server its credentials, which are nil
// if it authenticates nobody. A server without this option works too, but admits fewer waiting calls at once.
func (c *Coordinator) CredentialsOption(creds credentials.TransportCredentials) grpc.ServerOption {
	return grpc.Creds(c.admissionGate.MeterCredentials(creds))
}

// ServerOptions returns the options that this coordinator's gRPC server needs: admission control,
// message sizes, windows and keepalive.
func (c *Coordinator) ServerOptions() []grpc.ServerOption {
	return append(c.admissionGate.ServerOptions(),
		grpc.NumStreamWorkers(grpcStreamWorkers),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.MaxSendMsgSize(maxSendMessageBytes),
		grpc.InitialWindowSize(streamWindowBytes),
		grpc.InitialConnWindowSize(connWindowBytes),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepaliveInterval, Timeout: keepaliveTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPeerPingInterval, PermitWithoutStream: true}),
	)
}

// Package coordinator is the shell around the ledger: it carries events in
// from gRPC calls and the clock, and orders out to workers, clients and the store.
// What is decided here is how they travel: queues, message sizes, what waits for
// the log, and what happens to a peer that is too slow. What is done with a job is
// decided in [github.com/millrace/millrace/coordinator/ledger], and never here.
//
// One goroutine owns the ledger and all that belongs to it (owner); calls knock
// by sending it a function. A handler decodes, asks and encodes.
package coordinator

import (
	"context"
	"net"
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
	"github.com/millrace/millrace/coordinator/flight"
	"github.com/millrace/millrace/coordinator/raw"
	"github.com/millrace/millrace/store/remote"
)

// errStopped is what a call gets that the coordinator outlives no more.
var errStopped = api.Errorf(api.Unavailable, "the coordinator is stopping; try again when it is back")

// Coordinator serves jobs to clients and leases to workers.
type Coordinator struct {
	config      Config
	health      *health.Server
	routing     atomic.Pointer[routing]
	owner       *owner // of its own goroutine, that of Run
	inbox       chan inboxItem
	ended       chan struct{} // closed when the owner has
	work        gate
	admit       *admission.Gate
	results     *admission.Budget // for what is on its way to those who read
	queuedCalls *admission.Budget // calls that wait for the owner
	claimed     atomic.Int64      // bytes of the submissions that are on their way into the log

	probe  string        // an object that workers look for in the store
	probes chan struct{} // holds one for each worker that is being probed
	dial   dialer
}

// New makes a coordinator, or tells everything that is wrong with its config.
func New(config Config) (*Coordinator, error) {
	config = config.withDefaults()
	if err := config.check(); err != nil {
		return nil, err
	}
	c := &Coordinator{
		config:      config,
		health:      health.NewServer(),
		inbox:       make(chan inboxItem, config.Inbox),
		ended:       make(chan struct{}),
		probes:      make(chan struct{}, maxProbes),
		dial:        (&net.Dialer{}).DialContext,
		admit:       admission.New(config.Logger, config.MaxMemory/memoryShares, config.MaxMessage),
		results:     admission.NewBudget(config.MaxMemory/memoryShares, admission.NoMemory),
		queuedCalls: admission.NewBudget(maxQueuedCalls, "too many calls wait for the coordinator"),
	}
	c.owner = newOwner(c)
	c.routing.Store(&routing{replaced: make(chan struct{})})
	c.health.SetServingStatus(leadership, healthpb.HealthCheckResponse_NOT_SERVING)
	return c, nil
}

// Limits returns MaxMemory and MaxSessions, with their defaults applied.
func (c *Coordinator) Limits() (memory int64, workers int) {
	return c.config.MaxMemory, c.config.MaxSessions
}

// Run serves until the context ends, and returns when everything that it
// started has ended: streams that are open get UNAVAILABLE. It is called once.
// Calls that arrive before it wait; calls that arrive after it fail.
func (c *Coordinator) Run(ctx context.Context) error {
	c.createProbe(ctx)
	err := c.owner.run(ctx)
	close(c.ended)
	c.health.Shutdown()
	c.route(nil, errStopped)
	c.work.close()
	return err
}

// Register adds the services to a server that was made with ServerOptions: jobs, their
// results by Arrow Flight, the fleet, workers and their outputs, health and reflection. It
// returns what takes others, which are served behind the same door.
func (c *Coordinator) Register(server *grpc.Server) grpc.ServiceRegistrar {
	services := c.admit.Guard(server)
	pb.RegisterJobServiceServer(services, &jobService{c: c})
	pb.RegisterFleetServiceServer(services, &fleetService{c: c})
	pb.RegisterWorkerServiceServer(services, &workerService{c: c})
	services.RegisterService(&flight.Desc, &flightService{c: c})
	remote.Register(services, c.config.Store, c.permitObject)
	healthpb.RegisterHealthServer(services, c.health)
	reflection.Register(services)
	return services
}

// What a connection is held to.
const (
	// keepaliveAfter a silence of the peer the connection is probed.
	keepaliveAfter = 30 * time.Second
	// keepaliveAnswer is how long the probe's answer may take.
	keepaliveAnswer = 10 * time.Second
	// keepaliveMin is how often a peer may probe.
	keepaliveMin = 5 * time.Second
	// streamWindow is how many bytes may wait unread in one stream.
	streamWindow = 256 << 10
	// connWindow is the same for all streams of a connection.
	connWindow = 16 << 20
	// maxHeaders is how long the headers of a call may be, in bytes.
	maxHeaders = 16 << 10
)

// ServerOptions are the options that a server for this coordinator must be
// made with: who is let in, message sizes, keepalive, windows, and that records pass as
// bytes.
func (c *Coordinator) ServerOptions() []grpc.ServerOption {
	return append(c.admit.Options(),
		grpc.ForceServerCodecV2(raw.Codec()),
		grpc.MaxHeaderListSize(maxHeaders),
		grpc.MaxRecvMsgSize(c.config.MaxMessage),
		grpc.MaxSendMsgSize(maxMessage), // a lease may name as many files as a plan, and more of each
		grpc.InitialWindowSize(streamWindow),
		grpc.InitialConnWindowSize(connWindow),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepaliveAfter, Timeout: keepaliveAnswer}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveMin, PermitWithoutStream: true}),
	)
}

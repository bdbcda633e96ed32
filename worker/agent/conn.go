package agent

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// Each session has its own connection, which carries one gRPC stream. The session machine decides when to open a
// connection, which then uses two goroutines: runSessionConn dials the coordinator and reads its responses, while
// writeRequests sends what the agent has queued. When either fails, handleConnectionBroken reports that to the machine,
// which schedules the next connection.
//
// These goroutines can outlive their session, so their handlers first check that their connection is still
// Agent.sessionConn.

// sessionConn is one session's stream, over its own connection. Messages that queue up during a write are
// merged and sent together, so a heartbeat waits for one write at most.
type sessionConn struct {
	sessionNumber session.Number
	cancel        context.CancelFunc
	wakeWriter    chan struct{}

	// The agent's mutex guards these.
	needsFlush bool // addToUnsentRequest was called since the last flush
	// grpcClient is set while the stream is open, and only if a ConnActivityTracker has made the connection.
	grpcClient *activityTrackingClient
	// remoteAddress is the address of the stream's other end, and expectedLogName is AttachPolicy.ExpectedLogName for
	// that address. Both are empty until the stream is open.
	remoteAddress       string
	expectedLogName     []byte
	isCoordinatorRemote bool // the other end is on another machine

	mu                 sync.Mutex // guards the fields below, which the writer shares
	unsentRequest      *workpb.SessionRequest
	unsentOutcomeBytes int64 // the size of the outcomes in unsentRequest
}

// maxResponseBytes limits a message from the coordinator, in bytes. It is high because a large lease is sent
// inline if the coordinator can't write it to the store.
const maxResponseBytes = 1 << 30

// openSessionConn opens a stream for a session, and closes the previous one.
func (a *Agent) openSessionConn(number session.Number) {
	a.closeSessionConn()
	a.forgetJobContexts()
	a.warnIfDetachedForLong()

	ctx, cancel := context.WithCancel(a.ctx)
	c := &sessionConn{
		sessionNumber: number,
		cancel:        cancel,
		wakeWriter:    make(chan struct{}, 1),
		unsentRequest: &workpb.SessionRequest{},
	}
	a.sessionConn = c

	leader := cmp.Or(a.lastDisconnect.err, &api.Error{}).Leader // set if the last session ended with a redirect
	a.goroutines.Go(func() {
		err := a.runSessionConn(ctx, c, leader)
		cancel()
		a.runLocked(func() { a.handleConnectionBroken(c, err) })
	})
}

func (a *Agent) closeSessionConn() {
	if a.sessionConn != nil {
		a.sessionConn.cancel()
	}
}

// runSessionConn opens the stream and reads it until it ends.
func (a *Agent) runSessionConn(ctx context.Context, c *sessionConn, leader string) error {
	conn, err := a.config.Dial(leader)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx = metadata.AppendToOutgoingContext(ctx, protocol.WorkerNameHeader, a.config.Name)
	stream, err := workpb.NewWorkerServiceClient(conn).Session(ctx, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	if err != nil {
		if client, ok := conn.(*activityTrackingClient); ok && client.hasHandshakeTimedOut() {
			return handshakeTimeoutError{err}
		}
		return err
	}

	a.runLocked(func() {
		c.grpcClient, _ = conn.(*activityTrackingClient)
		if p, ok := peer.FromContext(stream.Context()); ok {
			c.remoteAddress = p.Addr.String()
			c.isCoordinatorRemote = isPeerOnOtherMachine(p)
		}
		c.expectedLogName = a.config.AttachPolicy.ExpectedLogName(c.remoteAddress)
		a.stepSession(session.ConnectionOpened{Session: c.sessionNumber})
	})

	writerDone := make(chan error, 1)
	go func() { writerDone <- c.writeRequests(ctx, stream) }()
	err = a.readResponses(ctx, c, stream)
	c.cancel()
	writeErr := <-writerDone
	if errors.Is(err, io.EOF) {
		// Prefer the writer's error, because EOF only says that the stream has ended.
		err = writeErr
	}
	return err
}

// readResponses passes on the coordinator's messages until the connection ends.
func (a *Agent) readResponses(ctx context.Context, c *sessionConn, stream workpb.WorkerService_SessionClient) error {
	var attached *workpb.Attached
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		attached = cmp.Or(response.GetAttached(), attached)

		// Hide the store's folder from jobs now, before the first lease runs.
		a.config.DataRoots.DenyStoreAccess(response.GetAttached().GetStoreAddress())
		probe := cmp.Or(response.GetStoreProbe(), response.GetAttached().GetStoreProbe())
		if err := a.checkPrivateStoreUnreadable(ctx, attached, probe); err != nil {
			return err
		}

		current := attached
		a.runLocked(func() {
			a.handleResponse(c, response)
			if c == a.sessionConn && response.GetStoreProbe() != "" {
				a.startDirectStoreAccessLoop(current, probe)
			}
		})
	}
}

// handleResponse handles a message from the coordinator.
func (a *Agent) handleResponse(c *sessionConn, response *workpb.SessionResponse) {
	if c != a.sessionConn {
		return
	}

	a.logCoordinatorWarning(response.GetWarning())
	for _, job := range response.GetJobContexts() {
		a.addJobContext(job)
	}
	if attached := response.GetAttached(); attached != nil {
		a.handleAttached(attached)
	}
	if bans := response.GetBans(); bans != nil {
		a.processPool.SetBannedUsers(bans.GetNames())
	}

	// Handle the stopped jobs before the grants, because a grant may belong to the retry of such a job.
	for _, job := range response.GetStoppedJobs() {
		a.queueJobCleanup(job)
	}
	a.stepSession(session.ResponseReceived{Session: c.sessionNumber, Response: a.responseFromProto(response)})

	a.handleRatePermits(response)
	a.handleLocalOutputOrders(response)
	for _, ended := range response.GetEndedStages() {
		a.goroutines.Go(func() { a.runner.EndStage(ended.GetJob(), ended.GetStage()) })
	}
	for _, job := range response.GetEndedJobs() {
		a.endJob(job)
	}
	a.startReadyCleanups()
}

// handleAttached handles the coordinator's acceptance of an attach.
func (a *Agent) handleAttached(attached *workpb.Attached) {
	a.lastDisconnect = disconnectInfo{}
	a.lastCoordinatorLogName = attached.GetLogName()
	a.config.AttachPolicy.RecordAttach(a.sessionConn.remoteAddress, a.lastCoordinatorLogName, attached.GetTerm())
	a.logger.Info("attached",
		"session", uint64(a.sessionMachine.SessionNumber()), "term", attached.GetTerm(),
		"lease", attached.GetLeaseDuration().AsDuration(), "heartbeat", attached.GetHeartbeatInterval().AsDuration(),
		"kept", len(attached.GetLeasesToKeep()), "dropped", len(attached.GetLeasesToDrop()),
		"coordinator", a.sessionConn.remoteAddress, "coordinator_version", attached.GetVersion())
	a.connectStore(a.sessionConn.remoteAddress, a.sessionConn.isCoordinatorRemote, attached)
}

// isPeerOnOtherMachine reports whether a connection leaves this machine.
func isPeerOnOtherMachine(p *peer.Peer) bool {
	to, _ := p.Addr.(*net.TCPAddr)
	from, _ := p.LocalAddr.(*net.TCPAddr)
	if to == nil || from == nil {
		return p.Addr.Network() == "ssh"
	}
	return !to.IP.IsLoopback() && !to.IP.Equal(from.IP)
}

package agent

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// A link is the gRPC stream that carries one session. The session machine decides when to open one, and the link then
// uses two goroutines: runLink dials the coordinator and reads its responses, while writeRequests sends what the agent
// has queued. When either fails, handleLinkBroken reports that to the machine, which schedules the next link.
//
// A link's goroutines can outlive their session, so their handlers first check that the link is still Agent.link.

// sessionLink is one session's stream, over its own connection. Messages that queue up during a write are
// merged and sent together, so a heartbeat waits for one write at most.
type sessionLink struct {
	sessionNumber session.Number
	cancel        context.CancelFunc
	wakeWriter    chan struct{}

	// The agent's mutex guards these.
	needsFlush bool // addToUnsentRequest was called since the last flush
	// client is set while the stream is open, and only if an ActivityTracker has made the connection.
	client *trackedClient
	// remoteAddress is the address of the stream's other end, and requiredLog is AttachPolicy.RequiredLog for that
	// address. Both are empty until the stream is open.
	remoteAddress string
	requiredLog   []byte
	isOffMachine  bool // the other end is on another machine

	mu                 sync.Mutex // guards the fields below, which the writer shares
	unsentRequest      *workpb.SessionRequest
	unsentOutcomeBytes int64 // the size of the outcomes in unsentRequest
}

// maxResponseBytes limits a message from the coordinator, in bytes. It is high because a large lease is sent
// inline if the coordinator can't write it to the store.
const maxResponseBytes = 1 << 30

// openLink opens a stream for a session, and closes the previous one.
func (a *Agent) openLink(number session.Number) {
	a.closeLink()
	a.forgetJobContexts()

	ctx, cancel := context.WithCancel(a.ctx)
	l := &sessionLink{
		sessionNumber: number,
		cancel:        cancel,
		wakeWriter:    make(chan struct{}, 1),
		unsentRequest: &workpb.SessionRequest{},
	}
	a.link = l

	leader := cmp.Or(a.lastDisconnect.err, &api.Error{}).Leader // set if the last session ended with a redirect
	a.goroutines.Go(func() {
		err := a.runLink(ctx, l, leader)
		cancel()
		a.runLocked(func() { a.handleLinkBroken(l, err) })
	})
}

func (a *Agent) closeLink() {
	if a.link != nil {
		a.link.cancel()
	}
}

// runLink opens the stream and reads it until it ends.
func (a *Agent) runLink(ctx context.Context, l *sessionLink, leader string) error {
	conn, err := a.config.Dial(leader)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := workpb.NewWorkerServiceClient(conn).Session(ctx, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	if err != nil {
		return err
	}

	a.runLocked(func() {
		l.client, _ = conn.(*trackedClient)
		if p, ok := peer.FromContext(stream.Context()); ok {
			l.remoteAddress = p.Addr.String()
			l.isOffMachine = isPeerOnOtherMachine(p)
		}
		l.requiredLog = a.config.AttachPolicy.RequiredLog(l.remoteAddress)
		a.stepSession(session.LinkOpened{Session: l.sessionNumber})
	})

	writerDone := make(chan error, 1)
	go func() { writerDone <- l.writeRequests(ctx, stream) }()
	err = a.readResponses(ctx, l, stream)
	l.cancel()
	writeErr := <-writerDone
	if errors.Is(err, io.EOF) {
		// Prefer the writer's error, because EOF only says that the stream has ended.
		err = writeErr
	}
	return err
}

// readResponses passes on the coordinator's messages until the link ends.
func (a *Agent) readResponses(ctx context.Context, l *sessionLink, stream workpb.WorkerService_SessionClient) error {
	var attached *workpb.Attached
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		attached = cmp.Or(response.GetAttached(), attached)

		// Hide the store's folder from jobs now, before the first lease runs.
		a.config.DataRoots.HideStore(response.GetAttached().GetStoreAddress())
		probe := cmp.Or(response.GetStoreProbe(), response.GetAttached().GetStoreProbe())
		if err := a.enforceStorePrivacy(ctx, attached, probe); err != nil {
			return err
		}

		current := attached
		a.runLocked(func() {
			a.handleResponse(l, response)
			if l == a.link && response.GetStoreProbe() != "" {
				a.startStoreSearch(current, probe)
			}
		})
	}
}

// writeRequests sends the queued messages until the link ends.
func (l *sessionLink) writeRequests(ctx context.Context, stream workpb.WorkerService_SessionClient) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.wakeWriter:
		}

		// Yield first, so that other goroutines can add to the message.
		runtime.Gosched()
		for {
			next := l.takeNextRequest()
			if next == nil {
				break
			}
			if err := sendInChunks(stream, next); err != nil {
				l.cancel()
				return err
			}
		}
	}
}

// maxRequestChunkBytes is the maximum size of a message to the coordinator. Leases are renewed only when a message
// arrives, so each message must cross a slow link within a few seconds.
const maxRequestChunkBytes = 32 << 10

// sendInChunks sends a request, in chunks if it is too large for one message.
func sendInChunks(stream workpb.WorkerService_SessionClient, request *workpb.SessionRequest) error {
	// The cached sizes are valid, because each outcome was measured when its attempt ended.
	size := proto.MarshalOptions{UseCachedSize: true}.Size(request)
	if size <= maxRequestChunkBytes {
		return stream.Send(request)
	}

	rest, err := proto.Marshal(request)
	if err != nil {
		return err
	}
	for len(rest) > 0 {
		n := min(len(rest), maxRequestChunkBytes)
		if err := stream.Send(&workpb.SessionRequest{Chunk: rest[:n], IsLastChunk: n == len(rest)}); err != nil {
			return err
		}
		rest = rest[n:]
	}
	return nil
}

// maxOutcomeBytesPerRequest is the approximate size limit for the outcomes in one request. It limits how long a
// heartbeat waits behind outcomes.
const maxOutcomeBytesPerRequest = 512 << 10

// takeNextRequest removes and returns the next message; nil if nothing is queued.
func (l *sessionLink) takeNextRequest() *workpb.SessionRequest {
	l.mu.Lock()
	defer l.mu.Unlock()

	next := l.unsentRequest
	if isEmptyRequest(next) {
		return nil
	}
	l.unsentRequest = &workpb.SessionRequest{}
	if l.unsentOutcomeBytes <= maxOutcomeBytesPerRequest {
		l.unsentOutcomeBytes = 0
		return next
	}

	// Send only the first outcomes, and leave the others for the next request.
	count, bytes := 0, 0
	for count < len(next.Outcomes) && bytes < maxOutcomeBytesPerRequest {
		bytes += proto.Size(next.Outcomes[count])
		count++
	}
	l.unsentRequest.Outcomes = next.Outcomes[count:]
	next.Outcomes = next.Outcomes[:count]
	l.unsentOutcomeBytes -= int64(bytes)
	return next
}

func isEmptyRequest(r *workpb.SessionRequest) bool {
	listItems := len(r.Outcomes) + len(r.PermitRequests) + len(r.MigratedJobs) + len(r.LogFlushedJobs)
	return listItems == 0 && r.Attach == nil && r.Credit == nil && r.Heartbeat == nil && !r.IsDraining
}

// addToUnsentRequest calls add to extend the unsent request, which the next flush sends. The caller holds the agent's
// mutex.
func (l *sessionLink) addToUnsentRequest(add func(*workpb.SessionRequest)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	add(l.unsentRequest)
	l.needsFlush = true
}

// flush wakes the writer if something was queued. The receiver may be nil.
func (l *sessionLink) flush() {
	if l == nil || !l.needsFlush {
		return
	}
	l.needsFlush = false
	select {
	case l.wakeWriter <- struct{}{}:
	default:
	}
}

// handleResponse handles a message from the coordinator.
func (a *Agent) handleResponse(l *sessionLink, response *workpb.SessionResponse) {
	if l != a.link {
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
	a.stepSession(session.ResponseReceived{Session: l.sessionNumber, Response: a.responseFromProto(response)})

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
	a.attachedLogName = attached.GetLogName()
	a.config.AttachPolicy.RecordAttach(a.link.remoteAddress, a.attachedLogName)
	a.log.Info("attached",
		"session", uint64(a.sessionMachine.SessionNumber()), "term", attached.GetTerm(),
		"lease", attached.GetLeaseDuration().AsDuration(), "heartbeat", attached.GetHeartbeatInterval().AsDuration(),
		"kept", len(attached.GetLeasesToKeep()), "dropped", len(attached.GetLeasesToDrop()),
		"coordinator", a.link.remoteAddress, "coordinator_version", attached.GetVersion())
	a.connectStore(a.link.remoteAddress, a.link.isOffMachine, attached)
}

// disconnectInfo records why the last session ended. It is reset when the worker attaches again.
type disconnectInfo struct {
	err                *api.Error
	loggedMessages     []string // the messages that were logged since logWindowStartedAt
	logWindowStartedAt time.Time
}

// logRepeatInterval is the minimum time between two log lines about the same problem.
const logRepeatInterval = 30 * time.Second

// maxDisconnectLogLines is the maximum number of log lines about lost sessions within logRepeatInterval. Dropping
// duplicates isn't enough, because the messages may differ only by a port number.
const maxDisconnectLogLines = 5

// handleLinkBroken handles the end of a session. It does nothing if the worker has already started a newer session.
func (a *Agent) handleLinkBroken(l *sessionLink, err error) {
	if l != a.link {
		return
	}
	if err == nil {
		err = rpc.Errorf(api.Unavailable, "the coordinator has ended the session")
	}

	a.lastDisconnect.err = api.AsError(err)
	reason := classifyLinkError(a.lastDisconnect.err)
	if leader := a.lastDisconnect.err.Leader; leader != "" {
		a.config.AttachPolicy.RecordRedirect(l.remoteAddress, leader)
	}
	a.logDisconnect(l, reason)
	a.stepSession(session.LinkBroken{Session: l.sessionNumber, Reason: reason})
}

// logDisconnect logs the error in a.lastDisconnect, unless it is a redirect or would flood the log.
func (a *Agent) logDisconnect(l *sessionLink, reason session.BreakReason) {
	last := &a.lastDisconnect
	if time.Since(last.logWindowStartedAt) >= logRepeatInterval {
		last.loggedMessages = nil
		last.logWindowStartedAt = time.Now()
	}

	message := last.err.Message
	isRepeat := slices.Contains(last.loggedMessages, message)
	isOverLimit := reason == session.BreakTransient && len(last.loggedMessages) >= maxDisconnectLogLines
	if reason == session.BreakRedirected || isRepeat || isOverLimit {
		return
	}
	last.loggedMessages = append(last.loggedMessages, message)

	log := a.log.With("session", uint64(l.sessionNumber), "error", message)
	switch reason {
	case session.BreakRefusedTemporarily:
		log.Warn("the coordinator refuses the worker; retrying for a limited time", "for", session.RefusalRetryTimeout)
	case session.BreakRefusedPermanently:
		log.Warn("the coordinator refuses the worker; exiting")
	default:
		log.Info("no session")
	}
}

// classifyLinkError classifies the error that ended a session. A name conflict is temporary, because the other worker
// may exit. An incompatible version or a wrong certificate is permanent.
func classifyLinkError(err *api.Error) session.BreakReason {
	switch {
	case err.Code == api.NotLeader && err.Leader != "":
		return session.BreakRedirected
	case err.Code == api.Invalid, err.Code == api.Forbidden:
		return session.BreakRefusedPermanently
	case err.Code == api.Conflict:
		return session.BreakRefusedTemporarily
	}
	return session.BreakTransient
}

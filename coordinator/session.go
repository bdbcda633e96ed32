package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// workerService implements the workers' sessions.
type workerService struct {
	workpb.UnimplementedWorkerServiceServer
	c *Coordinator
}

// Session serves one worker.
func (s *workerService) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	l, err := s.c.requireLeader(stream.Context())
	if err != nil {
		if api.CodeOf(err) == api.NotLeader {
			s.c.enqueueInAnyTerm(s.c.loop.recordWorkerAttachAttempt)
		}
		return err
	}
	return l.serveUntilFirstReturns(stream.Context(), l.termCtx, func(ctx context.Context) error { return l.serveSession(ctx, stream) })
}

// session is one worker's session. The last group of fields belongs to the owner.
type session struct {
	worker       model.WorkerID
	id           model.SessionID
	endWithError func(error) // ends the stream with an error
	outbox       *outbox
	attachInfo   attachInfo

	leaseSigner         leaseSigner
	unsignedWarningOnce sync.Once // ensures that only the first invalid signature is logged

	pendingMessage *workpb.SessionResponse // collects orders until the next flush
	knownJobs      sentJobDataByID
	isDraining     bool   // the worker is draining
	sentStoreProbe string // the name of the store probe that was last sent to the worker
}

// sentJobDataByID lists the jobs for which a worker holds data. It maps each job to the data that this session has sent.
type sentJobDataByID map[model.JobID]*sentJobData

// sentJobData identifies the data of a job that a worker keeps, so that later grants can omit it.
//
// The worker keeps the same record (knownJob in worker/agent), and the two never differ. Both start empty in each
// session, change only with a grant, and are dropped when the job ends. The worker sees every grant of its session in
// order, also one that it refuses. A message that can't be sent ends the session.
type sentJobData struct {
	contextDigestsByStage map[uint32]string // for each stage, the digest of its latest grant's context
	lastSharedInputs      sharedInputsKey   // the inputs of the job's latest grant
	isPartner             bool              // the worker has been told to accept copies of the job's outputs
}

// hasContext reports whether the worker keeps the context with the given digest.
func (d *sentJobData) hasContext(digest string) bool {
	return slices.Contains(slices.Collect(maps.Values(d.contextDigestsByStage)), digest)
}

// sharedInputsKey identifies the outputs that all batches of a stage read in common. It is zero for a lease that has
// its own inputs.
type sharedInputsKey struct {
	requiredFacts uint64 // distinguishes the runs of a job
	stage         uint32
}

func newSharedInputsKey(lease *workpb.Lease, sj *state.Job) sharedInputsKey {
	if lease.Kind != model.KindProcess {
		return sharedInputsKey{}
	}
	reads := model.StageReads(sj.Plan, int(lease.Range.Stage))
	if len(reads) == 0 || slices.ContainsFunc(reads, func(r *workpb.StageRead) bool { return r.Mode == workpb.ReadMode_READ_MODE_FORWARD }) {
		return sharedInputsKey{}
	}
	return sharedInputsKey{sj.RequiredFacts, lease.Range.Stage}
}

// sessionStream is the stream of a session.
type sessionStream interface {
	Recv() (*workpb.SessionRequest, error)
	Send(*workpb.SessionResponse) error
}

// serveSession serves one worker from its attach to its end.
func (l *leader) serveSession(ctx context.Context, stream sessionStream) error {
	stream = &requestReassembler{sessionStream: stream}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	a := first.GetAttach()
	// Check the log first, because the other refusals would make another cluster's worker exit.
	if err := cmp.Or(l.checkRequiredLog(a), checkAttach(a, l.c.config.Version), identity.RequireName(ctx, a.GetWorker())); err != nil {
		return err
	}
	if err := l.c.config.checkStoreAccess(a); err != nil {
		l.logger.Warn("session refused", "worker", a.GetWorker(), "reason", err)
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s := &session{
		worker:       model.WorkerID(a.GetWorker()),
		id:           model.SessionID(a.GetSession()),
		endWithError: cancel,
		leaseSigner:  l.c.signerForCaller(ctx, a.GetWorker()),
		outbox:       newOutbox(l.c.config.MaxQueuedOrders), knownJobs: make(sentJobDataByID), attachInfo: newAttachInfo(ctx, a),
	}
	l.dropUnsignedLeases(s, first)
	e := wire.BuildAttachedEvent(a)
	jobs := a.GetJobs()
	e.CertificateName = s.leaseSigner.certificateName
	if err := l.enqueue(ctx, func() { l.attachSession(s, e); l.reconcileWorkerJobs(s, jobs) }); err != nil {
		return err
	}
	defer l.enqueueUncancellable(func() { l.detachSession(s) })
	if err := l.handleRequest(ctx, s, first); err != nil {
		return err
	}
	return l.serveUntilFirstReturns(ctx, l.termCtx,
		func(ctx context.Context) error { return l.receiveRequests(ctx, s, stream) },
		func(ctx context.Context) error { return l.sendResponses(ctx, s, stream) })
}

// receiveRequests receives a worker's messages.
func (l *leader) receiveRequests(ctx context.Context, s *session, stream sessionStream) error {
	for {
		request, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if request.GetAttach() != nil {
			return rpc.Errorf(api.Invalid, "worker %s attached twice in one session; only the first message may", s.worker)
		}
		l.dropUnsignedLeases(s, request)
		if err := l.handleRequest(ctx, s, request); err != nil {
			return err
		}
	}
}

// handleRequest converts a message to events in the session's goroutine, and queues them for the
// owner.
func (l *leader) handleRequest(ctx context.Context, s *session, request *workpb.SessionRequest) error {
	events := wire.EventsFromSessionRequest(s.worker, s.id, request)
	if len(events) == 0 && len(request.GetLogFlushedJobs()) == 0 {
		return nil
	}
	return l.enqueue(ctx, func() {
		if l.sessions[s.worker] != s {
			// Ignore a replaced session. The pointers are compared, because a newer session may have the same
			// worker name and number.
			return
		}
		s.isDraining = s.isDraining || request.GetIsDraining()
		l.recordFullDisk(s.worker, request.GetOutcomes())
		for _, o := range request.GetOutcomes() {
			l.warnIfWorkerUnsuitable(s.worker, o)
		}
		for _, job := range request.GetLogFlushedJobs() {
			l.recordLogFlushed(s.worker, model.JobID(job))
		}
		for _, e := range events {
			l.applyEvent(e)
		}
	})
}

// sendResponses sends the messages in a session's outbox.
func (l *leader) sendResponses(ctx context.Context, s *session, stream sessionStream) error {
	for {
		message, err := s.outbox.Take(ctx)
		if err != nil {
			return err
		}
		// Shorten the message only for remote workers. An in-process worker runs in this process.
		if !l.c.config.InProcessWorker {
			l.offloadLargeFields(ctx, message)
		}
		if err := stream.Send(message); err != nil {
			return err
		}
	}
}

// attachSession begins a session.
func (l *leader) attachSession(s *session, e ledger.WorkerAttached) {
	if v, known := l.ledger.WorkerView(s.worker, l.now); known && v.IsRestartedAs(e.Hello) {
		l.workerCrashCount += int64(e.LastCrash.Count - v.LastCrash.Count)
		l.logger.Warn("worker crashed, and was restarted", "worker", string(s.worker), "reason", e.LastCrash.Reason, "crashes", e.LastCrash.Count)
	}
	e.RemoteAddress = s.attachInfo.remoteAddress
	l.attachingSession = s
	l.applyEvent(e)
	l.attachingSession = nil
	if l.sessions[s.worker] == s {
		l.logger.Info("worker attached", "worker", string(s.worker), "session", uint64(s.id),
			"slots", e.Slots, "leases", len(e.Leases), "version", s.attachInfo.version, "peer", s.attachInfo.remoteAddress)
		l.recordHostName(s)
	}
}

// handleAttached makes the arriving session the worker's current session, and ends the worker's previous session.
func (l *leader) handleAttached(e ledger.AcceptSession) {
	s := l.attachingSession
	if before := l.sessions[e.Worker]; before != nil {
		l.hostMachines.removeSession(before)
		before.endWithError(rpc.Errorf(api.Stale, "worker %s has begun a newer session, %d", e.Worker, e.Session))
	}
	l.sessions[e.Worker] = s
	info := l.workerInfos.getOrCreate(e.Worker)
	info.stopPortProbe()
	info.attachInfo = s.attachInfo
	s.sentStoreProbe = l.c.currentStoreProbe()
	response := &workpb.Attached{
		Version:           l.c.config.Version,
		ProtocolVersion:   protocol.Version,
		LogName:           l.logName[:],
		Term:              uint64(e.Term),
		LeaseDuration:     durationpb.New(e.LeaseDuration),
		HeartbeatInterval: durationpb.New(e.HeartbeatInterval),
		StoreAddress:      l.c.config.StoreURL, StoreProbe: s.sentStoreProbe, IsStorePrivate: l.c.config.PrivateStore,
	}
	for _, f := range e.LeasesToKeep {
		response.LeasesToKeep = append(response.LeasesToKeep, f.Proto())
	}
	for _, f := range e.LeasesToDrop {
		response.LeasesToDrop = append(response.LeasesToDrop, f.Proto())
	}
	out := l.pendingMessageFor(e.Worker, e.Session)
	out.Attached = response
	out.Bans = l.buildBansMessage()
}

// acknowledgeHeartbeat answers a heartbeat. If the store probe was created after the worker attached, the answer also names the
// probe.
func (l *leader) acknowledgeHeartbeat(e ledger.AcknowledgeHeartbeat) {
	out := l.pendingMessageFor(e.Worker, e.Session)
	if out == nil {
		return
	}
	out.AckedHeartbeat = e.Sequence
	if s, probe := l.sessions[e.Worker], l.c.currentStoreProbe(); s.sentStoreProbe != probe {
		s.sentStoreProbe = probe
		out.StoreProbe = probe
	}
}

// reconcileWorkerJobs tells a reconnected worker which of its jobs ended while it was disconnected. Unknown jobs count as ended.
func (l *leader) reconcileWorkerJobs(s *session, jobs []uint64) {
	if l.sessions[s.worker] != s {
		return // the ledger has refused the session
	}
	for _, number := range jobs {
		id := model.JobID(number)
		sj := l.ledger.State().Job(id)
		if sj == nil || sj.Phase.HasEnded() && !keepsUncommittedFiles(sj) {
			// Add a temporary entry, because release ignores unknown jobs. It removes the entry again.
			s.knownJobs[id] = &sentJobData{}
		} else {
			l.trackJobInSession(s, id)
		}
		if sj == nil || sj.Phase.HasEnded() {
			l.notifySessionOfJobEnd(s, id)
		}
	}
}

// refuseSession ends a session that the ledger has refused.
func (l *leader) refuseSession(e ledger.RefuseSession) {
	s := l.attachingSession
	if _, ok := l.refusalLogLimit.Allow(fmt.Sprint(e.Worker, " ", e.Kind), l.clockAdvancedAt); ok {
		l.logger.Warn("session refused", "worker", string(e.Worker), "session", uint64(e.Session), "reason", e.Reason, "peer", s.attachInfo.remoteAddress)
	}
	switch e.Kind {
	case workers.RefusedNameInUse:
		s.endWithError(rpc.Errorf(api.Conflict, "the name %s is taken by a worker at %s, and this one is at %s; give one of them another name, or stop one",
			e.Worker, l.workerInfos.getOrCreate(e.Worker).attachInfo.remoteAddress, s.attachInfo.remoteAddress))
	case workers.RefusedWrongCertificate:
		s.endWithError(rpc.Errorf(api.Conflict, "the name %s is taken: %s; choose another --name, or stop that worker", e.Worker, e.Reason))
	case workers.RefusedFleetFull:
		s.endWithError(rpc.Errorf(api.Full, "worker %s: %s (the coordinator's --max-workers); try again later", e.Worker, e.Reason))
	default:
		s.endWithError(rpc.Errorf(api.Stale, "session %d of worker %s is refused: %s", e.Session, e.Worker, e.Reason))
	}
}

// detachSession ends a session. If the worker was draining and has no leases, it has left permanently. Otherwise the leader
// probes the worker's address to learn whether its process is still alive.
func (l *leader) detachSession(s *session) {
	if l.sessions[s.worker] != s {
		return // the session was refused, or a newer session has replaced it
	}
	delete(l.sessions, s.worker)
	l.hostMachines.removeSession(s)
	v, _ := l.ledger.WorkerView(s.worker, l.now)
	hasLeft := s.isDraining && v.RunningLeases+v.QueuedLeases == 0
	l.logger.Info("worker detached", "worker", string(s.worker), "session", uint64(s.id), "left", hasLeft)
	l.applyEvent(ledger.SessionLost{Worker: s.worker, Session: s.id})
	// The worker has left permanently, so report its port as closed without probing it.
	if hasLeft {
		l.applyEvent(ledger.WorkerPortClosed{Worker: s.worker, Session: s.id})
	} else {
		l.startPortProbe(s)
	}
}

// sendDrainOrder orders a worker to drain.
func (l *leader) sendDrainOrder(e ledger.DrainWorker) {
	if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
		out.Drain = true
		out.DrainTimeout = durationpb.New(e.Timeout)
	}
}

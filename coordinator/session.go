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
	l, err := s.c.leading(stream.Context())
	if err != nil {
		if api.CodeOf(err) == api.NotLeader {
			s.c.post(s.c.owner.recordWorkerCall)
		}
		return err
	}
	return l.serveCall(stream.Context(), l.ctx, func(ctx context.Context) error { return l.session(ctx, stream) })
}

// session is one worker's session. The last group of fields belongs to the owner.
type session struct {
	worker model.WorkerID
	number model.SessionID
	end    func(error) // ends the stream with an error
	box    *outbox
	intro  workerIntro

	leaseSigner leaseSigner
	unsigned    sync.Once // ensures that only the first invalid signature is logged

	out   *workpb.SessionResponse // collects orders until the next flush
	known knownJobs
	left  bool   // the worker is draining
	probe string // the name of the store probe that was last sent to the worker
}

// knownJobs lists the jobs for which a worker holds data. It maps each job to the data that this session has sent.
type knownJobs map[model.JobID]*sentData

// sentData identifies the data of a job that a worker keeps, so that later grants can omit it.
//
// The worker keeps the same record (knownJob in worker/agent), and the two never differ. Both start empty in each
// session, change only with a grant, and are dropped when the job ends. The worker sees every grant of its session in
// order, also one that it refuses. A message that can't be sent ends the session.
type sentData struct {
	contexts  map[uint32]string // for each stage, the digest of its latest grant's context
	inputs    sharedInputs      // the inputs of the job's latest grant
	isPartner bool              // the worker has been told to accept copies of the job's outputs
}

// hasContext reports whether the worker keeps the context with the given digest.
func (d *sentData) hasContext(digest string) bool {
	return slices.Contains(slices.Collect(maps.Values(d.contexts)), digest)
}

// sharedInputs identifies the outputs that all batches of a stage read in common. It is zero for a lease that has
// its own inputs.
type sharedInputs struct {
	requiredFacts uint64 // distinguishes the runs of a job
	stage         uint32
}

func sharedInputsOf(lease *workpb.Lease, sj *state.Job) sharedInputs {
	if lease.Kind != model.KindProcess {
		return sharedInputs{}
	}
	reads := model.StageReads(sj.Plan, int(lease.Range.Stage))
	if len(reads) == 0 || slices.ContainsFunc(reads, func(r *workpb.Read) bool { return r.Mode == workpb.ReadMode_READ_MODE_FORWARD }) {
		return sharedInputs{}
	}
	return sharedInputs{sj.RequiredFacts, lease.Range.Stage}
}

// sessionStream is the stream of a session.
type sessionStream interface {
	Recv() (*workpb.SessionRequest, error)
	Send(*workpb.SessionResponse) error
}

// session serves one worker from its attach to its end.
func (l *leader) session(ctx context.Context, stream sessionStream) error {
	stream = &requests{sessionStream: stream}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	a := first.GetAttach()
	// Check the log first, because the other refusals would make another cluster's worker exit.
	if err := cmp.Or(l.checkLog(a), checkAttach(a, l.c.config.Version), identity.RequireName(ctx, a.GetWorker())); err != nil {
		return err
	}
	if err := l.c.config.checkStoreAccess(a); err != nil {
		l.logger.Warn("session refused", "worker", a.GetWorker(), "reason", err)
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s := &session{
		worker:      model.WorkerID(a.GetWorker()),
		number:      model.SessionID(a.GetSession()),
		end:         cancel,
		leaseSigner: l.c.leaseSigner(ctx, a.GetWorker()),
		box:         newOutbox(l.c.config.SessionQueue), known: make(knownJobs), intro: introOf(ctx, a),
	}
	l.dropUnsigned(s, first)
	e := wire.BuildAttachedEvent(a)
	jobs := a.GetJobs()
	e.CertificateName = s.leaseSigner.certificate
	if err := l.post(ctx, func() { l.attach(s, e); l.endAbsent(s, jobs) }); err != nil {
		return err
	}
	defer l.later(func() { l.detach(s) })
	if err := l.handleRequest(ctx, s, first); err != nil {
		return err
	}
	return l.serveCall(ctx, l.ctx,
		func(ctx context.Context) error { return l.readSession(ctx, s, stream) },
		func(ctx context.Context) error { return l.writeSession(ctx, s, stream) })
}

// readSession receives a worker's messages.
func (l *leader) readSession(ctx context.Context, s *session, stream sessionStream) error {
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
		l.dropUnsigned(s, request)
		if err := l.handleRequest(ctx, s, request); err != nil {
			return err
		}
	}
}

// handleRequest converts a message to events in the session's goroutine, and queues them for the
// owner.
func (l *leader) handleRequest(ctx context.Context, s *session, request *workpb.SessionRequest) error {
	events := wire.EventsFromSessionRequest(s.worker, s.number, request)
	if len(events) == 0 && len(request.GetFlushedLogs()) == 0 {
		return nil
	}
	return l.post(ctx, func() {
		if l.sessions[s.worker] != s {
			// Ignore a replaced session. The pointers are compared, because a newer session may have the same
			// worker name and number.
			return
		}
		s.left = s.left || request.GetDrain()
		l.noteFullDisk(s.worker, request.GetOutcomes())
		for _, o := range request.GetOutcomes() {
			l.warn(s.worker, o)
		}
		for _, job := range request.GetFlushedLogs() {
			l.logFlushed(s.worker, model.JobID(job))
		}
		for _, e := range events {
			l.step(e)
		}
	})
}

// writeSession sends the messages in a session's outbox.
func (l *leader) writeSession(ctx context.Context, s *session, stream sessionStream) error {
	for {
		message, err := s.box.Take(ctx)
		if err != nil {
			return err
		}
		// Shorten the message only for remote workers. An in-process worker runs in this process.
		if !l.c.config.InProcessWorker {
			l.shorten(ctx, message)
		}
		if err := stream.Send(message); err != nil {
			return err
		}
	}
}

// attach begins a session.
func (l *leader) attach(s *session, e ledger.WorkerAttached) {
	if v, known := l.ledger.WorkerView(s.worker, l.now); known && v.IsRestartedAs(e.Hello) {
		l.crashes += int64(e.LastCrash.Count - v.LastCrash.Count)
		l.logger.Warn("worker crashed, and was restarted", "worker", string(s.worker), "reason", e.LastCrash.Reason, "crashes", e.LastCrash.Count)
	}
	e.RemoteAddress = s.intro.peer
	l.arriving = s
	l.step(e)
	l.arriving = nil
	if l.sessions[s.worker] == s {
		l.logger.Info("worker attached", "worker", string(s.worker), "session", uint64(s.number),
			"slots", e.Slots, "leases", len(e.Leases), "version", s.intro.version, "peer", s.intro.peer)
		l.checkHostName(s)
	}
}

// attached makes the arriving session the worker's current session, and ends the worker's previous session.
func (l *leader) attached(e ledger.AcceptSession) {
	s := l.arriving
	if before := l.sessions[e.Worker]; before != nil {
		l.hosts.remove(before)
		before.end(rpc.Errorf(api.Stale, "worker %s has begun a newer session, %d", e.Worker, e.Session))
	}
	l.sessions[e.Worker] = s
	k := l.fleet.of(e.Worker)
	k.stopProbe()
	k.intro = s.intro
	s.probe = l.c.storeProbe()
	answer := &workpb.Attached{
		Version:   l.c.config.Version,
		Protocol:  protocol.Version,
		Log:       l.logName[:],
		Term:      uint64(e.Term),
		Lease:     durationpb.New(e.LeaseDuration),
		Heartbeat: durationpb.New(e.HeartbeatInterval),
		Store:     l.c.config.StoreURL, StoreProbe: s.probe, StorePrivate: l.c.config.PrivateStore,
	}
	for _, f := range e.LeasesToKeep {
		answer.Keep = append(answer.Keep, f.Proto())
	}
	for _, f := range e.LeasesToDrop {
		answer.Drop = append(answer.Drop, f.Proto())
	}
	out := l.to(e.Worker, e.Session)
	out.Attached = answer
	out.Bans = l.bansForWorkers()
}

// renewed answers a heartbeat. If the store probe was created after the worker attached, the answer also names the
// probe.
func (l *leader) renewed(e ledger.AcknowledgeHeartbeat) {
	out := l.to(e.Worker, e.Session)
	if out == nil {
		return
	}
	out.Heartbeat = e.Sequence
	if s, probe := l.sessions[e.Worker], l.c.storeProbe(); s.probe != probe {
		s.probe = probe
		out.StoreProbe = probe
	}
}

// endAbsent tells a reconnected worker which of its jobs ended while it was disconnected. Unknown jobs count as ended.
func (l *leader) endAbsent(s *session, jobs []uint64) {
	if l.sessions[s.worker] != s {
		return // the ledger has refused the session
	}
	for _, number := range jobs {
		id := model.JobID(number)
		sj := l.ledger.State().Job(id)
		if sj == nil || sj.Phase.HasEnded() && !keepsFiles(sj) {
			// Add a temporary entry, because release ignores unknown jobs. It removes the entry again.
			s.known[id] = &sentData{}
		} else {
			l.hold(s, id)
		}
		if sj == nil || sj.Phase.HasEnded() {
			l.tellJobEnded(s, id)
		}
	}
}

// refused ends a session that the ledger has refused.
func (l *leader) refused(e ledger.RefuseSession) {
	s := l.arriving
	if _, ok := l.refusals.Allow(fmt.Sprint(e.Worker, " ", e.Kind), l.ticked); ok {
		l.logger.Warn("session refused", "worker", string(e.Worker), "session", uint64(e.Session), "reason", e.Reason, "peer", s.intro.peer)
	}
	switch e.Kind {
	case workers.RefusedNameInUse:
		s.end(rpc.Errorf(api.Conflict, "the name %s is taken by a worker at %s, and this one is at %s; give one of them another name, or stop one",
			e.Worker, l.fleet.of(e.Worker).intro.peer, s.intro.peer))
	case workers.RefusedWrongCertificate:
		s.end(rpc.Errorf(api.Conflict, "the name %s is taken: %s; choose another --name, or stop that worker", e.Worker, e.Reason))
	case workers.RefusedFleetFull:
		s.end(rpc.Errorf(api.Full, "worker %s: %s (the coordinator's --max-workers); try again later", e.Worker, e.Reason))
	default:
		s.end(rpc.Errorf(api.Stale, "session %d of worker %s is refused: %s", e.Session, e.Worker, e.Reason))
	}
}

// detach ends a session. If the worker was draining and has no leases, it has left permanently. Otherwise the leader
// probes the worker's address to learn whether its process is still alive.
func (l *leader) detach(s *session) {
	if l.sessions[s.worker] != s {
		return // the session was refused, or a newer session has replaced it
	}
	delete(l.sessions, s.worker)
	l.hosts.remove(s)
	v, _ := l.ledger.WorkerView(s.worker, l.now)
	gone := s.left && v.RunningLeases+v.QueuedLeases == 0
	l.logger.Info("worker detached", "worker", string(s.worker), "session", uint64(s.number), "left", gone)
	l.step(ledger.SessionLost{Worker: s.worker, Session: s.number})
	// The worker has left permanently, so report its port as closed without probing it.
	if gone {
		l.step(ledger.WorkerPortClosed{Worker: s.worker, Session: s.number})
	} else {
		l.probe(s)
	}
}

// drainWorker orders a worker to drain.
func (l *leader) drainWorker(e ledger.DrainWorker) {
	if out := l.to(e.Worker, e.Session); out != nil {
		out.Drain = true
		out.DrainWithin = durationpb.New(e.Timeout)
	}
}

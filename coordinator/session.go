package coordinator

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/identity"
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

package coordinator

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A session is a worker's gRPC stream to the leader. It goes through these steps:
//
//  1. The worker sends an Attach message, which lists its resources and the leases that it still holds.
//  2. serveSession validates that message, and queues it for the event loop, where the ledger accepts or refuses it.
//  3. Two goroutines serve the stream. receiveRequests converts the worker's messages to events for the ledger, and
//     sendResponses sends the orders that the event loop has put in the session's outbox.
//  4. When either goroutine returns, or the leader's term ends, the session is detached.
//
// The event loop never uses the stream itself, so a slow worker can't block it.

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
			worker := strings.Join(metadata.ValueFromIncomingContext(stream.Context(), protocol.WorkerNameHeader), "")
			worker = protocol.Truncate(worker, maxNameBytes)
			s.c.enqueueInAnyRole(func() { s.c.loop.recordWorkerAttachAttempt(worker) })
		}
		// A worker must try even a leader that seems isolated, because its failure is the evidence for a takeover.
		if isolated, ok := errors.AsType[isolatedLeaderError](err); ok {
			return redirectToLeaderError(isolated.leaderAddress)
		}
		return err
	}

	serve := func(ctx context.Context) error { return l.serveSession(ctx, stream) }
	return l.runHandlersUntilOneReturns(stream.Context(), l.leaderTermCtx, serve)
}

// session is one worker's session. Only the event loop may use the last group of fields.
type session struct {
	worker       model.WorkerID
	id           model.SessionID
	endWithError func(error) // ends the stream with an error
	outbox       *outbox
	attachInfo   attachInfo
	functions    []string // the announced functions that calls can name

	leaseSigner             leaseSigner
	badSignatureWarningOnce sync.Once // ensures that only the first invalid signature is logged

	pendingMessage       *workpb.SessionResponse // collects orders until the next flush
	sentJobData          sentJobDataByID
	isDraining           bool
	sentStoreProbeObject string // the name of the store probe that was last sent to the worker
}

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
	attach := first.GetAttach()
	if err := l.admitWorker(ctx, attach); err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s := &session{
		worker:       model.WorkerID(attach.GetWorker()),
		id:           model.SessionID(attach.GetSession()),
		endWithError: cancel,
		outbox:       newOutbox(l.c.config.MaxQueuedOrders),
		attachInfo:   newAttachInfo(ctx, attach),
		functions:    announcedFunctions(attach),
		leaseSigner:  l.c.signerForCaller(ctx, attach.GetWorker()),
		sentJobData:  make(sentJobDataByID),
	}

	// Remove unsigned leases from the message before it becomes an event, so that the ledger never adopts them.
	l.dropUnsignedLeases(s, first)
	attached := wire.BuildAttachedEvent(attach)
	attached.CertificateName = s.leaseSigner.certificateName
	jobs := attach.GetJobs()
	err = l.enqueue(ctx, func() {
		l.attachSession(s, attached)
		l.reconcileWorkerJobs(s, jobs)
	})
	if err != nil {
		return err
	}
	defer l.enqueueUncancellable(func() { l.detachSession(s) })

	// Besides the Attach, the first message may contain anything that a later one can.
	if err := l.handleRequest(ctx, s, first); err != nil {
		return err
	}
	return l.runHandlersUntilOneReturns(ctx, l.leaderTermCtx,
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

// handleRequest converts a message to events, and queues them for the event loop. The conversion runs in the session's
// goroutine, to save the event loop's time.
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
			l.recordWorkerLogFlushed(s.worker, model.JobID(job))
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
		// Only messages that cross the network have a size limit.
		if !l.c.config.InProcessWorker {
			l.offloadLargeFields(ctx, message)
		}
		if err := stream.Send(message); err != nil {
			return err
		}
	}
}

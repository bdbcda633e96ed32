package coordinator

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// An order is an action that the ledger asks the leader to perform. Most orders are addressed to a worker. They are
// not sent one by one: each session collects them in a pending message, and flushSessions moves that message to the
// session's outbox at the end of the event loop's round. No order waits for the network or the store.

// ExecuteOrder carries out one of the ledger's orders. The dispatcher calls it once the facts that the order depends
// on are durable.
func (l *leader) ExecuteOrder(order ledger.Order) {
	switch o := order.(type) {
	// Leases.
	case ledger.Grant:
		l.sendGrant(o)
	case ledger.AcknowledgeOutcome:
		if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
			out.Acks = append(out.Acks, &workpb.OutcomeAck{Fence: o.Fence.Proto(), RefusalReason: o.RefusalReason})
		}
	case ledger.Revoke:
		if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
			revoke := &workpb.Revoke{Fence: o.Fence.Proto(), OnlyIfQueued: o.OnlyIfQueued, Reason: o.Reason}
			out.Revokes = append(out.Revokes, revoke)
		}
	case ledger.PermitCalls:
		if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
			permits := &workpb.RatePermits{Job: uint64(o.Job), Step: o.Step, Calls: uint32(o.Calls)}
			out.GrantedPermits = append(out.GrantedPermits, permits)
		}
	case ledger.ReportLostBatch:
		l.logger.Warn("batch lost", "job", l.idCodec.format(o.Job), "batch", o.Batch, "attempt", o.Attempt,
			"worker", string(o.Worker), "reason", o.Reason)

	// Workers and their sessions.
	case ledger.AcceptSession:
		l.handleAttached(o)
	case ledger.RefuseSession:
		l.refuseSession(o)
	case ledger.AcknowledgeHeartbeat:
		l.acknowledgeHeartbeat(o)
	case ledger.DrainWorker:
		l.sendDrainOrder(o)
	case ledger.NotifyWorkerChanged:
		l.handleWorkerChanged(o.Worker)
		l.reportStateToCallRouter(l.sessions[o.Worker])

	// Jobs.
	case ledger.NotifyJobChanged:
		l.handleJobChanged(o.Job)
	case ledger.WakeQueueReaders:
		l.getOrCreateJobEntry(o.Job).wakeSubscribers()
	case ledger.AnnounceStageEnded:
		l.handleStageEnded(o)
	case ledger.AnswerWaitingSubmissions:
		l.answerWaitingSubmissions(o)
	case ledger.AnnounceJobEnded:
		l.handleJobEnded(o)
	case ledger.AnnounceJobForgotten:
		l.handleJobForgotten(o)

	// Outputs on the workers' disks.
	case ledger.MigrateOutputs:
		l.logger.Warn("a worker can't exchange outputs with another worker, which moves them to the store: check --exchange-port and the firewalls of both",
			"reporter", string(o.ReportedBy), "worker", string(o.Worker), "job", l.idCodec.format(o.Job))
		if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
			out.JobsToMigrate = append(out.JobsToMigrate, uint64(o.Job))
		}
	case ledger.RepairOutput:
		if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
			out.ObjectsToRepair = append(out.ObjectsToRepair, o.Object)
		}
	case ledger.DropShuffleCopy:
		l.dropLocalOutputs(o.Worker, jobdata.OutputName(o.Range.Proto(), o.Fence.Proto()))
	case ledger.DropLocalOutputs:
		l.dropLocalOutputs(o.Worker, o.Objects...)

	// Objects in the store.
	case ledger.SpillOutputs:
		l.housekeeper.spillInlineOutputsToStore(o)
	default:
		l.housekeeper.handleCleanupOrder(order)
	}
}

// dropLocalOutputs orders a worker to delete outputs from its disk, if the worker is attached.
func (l *leader) dropLocalOutputs(worker model.WorkerID, objects ...string) {
	if s := l.sessions[worker]; s != nil {
		out := l.getOrCreatePendingMessage(worker, s.id)
		out.LocalOutputsToDrop = append(out.LocalOutputsToDrop, objects...)
	}
}

// acknowledgeHeartbeat answers a heartbeat. If the store probe was created after the worker attached, the answer also
// names the probe.
func (l *leader) acknowledgeHeartbeat(o ledger.AcknowledgeHeartbeat) {
	out := l.getOrCreatePendingMessage(o.Worker, o.Session)
	if out == nil {
		return
	}
	out.AckedHeartbeat = o.Sequence

	s := l.sessions[o.Worker]
	if probe := l.c.currentStoreProbeObject(); s.sentStoreProbeObject != probe {
		s.sentStoreProbeObject = probe
		out.StoreProbe = probe
	}
}

func (l *leader) sendDrainOrder(o ledger.DrainWorker) {
	if out := l.getOrCreatePendingMessage(o.Worker, o.Session); out != nil {
		out.Drain = true
		out.DrainTimeout = durationpb.New(o.Timeout)
	}
}

// getOrCreatePendingMessage returns the message that collects a session's next orders, or nil if the session has ended.
// Orders for an ended session can be dropped, because the worker catches up when it attaches again.
func (l *leader) getOrCreatePendingMessage(worker model.WorkerID, sessionID model.SessionID) *workpb.SessionResponse {
	s := l.sessions[worker]
	if s == nil || s.id != sessionID {
		return nil
	}
	if s.pendingMessage == nil {
		s.pendingMessage = &workpb.SessionResponse{}
		l.sessionsToFlush = append(l.sessionsToFlush, s)
	}
	return s.pendingMessage
}

// flushSessions moves each session's pending message into its outbox. It ends a session whose outbox is full.
func (l *leader) flushSessions() {
	for i, s := range l.sessionsToFlush {
		if err := s.outbox.Put(s.pendingMessage); err != nil {
			s.endWithError(rpc.Errorf(api.Full, "worker %s: %v", s.worker, err))
		}
		s.pendingMessage = nil
		l.sessionsToFlush[i] = nil
	}
	l.sessionsToFlush = l.sessionsToFlush[:0]
}

package coordinator

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// ExecuteOrder carries out an order for the dispatcher.
func (l *leader) ExecuteOrder(order ledger.Order) {
	switch e := order.(type) {
	case ledger.Grant:
		l.sendGrant(e)
	case ledger.AcknowledgeOutcome:
		if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
			out.Acks = append(out.Acks, &workpb.OutcomeAck{Fence: e.Fence.Proto(), RefusalReason: e.RefusalReason})
		}
	case ledger.NotifyJobChanged:
		l.handleJobChanged(e.Job)
	case ledger.AcknowledgeHeartbeat:
		l.acknowledgeHeartbeat(e)
	case ledger.Revoke:
		if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
			out.Revokes = append(out.Revokes, &workpb.Revoke{Fence: e.Fence.Proto(), OnlyIfQueued: e.OnlyIfQueued, Reason: e.Reason})
		}
	case ledger.AcceptSession:
		l.handleAttached(e)
	case ledger.RefuseSession:
		l.refuseSession(e)
	case ledger.PermitCalls:
		if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
			out.GrantedPermits = append(out.GrantedPermits, &workpb.RatePermits{Job: uint64(e.Job), Step: e.Step, Calls: uint32(e.Calls)})
		}
	case ledger.MigrateOutputs:
		l.logger.Warn("a worker can't exchange outputs with another worker, which moves them to the store: check --exchange-port and the firewalls of both",
			"reporter", string(e.ReportedBy), "worker", string(e.Worker), "job", l.jobIDs.format(e.Job))
		if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
			out.JobsToMigrate = append(out.JobsToMigrate, uint64(e.Job))
		}
	case ledger.RepairOutput:
		if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
			out.ObjectsToRepair = append(out.ObjectsToRepair, e.Object)
		}
	case ledger.DropShuffleCopy:
		l.ExecuteOrder(ledger.DropLocalOutputs{Worker: e.Worker, Objects: []string{output.Name(e.Range.Proto(), e.Fence.Proto())}})
	case ledger.DropLocalOutputs:
		if s := l.sessions[e.Worker]; s != nil {
			out := l.pendingMessageFor(e.Worker, s.id)
			out.LocalOutputsToDrop = append(out.LocalOutputsToDrop, e.Objects...)
		}
	case ledger.AnnounceStageEnded:
		l.handleStageEnded(e)
	case ledger.DrainWorker:
		l.sendDrainOrder(e)
	case ledger.NotifyWorkerChanged:
		l.handleWorkerChanged(e.Worker)
	case ledger.ReportLostBatch:
		l.logger.Warn("batch lost", "job", l.jobIDs.format(e.Job), "batch", e.Batch, "attempt", e.Attempt,
			"worker", string(e.Worker), "reason", e.Reason)
	case ledger.AnnounceJobEnded:
		l.handleJobEnded(e)
	case ledger.AnnounceJobForgotten:
		l.handleJobForgotten(e)
	case ledger.SpillOutputs:
		l.housekeeper.spillOutputs(e)
	default:
		l.housekeeper.handleCleanupOrder(order)
	}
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

// sendDrainOrder orders a worker to drain.
func (l *leader) sendDrainOrder(e ledger.DrainWorker) {
	if out := l.pendingMessageFor(e.Worker, e.Session); out != nil {
		out.Drain = true
		out.DrainTimeout = durationpb.New(e.Timeout)
	}
}

// pendingMessageFor returns the message that collects a session's next orders, or nil if the session has ended. Orders for an
// ended session can be dropped, because the worker catches up when it attaches again.
func (l *leader) pendingMessageFor(worker model.WorkerID, sessionID model.SessionID) *workpb.SessionResponse {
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

// flushSessions moves each session's next message into its outbox.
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

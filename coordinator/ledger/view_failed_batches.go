package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// FailedBatchView holds the inputs of a failed batch's verdict that must survive a failover. Batches with equal views
// get the same verdict under the same circumstances. The simulator compares these views between leaders.
type FailedBatchView struct {
	Range             model.Range
	Kind              model.LeaseKind
	AttemptsUsed      uint32
	ConsecutiveLosses uint32
	Summary           verdict.FailedBatch
}

// FailedBatchViews describes the failed batches of all live jobs. It omits merges, whose failures are not logged.
func (l *Ledger) FailedBatchViews() (views []FailedBatchView) {
	for _, durable := range l.state.Jobs {
		job := l.liveJobs[durable.ID]
		if job == nil {
			continue
		}
		for _, stage := range job.openStages {
			for _, span := range stage.batches.List {
				if batch := span.Value; batch.hasFailed() && stage.role != roleMerge {
					views = append(views, l.failedBatchView(batch))
				}
			}
		}
	}
	return views
}

// FailedBatchViewsAfterFailover returns what would become of the given views if a new leader rebuilt their jobs from
// the state. The kind of a batch's lease is not logged, so that leader is assumed to adopt a lease of the same kind. The
// result has a zero value for each batch that the new leader would lack.
func (l *Ledger) FailedBatchViewsAfterFailover(views []FailedBatchView) []FailedBatchView {
	// The successor can share the state, because starting a job logs no fact.
	successor := newEmptyLedger(l.cfg, l.state, l.logID, l.leaderTerm+1, l.now)

	rebuilt := make([]FailedBatchView, len(views))
	for i, view := range views {
		r := view.Range
		if successor.liveJobs[r.Job] == nil {
			successor.startJob(l.state.Job(r.Job))
		}
		stage := successor.stageForRange(r)
		if stage == nil {
			continue
		}
		if span := stage.batches.FindExact(r.From, r.To); span != nil {
			span.Value.kind = view.Kind
			rebuilt[i] = successor.failedBatchView(span.Value)
		}
	}

	if len(successor.decision.Facts) > 0 {
		panic("ledger: rebuilding a job has changed the state")
	}
	return rebuilt
}

func (l *Ledger) failedBatchView(batch *batch) FailedBatchView {
	// Leave out the circumstances that a new leader learns from its workers: their leases, memory and disks.
	summary := l.summarizeFailedBatch(batch)
	summary.OtherBatchesRunning = false
	summary.AllCallsFail = false
	summary.HasWorkerWithMoreMemory = false
	summary.IsSharedDiskFull = false

	return FailedBatchView{
		Range:             batch.inputRange(),
		Kind:              batch.kind,
		AttemptsUsed:      batch.attemptsUsed(),
		ConsecutiveLosses: batch.failure().ConsecutiveLosses,
		Summary:           summary,
	}
}

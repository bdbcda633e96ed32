package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The log records only finished batches, so a job with long batches would seem to stand still. This file adds the
// progress that workers report in their heartbeats to a job's view, and notifies the job's watchers when it changes.

const (
	// A batch of user code counts as slow once it has run for slowBatchFactor times the stage's mean batch time, and
	// for at least minSlowBatchDuration. If no batch is done yet, the threshold is slowFirstBatchDuration.
	slowBatchFactor        = 5
	minSlowBatchDuration   = 10 * time.Second
	slowFirstBatchDuration = time.Minute
	// maxListedSlowBatches is the maximum number of slow batches that a job's view lists.
	maxListedSlowBatches = 3
	// assumedReadAheadBytes is how many bytes a running batch is assumed to have read but not yet processed. It is not
	// used for batches that report their number of finished calls.
	assumedReadAheadBytes = 1 << 20
	// maxShownFractionDone caps the fraction of a running batch that is shown as done.
	maxShownFractionDone = 0.99
)

// runningWorkByStage returns what the running batches of each of a job's stages have done. The job may be nil.
func (l *Ledger) runningWorkByStage(job *job, at model.Time) map[int]placement.RunningWork {
	if job == nil {
		return nil
	}

	byStage := map[int]placement.RunningWork{}
	for _, stage := range job.openStages {
		if !stage.runsPlanSteps() || stage.role == roleStream {
			continue
		}
		var work placement.RunningWork
		for _, span := range stage.batches.List {
			batch := span.Value
			if batch.phase != batchLeased || batch.kind != model.KindProcess {
				continue
			}
			if !batch.lease.isQueued() {
				work.Batches++
			}
			work.Records += batch.lease.lastProgress.GetRecords()
			if positions := l.estimatePositionsProcessed(batch.lease); positions > 0 {
				work.Positions += positions
				work.Time += batch.lease.runningTime(at)
			}
		}
		byStage[stage.index] = work
	}
	return byStage
}

// addSlowAndRetriedBatchesToView lists the slow batches of all open stages in a job's view, and adds the error of a batch that
// is being retried.
func (l *Ledger) addSlowAndRetriedBatchesToView(view *placement.JobView, job *job, at model.Time) {
	var slow []*lease
	for _, stage := range job.openStages {
		if !stage.runsPlanSteps() || stage.role == roleStream {
			continue
		}
		for _, span := range stage.batches.List {
			batch := span.Value
			if view.Stats.RetriedBatchError == "" && batch.attemptsUsed() > 0 && !batch.isAtMostOnce() {
				view.Stats.RetriedBatchError = attemptErrorMessage(batch.failure().LastError)
			}
			if batch.phase == batchLeased && batch.kind == model.KindProcess && batch.lease.isSlow(at) {
				slow = append(slow, batch.lease)
			}
		}
	}
	view.SlowLeases = l.buildLeaseViews(slow, maxListedSlowBatches, at)
}

// estimatePositionsProcessed estimates how many positions a lease has processed.
func (l *Ledger) estimatePositionsProcessed(lease *lease) float64 {
	batch := lease.batch
	bytes := lease.lastProgress.GetBytes()
	positions := float64(batch.to - batch.from)
	if fraction := lease.fractionDone(); fraction > 0 {
		return positions * fraction
	}

	switch calls := batch.stage.plan.Calls; {
	case calls == nil:
		bytes -= assumedReadAheadBytes
	case calls.Positions == 1:
		return min(float64(lease.lastProgress.GetRecords()), positions-1)
	}
	if size := l.inputBytes(batch); bytes > 0 && size > 0 {
		return min(positions*float64(bytes)/float64(size), positions-1)
	}
	return 0
}

// recordPlanningNotes stores the notes in which a stream's planner says what it is waiting for.
func (l *Ledger) recordPlanningNotes(stage *stage, status *pb.StreamStatus) {
	notes := status.GetNotes()
	isNew := func(n *pb.Note) bool { return !note.Contains(stage.planningNotes, n) }
	if stage.role != rolePlanStream || !slices.ContainsFunc(notes, isNew) {
		return
	}
	stage.planningNotes = notes
	l.notifyJobChanged(stage.job.ID)
}

// recordStreamStatus stores a stream's status report, which may be nil. The report covers only the current lease, so
// recordStreamStatus adds the counts of earlier leases. It also keeps the times of the last checkpoint and of the last
// output, and the latest batches, if the report lacks them.
func (l *Ledger) recordStreamStatus(stage *stage, status *pb.StreamStatus, batches *workpb.StreamBatches) {
	if status == nil || stage.role != roleStream {
		return
	}

	status.LateRecords += stage.durable.Counters.GetCustom()["late"]
	status.BadRecords += stage.durable.Counters.GetRecordsSkipped()
	hasNewNote := len(status.Notes) > 0 && !note.Contains(stage.streamStatus.GetNotes(), status.Notes[len(status.Notes)-1])
	if hasNewNote || status.RecordsPerSecond != stage.streamStatus.GetRecordsPerSecond() {
		l.notifyJobChanged(stage.job.ID)
	}
	if status.Checkpoint == nil {
		status.Checkpoint = stage.streamStatus.GetCheckpoint()
	}
	if status.Visible == nil {
		status.Visible = stage.streamStatus.GetVisible()
	}

	if batches != nil {
		stage.streamBatches = batches
	}

	stage.streamStatus = status
	// Requeue the job, because the stream may now want more or fewer executors.
	l.requeueJob(stage.job)
}

// fractionDone returns the fraction of a lease's work that its worker has reported as done, or 0 if it is unknown.
func (ls *lease) fractionDone() float64 {
	// This comparison also rejects NaN.
	if fraction := float64(ls.reportedFractionDone); fraction > 0 {
		return min(fraction, maxShownFractionDone)
	}
	return 0
}

// isSlow reports whether a lease of the user's code takes unusually long.
func (ls *lease) isSlow(at model.Time) bool {
	stage := ls.batch.stage
	limit := slowFirstBatchDuration
	if durable := stage.durable; durable.BatchCount > 0 {
		limit = max(minSlowBatchDuration, slowBatchFactor*durable.TotalBatchTime/model.Duration(durable.BatchCount))
	}
	return ls.isStartConfirmed && at.Sub(ls.startedAt)-ls.estimatedNetworkWait(at) > limit && stage.runsUserCode()
}

// updateProgressDisplay notifies the watchers of a lease's job if a progress report changes the job's view.
func (l *Ledger) updateProgressDisplay(lease *lease, p *workpb.Progress) {
	lease.slowRecord = protocol.Truncate(p.GetSlowRecord(), protocol.MaxProgressTextBytes)
	hasChanged := !isSameProgress(p, lease.lastProgress) || p.FractionDone != lease.reportedFractionDone
	lease.reportedFractionDone = p.FractionDone
	if stage := lease.batch.stage; stage.role != roleStream && (hasChanged || lease.isSlow(l.now)) {
		l.notifyJobChanged(stage.job.ID)
	}
}

// updateRunningPrograms stores the latest status of a lease's programs, and notifies the watchers of its job.
func (l *Ledger) updateRunningPrograms(lease *lease, programs []*pb.RunningProgram) {
	if len(lease.runningPrograms)+len(programs) > 0 {
		lease.runningPrograms = programs
		l.notifyJobChanged(lease.batch.stage.job.ID)
	}
}

// runningPrograms returns the latest status of a job's running programs, starting with the oldest lease.
func (l *Ledger) runningPrograms(job *job) (programs []*pb.RunningProgram) {
	leases := slices.DeleteFunc(l.jobLeases(job), func(lease *lease) bool { return len(lease.runningPrograms) == 0 })
	slices.SortFunc(leases, func(a, b *lease) int { return cmp.Compare(a.fence.LeaseNumber, b.fence.LeaseNumber) })
	for _, lease := range leases {
		programs = append(programs, lease.runningPrograms...)
	}
	return protocol.TruncateRunningPrograms(programs)
}

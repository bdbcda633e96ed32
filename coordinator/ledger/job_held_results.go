package ledger

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A submission may wait for its job, and get a small result in its response. That response can be lost, and the client
// then repeats the submission. By that time, a busy coordinator has pruned the job, because its result counts as read.
// Keeping every job for that long would take several kilobytes each, and would slow down all scans and snapshots of the
// jobs. The ledger therefore holds only a copy of the result:
//
//  1. The leader counts the submissions that wait for each job, in memory.
//  2. In the step that ends such a job, the ledger logs a copy of its result, and orders the shell to answer once that
//     is durable. The job's end and the copy share one log entry, so a new leader has either both or neither.
//  3. A repeated submission waits again, and gets the copy, whether or not the job still exists.
//  4. After ResultHoldTime, the ledger drops the copy.
//
// A held result is never dropped to make room. If a result doesn't fit, its submission is answered without it, and the
// job stays until ReadResult is called. New submissions that wait are refused while a result might not fit.

const (
	// MaxHeldResultBytes is the size of the largest result that is sent in the response to a submission.
	MaxHeldResultBytes = 32 << 10
	// maxHeldResultMemoryBytes limits the memory of one held result, which includes its framing and its columns.
	maxHeldResultMemoryBytes = 40 << 10
	// heldResultExpiryInterval is the shortest time between two facts that drop expired results.
	heldResultExpiryInterval = time.Second
)

func (l *Ledger) handleSubmissionWaitBegan(e SubmissionWaitBegan) {
	if l.liveJobs[e.Job] != nil {
		l.waitingSubmissionCountByJob[e.Job]++
		return
	}

	result := l.heldResultOfJob(e.Job, e.User, e.Key)
	if job := l.state.Job(e.Job); job != nil && result == nil {
		result = l.tryHoldResult(job)
	}
	l.emit(AnswerWaitingSubmissions{Job: e.Job, Result: result})
	l.pruneEndedJobs()
}

func (l *Ledger) handleSubmissionWaitAbandoned(e SubmissionWaitAbandoned) {
	l.waitingSubmissionCountByJob[e.Job]--
	if l.waitingSubmissionCountByJob[e.Job] <= 0 {
		delete(l.waitingSubmissionCountByJob, e.Job)
	}
}

// answerWaitingSubmissions is called when a job has just ended.
func (l *Ledger) answerWaitingSubmissions(job *state.Job) {
	if l.waitingSubmissionCountByJob[job.ID] == 0 {
		return
	}
	delete(l.waitingSubmissionCountByJob, job.ID)
	l.emit(AnswerWaitingSubmissions{Job: job.ID, Result: l.tryHoldResult(job)})
}

// heldResultOfJob returns the result that is held for a job with the given user and key, or nil.
func (l *Ledger) heldResultOfJob(id model.JobID, user, key string) *facts.ResultHeld {
	if result := l.state.HeldResult(user, key); result.GetJob() == uint64(id) {
		return result
	}
	return nil
}

// hasHeldResult reports whether a copy of a job's result is held for its submission key.
func (l *Ledger) hasHeldResult(job *state.Job) bool {
	return l.heldResultOfJob(job.ID, job.Settings.User, job.SubmissionKey) != nil
}

// tryHoldResult logs and returns a copy of an ended job's result. It returns nil if the client must use ReadResult.
func (l *Ledger) tryHoldResult(job *state.Job) *facts.ResultHeld {
	result := copySmallResult(job)
	if result == nil {
		return nil
	}
	if bytes := state.HeldResultMemoryBytes(result); bytes > maxHeldResultMemoryBytes || !l.canHoldResult(result.User, bytes) {
		return nil
	}

	result.At = int64(l.now)
	l.logUnpinningFact(job, result)
	l.scheduleHeldResultExpiry()
	return result
}

// canHoldResult reports whether a user's share of the memory for held results has room for more bytes.
func (l *Ledger) canHoldResult(user string, bytes int64) bool {
	own, total := l.state.HeldResultBytes(user)
	return model.FairShareAllows(own, total, bytes, l.cfg.MaxHeldResultMemoryBytes)
}

// copySmallResult returns the whole result of a job that has succeeded without any loss, if that result is small and
// entirely in the ledger. Otherwise it returns nil, so that ReadResult remains the only call that reports a failure or
// an incomplete result. An incremental job is excluded because its client needs the job itself, to confirm the result.
func copySmallResult(job *state.Job) *facts.ResultHeld {
	settings, stage := job.Settings, job.ResultStage()
	isFinalSuccess := job.ClientVisibleState() == pb.JobState_JOB_STATE_DONE && !job.CanBeRetried()
	isKeptForClient := settings.AwaitsReader && !settings.ReadOnce && !settings.IsStream
	if !isFinalSuccess || !isKeptForClient || job.IsIncremental() || stage == nil {
		return nil
	}
	plan := job.StagePlan(job.ResultStageIndex())
	if plan.GetPieces() {
		return nil
	}

	result := &facts.ResultHeld{
		Job: uint64(job.ID), User: settings.User, Key: job.SubmissionKey, RequestHash: settings.RequestHash,
		Format: job.Plan.ResultFormat, Columns: protocol.ToPublicColumns(job.Plan.ResultColumns),
		HasArrowFrames: plan.GetOutput() == workpb.OutputKind_OUTPUT_KIND_ARROW,
	}
	var uncompressedBytes int64
	for _, span := range stage.DoneRanges.List {
		output := span.Value
		uncompressedBytes += output.GetBytes()
		isTooLarge := uncompressedBytes > MaxHeldResultBytes || len(result.Frames)+len(output.GetInlineData()) > maxHeldResultMemoryBytes
		if output.GetObject() != "" || isTooLarge {
			return nil
		}
		result.Frames = append(result.Frames, output.GetInlineData()...)
		result.OutputCount += output.GetBatchCount()
	}
	if result.OutputCount == 0 {
		result.EmptyResult = job.Plan.EmptyResult
	}
	return result
}

// heldResultExpiresAt returns when a result is dropped. The time starts again with each term, because no client could
// repeat its request while there was no leader.
func (l *Ledger) heldResultExpiresAt(result *facts.ResultHeld) model.Time {
	return max(model.Time(result.At), l.termStartedAt).Add(l.cfg.ResultHoldTime)
}

// scheduleHeldResultExpiry sets the timer for the oldest held result, unless it is set already.
func (l *Ledger) scheduleHeldResultExpiry() {
	if l.isHeldResultExpiryScheduled || len(l.state.HeldResults) == 0 {
		return
	}
	l.isHeldResultExpiryScheduled = true
	l.setTimer(max(l.heldResultExpiresAt(l.state.HeldResults[0]), l.now.Add(heldResultExpiryInterval)), l.dropExpiredHeldResults)
}

func (l *Ledger) dropExpiredHeldResults() {
	l.isHeldResultExpiryScheduled = false
	held := l.state.HeldResults
	count := 0
	for count < len(held) && l.heldResultExpiresAt(held[count]) <= l.now {
		count++
	}
	if count > 0 {
		l.logFact(&facts.HeldResultsDropped{OldestCount: uint64(count)})
	}
	l.scheduleHeldResultExpiry()
}

package ledger

import (
	"strconv"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An invocation is one process of a program for one item: a file, a line or a value. If an invocation fails, its item
// is blamed. So the invocation is repeated only if the job sets a number of retries, or once on another host (see
// canRetryOnOtherHost). The item is never bisected, and the breaker ignores the failure. The item is dead-lettered, and
// the other invocations continue.
//
// If a job has a limit on bad records, failed invocations count against that limit. Any other job may have any number
// of failed invocations, but fails if its result would be misleading: see checkFailedInvocations.
//
// An incremental job runs the items that failed in its previous run last. If they fail again, they count against no
// limit, so that they never keep new input out of the output. The same holds for an unfinished item of a continued job
// whose input has changed since: it is left to the next run, so that the finished items can be committed.

// failFastInvocationCount is how many invocations at the start of a stage must all fail for the job to stop early.
const failFastInvocationCount = 20

// isInvocationFailure reports whether an error means that an invocation of the batch's program has failed.
func (b *batch) isInvocationFailure(e state.AttemptError) bool {
	// Only these classes of failure come from the program. The other classes blame the worker.
	ofProgram := verdict.PolicyByClass[e.Class].MayBisect || e.Class == model.ClassFatal
	return b.stage.plan.GetInvocations() != nil && e.Detail.GetFailedInvocation() && ofProgram
}

// shouldRetryInvocation reports whether a batch gets another attempt after its program's invocation has failed. It
// doesn't after ClassFatal, which means that the worker has already made the retries.
func (b *batch) shouldRetryInvocation(class model.OutcomeClass) bool {
	return class != model.ClassFatal && b.attemptsUsed()+1 < b.stage.configuredMaxAttempts()
}

// handleFinalInvocationFailure handles a batch whose invocation has failed and has no retry left. If the batch is a
// file, it is dead-lettered as an item. Any other batch, such as a reducer's batch, fails its job.
func (l *Ledger) handleFinalInvocationFailure(lease *lease, attemptErr attemptError) {
	batch, worker := lease.batch, lease.worker
	if batch.stage.plan.Invocations.OfItems {
		l.handleFinalCallFailure(batch, worker, attemptErr)
		return
	}

	l.counters.countFailedAttempt(attemptErr.Class)
	l.recordFailureBlame(batch, worker, attemptErr.asRetryable().AttemptError)

	// If the worker was forbidden to skip the invocation, the batch must run again, even if the other host has left
	// since.
	if (lease.retriesOnOtherHost && batch.mayGetExtraAttempt()) || l.canRetryOnOtherHost(batch, worker) {
		l.retryOnOtherHost(batch, worker, attemptErr, false /* isItem */)
		return
	}

	// The job may outlive this failure, for example if a LIMIT may not need the batch. So record the attempt, or the
	// batch could run again when it is needed after all, or after a failover.
	if batch.isAtMostOnce() {
		l.logFailedAttempt(batch, attemptErr, &facts.RangeFailed{UsesAttempt: true, EndsOnlyAttempt: true})
	}
	l.failJobWithError(batch, attemptErr.AttemptError, ReasonFailedPermanently)
}

// asRetryable returns a failed call's error as ClassRetryable, because its own class says only how the worker has
// reported it.
func (e attemptError) asRetryable() attemptError {
	e.Class = model.ClassRetryable
	return e
}

// annotateFailedInvocation returns the details of an item's final error. If the item is an invocation, they name the
// host that may have caused the failure.
func (l *Ledger) annotateFailedInvocation(batch *batch, e state.AttemptError) *pb.Failure {
	if !batch.isInvocationFailure(e) {
		return e.Detail
	}
	return l.annotateWithTriedHosts(batch, e, e.Detail)
}

// recordFailedInvocation remembers the stage's first failed invocation.
func (b *batch) recordFailedInvocation() {
	stage := b.stage
	lastErr := b.failure().LastError
	if stage.firstFailedInvocation == nil || int64(b.from) < stage.firstFailedInvocation.Range.From {
		stage.firstFailedInvocation = &facts.JobFailure{Class: lastErr.Class, Detail: lastErr.Detail}
		b.fillFailureDetails(stage.firstFailedInvocation, lastErr.Attempt)
	}
}

// isExemptFromMaxBad reports whether a failed batch can be dead-lettered whatever the job's limit on bad records. It is
// an item that has failed before, or a failed invocation in a job without a limit.
func (b *batch) isExemptFromMaxBad() bool {
	isFailedInvocation := b.failure().RetriesExhausted() && b.isInvocationFailure(b.failure().LastError)
	return b.failedInPreviousRun() || (isFailedInvocation && b.stage.job.ContinuesAfterFailedInvocations())
}

func (b *batch) failedInPreviousRun() bool {
	return b.from >= b.stage.job.PreviouslyFailedItemsStart(b.stage.index)
}

// isChangedInputForNextRun reports whether the batch has failed because its input has changed, and the job can commit
// without it.
func (b *batch) isChangedInputForNextRun() bool {
	job := b.stage.job
	mayLeave := job.LastRetriedAt != 0 && protocol.DefersChangedItems(job.Plan.GetBookmark())
	return mayLeave && b.stage.index == 1 && note.InputChanged.Caused(b.failure().LastError.Detail)
}

// maySkipFailedInvocations reports whether the worker may skip a failed invocation and continue with the batch.
// A retry never repeats a skipped record, so a stage that needs every invocation must not skip any.
func (b *batch) maySkipFailedInvocations() bool {
	stage := b.stage
	mayLackInvocations := b.kind == model.KindDeadLetter || stage.reasonInvocationsMustSucceed() == ""
	return stage.plan.GetInvocations() != nil && stage.job.ContinuesAfterFailedInvocations() && mayLackInvocations
}

// reasonInvocationsMustSucceed returns the reason why every invocation of the stage must succeed, or "" if the job can
// tolerate failed invocations.
func (s *stage) reasonInvocationsMustSucceed() string {
	switch invocations := s.plan.GetInvocations(); {
	case s.job.RetryRerunsStage(s.index):
		// An invocation that fails now may have succeeded before, and its result would be lost.
		return "the retry would replace the earlier result"
	case s.job.ProgressBeforeRetry != nil:
		// Failures are tolerable in a retry of dead letters, because the earlier result already lacks these
		// invocations.
		return ""
	case invocations.GetCombined():
		return "a later step combines the results"
	case invocations.GetReplacesOutput(), s.job.Settings.ReplacesFile:
		return "the result would replace existing output"
	}
	return ""
}

// checkFailedInvocations is called for an outcome that may complete the stage. It decides whether the stage's failed
// invocations make the whole job fail, and returns the job's failure or nil.
func (s *stage) checkFailedInvocations(outcome *workpb.Outcome) *facts.JobFailure {
	if s.plan.GetInvocations() == nil || !s.mayCompleteWithRange(model.RangeFromProto(outcome.Range)) ||
		!s.job.ContinuesAfterFailedInvocations() {
		return nil
	}

	isDeadLetter := outcome.Kind == model.KindDeadLetter
	failed := s.durable.DeadLetterCounters.GetRecordsSkipped() - s.durable.BadRecordsExemptFromLimit
	if isDeadLetter {
		failed += s.job.badRecordsAddedBy(outcome)
	}
	if failed == 0 {
		return nil
	}

	// Fail the job if all invocations failed. An incremental job is exempt, because a bad new file must not block all
	// later runs of that job.
	reason := s.reasonInvocationsMustSucceed()
	allMustSucceed := reason != ""
	allFailed := isDeadLetter && s.allInvocationsFailed()
	if allFailed && (allMustSucceed || !s.job.IsIncremental()) {
		return s.newInvocationsFailure(note.NoInvocationSucceeded.New())
	}
	if !allMustSucceed {
		return nil
	}

	failedInAllStages := s.job.badRecordCount() + s.job.badRecordsAddedBy(outcome)
	return s.newInvocationsFailure(note.InvocationsMissing.New(
		"invocations", english.Plural(int(failed), "invocation", "invocations"),
		"reason", reason,
		"limit", strconv.FormatInt(failedInAllStages, 10),
		"detail", s.formatMaxBadAdvice("--max-bad allows failed invocations"),
	))
}

// formatMaxBadAdvice formats advice about --max-bad for the end of a message. It returns "" if the invocation that the
// stage reports has run out of memory, because that error names a better remedy.
func (s *stage) formatMaxBadAdvice(advice string) string {
	if note.IndicatesOutOfMemory(s.firstFailedInvocation.GetDetail().GetMessage()) {
		return ""
	}
	return " (" + advice + ")"
}

// allInvocationsFailed reports whether all finished ranges of the stage were dead-lettered.
func (s *stage) allInvocationsFailed() bool {
	return s.durable.DoneRanges.PositionCount == s.durable.DeadLetteredRanges.PositionCount && s.job.ProgressBeforeRetry == nil
}

// haveFirstInvocationsAllFailed reports whether the stage's first invocations have all failed. It looks at the first
// invocations in input order, not the first to finish, because failures are often faster than successes. A retry never
// stops early.
func (s *stage) haveFirstInvocationsAllFailed() bool {
	if s.firstFailedInvocation == nil || s.job.LastRetriedAt != 0 || !s.job.ContinuesAfterFailedInvocations() {
		return false
	}
	newItemsDoneUpTo := min(s.durable.DonePrefixEnd, s.job.PreviouslyFailedItemsStart(s.index))
	newInvocations := s.durable.DoneRanges.FirstEndingAfter(newItemsDoneUpTo)
	return s.allInvocationsFailed() && newInvocations >= failFastInvocationCount
}

// badRecordsAddedBy returns the number of an outcome's bad records that count against the job's limit.
func (j *job) badRecordsAddedBy(o *workpb.Outcome) int64 {
	if o.Kind == model.KindDeadLetter && j.IsExemptFromBadRecordLimit(model.RangeFromProto(o.Range), o.Counters) {
		return 0
	}
	return o.Counters.GetRecordsSkipped() - lateDeadLetters(o)
}

// newInvocationsFailure returns the failure of a job that fails because of failed invocations. It includes the details
// of the stage's first failed invocation, if this leader has seen that invocation.
func (s *stage) newInvocationsFailure(cause *pb.Note) *facts.JobFailure {
	failure := &facts.JobFailure{Class: model.ClassRetryable}
	if s.firstFailedInvocation != nil {
		failure = model.ShallowCopy(s.firstFailedInvocation)
	}
	failure.Reason = cause.Text
	failure.ReasonNotes = []*pb.Note{cause}
	return failure
}

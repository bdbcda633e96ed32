package ledger

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// When a batch fails its job, the user sees one error, although the batch may have failed several times, in different
// ways and on different hosts. This file builds that error from a reason, which is the ledger's own explanation, and a
// detail, which is the most informative error that a worker has reported.
//
// A job with a LIMIT may not need the failed batch at all. In that case the batch is parked, and the job continues.

// ReasonFailedPermanently is the reason given for a job that has failed with a permanent error. It is short because the
// worker's error has the full explanation.
const ReasonFailedPermanently = "a batch failed permanently"

const retryBudgetExhaustedSuffix = ", and the job has used up its retry budget"

// failJobWithReason fails a job because of a failed batch. If the job may reach its LIMIT without that batch, the batch
// is parked instead, and the job continues.
func (l *Ledger) failJobWithReason(batch *batch, reason string, causes ...*pb.Note) {
	l.failJobWithError(batch, batch.failure().LastError, reason, causes...)
}

// failJobWithError is like failJobWithReason, but takes a last error that is not in the batch's record.
func (l *Ledger) failJobWithError(batch *batch, lastErr state.AttemptError, reason string, causes ...*pb.Note) {
	if batch.mayBeBeyondRowLimit() {
		l.parkBatch(batch, batchParked)
		return
	}

	stage := batch.stage
	failure := &facts.JobFailure{
		Class:            lastErr.Class,
		Reason:           reason,
		ReasonNotes:      causes,
		Detail:           lastErr.Detail,
		RetriesExhausted: batch.attemptsUsed() >= stage.attemptsPerBatch() || stage.job.exceedsRetryBudget(),
	}
	// The job has no retries, so don't report that its retries are used up. The extra call was not a retry.
	if batch.failure().RetriesExhausted() && stage.userCallTraits().GetRetries() == 0 {
		failure.RetriesExhausted = false
	}
	batch.fillFailureDetails(failure, lastErr.Attempt)

	if first := l.firstLoggedFailure(batch, lastErr.Class); first != nil {
		failure.Class = first.FirstClass
		failure.Detail = first.FirstDetail
		failure.Attempt = 1
	}
	failure.Detail = l.annotateWithTriedHosts(batch, lastErr, failure.Detail)
	l.failJobAtBatch(batch, failure)
}

// failJobWithNote is like failJobWithReason, but takes the reason as a note.
func (l *Ledger) failJobWithNote(batch *batch, cause *pb.Note) {
	l.failJobWithReason(batch, cause.Text, cause)
}

// mayBeBeyondRowLimit reports whether the job may be able to finish without this batch, because earlier batches may
// satisfy its LIMIT.
func (b *batch) mayBeBeyondRowLimit() bool {
	return b.stage.hasRowLimit() && b.from > b.stage.durable.DonePrefixEnd
}

// retryBatchNeededForRowLimit retries a failed batch that was parked, once it turns out that the job's LIMIT needs the
// batch.
func (l *Ledger) retryBatchNeededForRowLimit(stage *stage) {
	neededAt := stage.durable.DonePrefixEnd
	i := stage.batches.FirstEndingAfter(neededAt)
	if i >= len(stage.batches.List) {
		return
	}
	if batch := stage.batches.List[i].Value; batch.phase == batchParked && batch.from == neededAt {
		l.makeBatchReady(batch)
		l.failOrPauseIfIneligible(batch)
	}
}

// fillFailureDetails fills in the fields of a job's failure that identify the batch and its failed attempt.
func (b *batch) fillFailureDetails(failure *facts.JobFailure, attempt uint32) {
	const maxSplits = 100 // how many input splits are kept for replaying the batch
	splits := b.sourceSplits()
	failure.Kind = b.originalKind()
	failure.Range = b.inputRange().Proto()
	failure.Batch = b.number
	failure.Attempt = max(attempt, 1)
	failure.Splits = slices.Clone(splits[:min(len(splits), maxSplits)])
}

// originalKind returns the batch's original kind, even while the batch is being bisected or dead-lettered.
func (b *batch) originalKind() model.LeaseKind {
	if model.IsBisectOrDeadLetterLease(b.kind) {
		return model.KindProcess
	}
	return b.kind
}

// firstLoggedFailure returns the first logged error of a batch, which is usually the cause of the later
// ones. It returns nil if there is none, or if the last error says more.
func (l *Ledger) firstLoggedFailure(batch *batch, last model.OutcomeClass) *state.RangeFailure {
	failure := batch.failure()
	if failure.FirstDetail == nil {
		return nil
	}

	isQuotedInReason := func(c model.OutcomeClass) bool { return model.IsWorkerSpecificFailure(c) && !l.cfg.InProcessWorker }
	switch {
	case verdict.PolicyByClass[last].FailsJob, last == model.ClassCrashed, last == model.ClassExpired, failure.IsIndivisible:
		// The last error is final, or names the bad record.
		return nil
	case last == model.ClassUnavailable, last == model.ClassDiskFull:
		// The last error is the real cause: without the outage or the full disk, the job might have continued.
		return nil
	case isQuotedInReason(last) || isQuotedInReason(failure.FirstClass):
		// failJobForNoEligibleWorker has already put the error into the job's reason.
		return nil
	}
	return failure
}

// annotateWithTriedHosts returns a batch's final error, which may be nil, with the hosts that may have caused it. It
// names the host if the batch has failed on only one. After an outage, it names every host that was tried.
func (l *Ledger) annotateWithTriedHosts(batch *batch, lastErr state.AttemptError, failure *pb.Failure) *pb.Failure {
	hosts := batch.failuresBlamedOnHosts.FailedHosts()
	if failure != nil && len(hosts) > 1 && lastErr.Class == model.ClassUnavailable {
		failure = model.ShallowCopy(failure)
		failure.Message += " (tried on hosts " + strings.Join(hosts, ", ") + ")"
		return failure
	}

	at, isOnly := batch.failuresBlamedOnHosts.SoleFailureLocation()
	if !isOnly || lastErr.Class == model.ClassDiskFull {
		return failure
	}
	mayBeHostsFault := verdict.PolicyByClass[lastErr.Class].ReasonToAvoidHost != "" || batch.isInvocationFailure(lastErr)
	if worker := l.fleet.Get(at.Worker); worker != nil && mayBeHostsFault {
		return l.annotateWithHost(failure, worker)
	}
	return failure
}

// annotateWithHost returns a copy of a failure that names the worker's host, if the cluster may have others. The
// failure may be nil.
func (l *Ledger) annotateWithHost(failure *pb.Failure, worker *workers.Worker) *pb.Failure {
	suffix := " (on host " + worker.Host + ")"
	if failure == nil || worker.Host == "" || strings.HasSuffix(failure.Message, suffix) {
		return failure
	}

	isElsewhere := func(other *workers.Worker) bool {
		return other.IsAttached && other.Host != "" && other.Host != worker.Host
	}
	if l.workerPool(worker) == nil && !l.fleet.AnyWorker(isElsewhere) && !l.fleet.AnyWorker(l.isSSHWorkerStillStarting) {
		return failure
	}

	failure = proto.CloneOf(failure) // the original's bad records may be part of the state
	failure.Message += suffix
	for _, bad := range failure.BadRecords {
		bad.Reason += suffix
	}
	return failure
}

func attemptsExhaustedMessage(batch *batch) string {
	lastErr := batch.failure().LastError
	if lastErr.Class == model.ClassExpired && batch.failure().ConsecutiveLosses > 0 {
		return formatLostBatchReason(batch)
	}
	message := "a batch failed"
	if batch.attemptsUsed() > 1 {
		message += fmt.Sprintf(" %d times", batch.attemptsUsed())
	}
	// No worker has reported this timeout: the ledger itself stopped the attempt.
	if lastErr.Class == model.ClassKilledTime && lastErr.Detail == nil && lastErr.Reason != "" {
		message += ": " + lastErr.Reason
	}
	return message
}

package ledger

import (
	"cmp"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// buildLeaseMessage returns the message that tells a worker what to run and which input to read. The fields are
// documented in session.proto.
func (l *Ledger) buildLeaseMessage(lease *lease) *workpb.Lease {
	batch := lease.batch
	stage := batch.stage
	msg := &workpb.Lease{
		Fence:   lease.fence.Proto(),
		Kind:    batch.kind,
		Range:   batch.inputRange().Proto(),
		Batch:   batch.number,
		Attempt: batch.leasesGranted,

		Slots:                uint32(lease.slots),
		GpuMask:              uint64(lease.gpus),
		SharesSlot:           lease.sharesSlot(),
		Partner:              lease.shufflePartner,
		Timeout:              model.DurationOrNil(l.attemptTimeout(batch)),
		TimeLimitForNewCalls: model.DurationOrNil(lease.timeLimitForNewCalls),

		MayRestart:               batch.mayRestartJob(),
		MayReturnRecords:         lease.mayReturnRecords(),
		MayPostponeRetry:         batch.mayPostponeRetry(),
		ExemptsFailedInvocations: batch.maySkipFailedInvocations(),
		RetriesOnOtherHost:       lease.retriesOnOtherHost,
		FirstRetryNumber:         batch.nextCallRetryNumber(),
		IsLastCall:               batch.failure().RetriesExhausted(),
		HasSuccessfulCall:        stage.hasSuccessfulCall(),
		DeadLetterBudget:         batch.deadLetterBudget(),
		DeadLettersFull:          l.AreDeadLettersFull(stage.job.Job),
	}

	// A search for a bad record needs the failure that led to it.
	if model.IsBisectOrDeadLetterLease(batch.kind) {
		msg.Failure = batch.failure().LastError.Detail
		msg.FailureCount = batch.processingAttemptsUsed()
		msg.FailedAttempt = batch.failure().LastError.Attempt
		if msg.Failure == nil {
			msg.Failure = &pb.Failure{Message: attemptsExhaustedMessage(batch), ExitStatus: -1}
		}
	}

	// The planner needs the size of the fleet to decide how to distribute a query.
	runsPlanner := stage.plan == nil || stage.plan.Replans
	if runsPlanner {
		quota := cmp.Or(stage.job.user.slotQuota, math.MaxInt)
		msg.FleetSlots = uint32(min(l.availableParallelism(stage), quota))
	}
	if batch.kind == model.KindPlan {
		msg.ComparesCopies = stage.job.listings.comparesCopies
		msg.NestedDataRoots = l.nestedDataRoots(lease.worker)
	}

	l.setLeaseInputs(msg, lease)
	return msg
}

// deadLetterBudget returns how many bad records the batch may skip: normally what remains of the job's --max-bad.
func (b *batch) deadLetterBudget() uint64 {
	if b.kind == model.KindDeadLetter && (b.failedInPreviousRun() || b.isChangedInputForNextRun()) {
		return unlimitedBadRecords
	}
	used, limit := uint64(b.stage.job.badRecordCount()), b.stage.maxBadRecords(nil)
	if used >= limit {
		return 0
	}
	return limit - used
}

// setLeaseInputs lists in msg everything that the lease reads.
func (l *Ledger) setLeaseInputs(msg *workpb.Lease, lease *lease) {
	batch := lease.batch
	stage := batch.stage
	if stage.role == roleMerge {
		msg.Inputs = batch.outputsToMerge()
		return
	}

	switch {
	case lease.isStreamExecutor():
		// An executor receives its records from the stream's driver.
	case stage.role == roleStream:
		msg.Inputs = appendIfNotNil(nil, l.checkpointToResume(stage.job))
	default:
		msg.Splits = batch.sourceSplits()
	}

	for _, read := range stage.upstreamReads {
		switch {
		case read.Table != "":
			msg.TableOutputs = append(msg.TableOutputs, &workpb.OutputList{Outputs: batch.upstreamOutputs(read)})
		case stage.readsUpstreamRecords():
			msg.Inputs, msg.InputsFrom = batch.upstreamOutputsInRange()
		default:
			msg.Inputs = batch.upstreamOutputs(read)
		}
	}
}

// outputsToMerge returns the outputs that the batch's own stage has produced within the batch's range.
func (b *batch) outputsToMerge() (outputs []*workpb.Output) {
	done := &b.stage.durable.DoneRanges
	for i := done.FirstEndingAfter(b.from); i < len(done.List) && done.List[i].From < b.to; i++ {
		outputs = appendIfNotNil(outputs, done.List[i].Value)
	}
	return outputs
}

// checkpointToResume returns a stream's latest checkpoint, or else that of the job that it replaces, or else nil.
func (l *Ledger) checkpointToResume(job *job) *workpb.Output {
	if checkpoint := job.LatestCheckpoint(); checkpoint != nil {
		return checkpoint
	}
	if replaced := l.state.Job(model.JobID(job.Settings.ReplacedJob)); replaced != nil {
		return replaced.LatestCheckpoint()
	}
	return nil
}

// sourceSplits returns the parts of the source that a batch reads, if any. If the plan keeps its files in a file list,
// the result has only the first and the last split, without file names.
func (b *batch) sourceSplits() []*workpb.Split {
	stage := b.stage
	jobPlan := b.stage.job.Plan
	switch {
	case !stage.readsSource():
		return nil
	case jobPlan.FileList != nil:
		return stage.layout.FirstAndLastSplit(b.from, b.to)
	}

	splits := stage.layout.Splits(b.from, b.to)
	for _, s := range splits {
		s.Source = model.WithoutCutPoints(jobPlan.Fragments[s.Fragment])
	}
	return splits
}

func appendIfNotNil(list []*workpb.Output, o *workpb.Output) []*workpb.Output {
	if o == nil {
		return list
	}
	return append(list, o)
}

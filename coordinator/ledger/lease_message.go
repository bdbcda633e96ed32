package ledger

import (
	"cmp"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// buildLeaseMessage builds the lease that is sent to the worker.
func (l *Ledger) buildLeaseMessage(lease *lease) *workpb.Lease {
	batch := lease.batch
	stage := batch.stage
	job := batch.stage.job
	msg := &workpb.Lease{
		Fence: lease.fence.Proto(), Kind: batch.kind, Range: batch.inputRange().Proto(), Batch: batch.number, Attempt: batch.leasesGranted,
		Timeout: model.DurationOrNil(l.attemptTimeout(batch)), Slots: uint32(lease.slots), GpuMask: uint64(lease.gpus), MayRestart: batch.mayRestartJob(),
		CallStartWindow: model.DurationOrNil(lease.callStartWindow), SharesSlot: lease.isSlotSharer(), IsLastCall: batch.callRetriesExhausted,
		ExemptsFailedInvocations: batch.maySkipFailedInvocations(),
		MayReturnRecords:         lease.mayReturnRecords(),
		RetriesOnOtherHost:       batch.retriesOnOtherHost,
		MayPostponeRetry:         batch.mayPostponeRetry(),
		FirstRetryNumber:         batch.firstRetryNumber,
		HasSuccessfulCall:        stage.hasSuccessfulCall(),
		Partner:                  lease.shufflePartner,
	}
	if bad, maxBad := uint64(job.badRecordCount()), stage.maxBadRecords(nil); bad < maxBad {
		msg.DeadLetterBudget = maxBad - bad
	}
	if batch.kind == model.KindDeadLetter && (batch.failedInPreviousRun() || batch.isLeftToNextRun()) {
		msg.DeadLetterBudget = unlimitedBadRecords
	}
	if model.IsBadRecordSearch(batch.kind) {
		msg.Failure = batch.lastErr.failure
		msg.FailureCount = batch.attemptsBeforeBisect
		msg.FailedAttempt = batch.lastErr.attemptNumber
		if msg.Failure == nil {
			msg.Failure = &pb.Failure{Message: attemptsExhaustedMessage(batch), ExitStatus: -1}
		}
	}
	if stage.plan == nil || stage.plan.Replans {
		msg.FleetSlots = uint32(min(l.availableParallelism(stage), cmp.Or(job.user.slotQuota, math.MaxInt)))
	}
	switch {
	case stage.role == roleMerge:
		for i := stage.durable.DoneRanges.FirstEndingAfter(batch.from); i < len(stage.durable.DoneRanges.List) && stage.durable.DoneRanges.List[i].From < batch.to; i++ {
			msg.Inputs = appendIfNotNil(msg.Inputs, stage.durable.DoneRanges.List[i].Value)
		}
		return msg
	case lease.isExecutor():
	case stage.role == roleStream:
		checkpoint := job.LatestCheckpoint()
		if old := l.state.Job(model.JobID(job.Settings.ReplacedJob)); checkpoint == nil && old != nil {
			checkpoint = old.LatestCheckpoint()
		}
		msg.Inputs = appendIfNotNil(nil, checkpoint)
	default:
		msg.Splits = batch.sourceSplits()
	}
	for _, read := range stage.upstreamReads {
		switch {
		case read.Table != "":
			msg.TableOutputs = append(msg.TableOutputs, &workpb.OutputList{Outputs: batch.upstreamOutputs(read)})
		case stage.isCutByUpstreamRecords():
			msg.Inputs, msg.InputsFrom = batch.upstreamOutputsInRange()
		default:
			msg.Inputs = batch.upstreamOutputs(read)
		}
	}
	return msg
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

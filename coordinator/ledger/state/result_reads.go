package state

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which parts of a result a client may receive. A client can't take back what it has received, so
// two invariants hold. A part is offered only if nothing can change it, short of a retry, which changes
// Job.FactCountAtLastReset. And a ResultCursor offers each output exactly once, even though the state joins small
// outputs while the job runs. The caller must delay the parts until the facts behind them are durable.

// CanSendResult reports whether a client may receive the finished parts of the job's result. A read-once result is
// sent while the job runs, but a kept result only to a client that follows the job. Such a client also gets the parts
// that were finished before the job failed.
func (job *Job) CanSendResult(follows bool) bool {
	isKept := !job.Settings.ReadOnce
	switch {
	case job.ResultStage() == nil, job.Phase == PhaseCancelled:
		return false
	case job.Phase == PhaseFailed && !(follows && job.hasFinalPartsAfterFailure()):
		return false
	case job.Phase != PhaseDone && isKept && !follows:
		return false
	case job.Phase != PhaseDone && isKept && job.ProgressBeforeRetry != nil: // a failed retry restores the earlier result
		return false
	case job.MayReplan(): // the last stage may still change
		return false
	case job.MayRestartWithWiderTypes() && (isKept || !job.Settings.CanReread): // the column types may still change
		return false
	}
	return !job.MayRestartOnShuffleLoss()
}

// hasFinalPartsAfterFailure reports whether a failed job still has its finished outputs, with column types that were
// not merely guessed.
func (job *Job) hasFinalPartsAfterFailure() bool {
	return job.IsResumable && !job.Settings.IsRestartable
}

// ResultPart is a finished range of a result, together with the object or inline data that contains the outputs of its
// batches. Output is nil if these batches have produced nothing.
type ResultPart struct {
	*workpb.Output
	From, To model.Position
	// OutputsToSkip is how many outputs at the start of the part the client already has.
	OutputsToSkip int64
}

// ResultCursor is a client's position in a result that it reads in source order.
type ResultCursor struct {
	// Position is the end of the parts that were taken so far.
	Position model.Position
	// OutputsToSkip is how many outputs after Position the client already has from an earlier read. It is negative if
	// the client needs outputs of a read-once result that were deleted.
	OutputsToSkip int64

	lastPartOutputs int64 // the number of outputs in the part that ends at Position
}

// NewResultCursor returns the cursor of a client that already has the given number of outputs, counted from the
// beginning of the result.
func (job *Job) NewResultCursor(receivedOutputs int64) ResultCursor {
	return ResultCursor{Position: job.ResultReadPosition, OutputsToSkip: receivedOutputs - job.ResultOutputsRead}
}

// TakeParts returns up to maxParts parts of the result stage, and advances the cursor past them. A part is ready only
// if all parts before it are done too.
func (c *ResultCursor) TakeParts(stage *Stage, maxParts int) (parts []ResultPart) {
	for _, span := range stage.DoneRanges.List[stage.DoneRanges.FirstEndingAfter(c.Position):] {
		if span.To > stage.DonePrefixEnd || len(parts) == maxParts {
			break
		}
		// The last part that was taken has been joined with later outputs since, so its own outputs come again.
		if span.From < c.Position {
			c.OutputsToSkip += c.lastPartOutputs
		}

		outputs := span.Value.GetBatchCount()
		part := ResultPart{Output: span.Value, From: span.From, To: span.To, OutputsToSkip: min(c.OutputsToSkip, outputs)}
		parts = append(parts, part)
		c.Position = span.To
		c.OutputsToSkip -= part.OutputsToSkip
		c.lastPartOutputs = outputs
	}
	return parts
}

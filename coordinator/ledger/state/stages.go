package state

import (
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Stage is the durable progress of a stage. Each position is done, leased or free.
type Stage struct {
	// PositionCount is the number of positions in the stage. Depending on the kind of stage, it is the total extent of
	// the fragments, the number of input records, the number of partitions, or 1.
	PositionCount model.Position
	// ProgressWeight is the stage's estimated part of the job's work, in bytes; 0 for a collecting stage. It is
	// fixed at planning, so the job's progress relies on it only until the stage's time has been measured.
	ProgressWeight int64
	// OutputsDropped means that the stage's outputs were deleted after their last reader finished.
	OutputsDropped bool
	// HasLocalOutputs means that some of the stage's outputs were written to the disks of workers instead of the store.
	HasLocalOutputs bool
	// LeaseHighWater is an upper bound for leases: no leader has leased a position beyond it.
	LeaseHighWater model.Position
	// DoneRanges holds the finished ranges with their outputs. Neighbouring ranges are joined if their outputs are
	// small or absent. The value of a range without output is nil.
	DoneRanges batching.Spans[*workpb.Output]
	// KeepsOutputsSeparate means that the stage's outputs must not be joined, because a client or a consumer reads each
	// output as soon as it is made.
	KeepsOutputsSeparate bool
	// InputStillGrowing means that the stage is a consumer in a pipeline whose producer is not complete, so that
	// PositionCount may still increase.
	InputStillGrowing bool
	// InputQueue holds the producer's outputs that a consumer still needs, indexed by the positions of their records.
	InputQueue batching.Spans[*workpb.Output]

	// FailedRanges holds the unfinished ranges that have failed. Such a range is retried with the same bounds.
	FailedRanges batching.Spans[RangeFailure]
	// StartedAtMostOnceBatches records the leases of batches that must not run twice. An entry stays until the batch's
	// outcome is logged.
	StartedAtMostOnceBatches batching.Spans[*facts.RangeStarted]
	// DonePrefixEnd is the position up to which all positions are done. DonePrefixRecords counts the output records
	// before it.
	DonePrefixEnd     model.Position
	DonePrefixRecords int64
	// OutputBytes is the total size of the outputs in DoneRanges.
	OutputBytes int64
	// MaxBatchPositions caps the batch size after a batch ran out of memory; 0 is no cap. LargestBatchPositions is the
	// size of the largest finished batch.
	MaxBatchPositions, LargestBatchPositions model.Position

	// DeadLetteredRanges holds the ranges that were dead-lettered. DeadLetterCounters is the sum of the counters of
	// these ranges.
	DeadLetteredRanges batching.PositionSet
	DeadLetterCounters *pb.Counters
	// BadRecordsExemptFromLimit counts the items in DeadLetteredRanges that count against no limit; see
	// Job.IsExemptFromBadRecordLimit. In a stream, it counts the late records among the dead letters.
	BadRecordsExemptFromLimit int64
	// DeadLetterPositions holds the positions in Job.DeadLetters of the dead letters that come from this stage.
	DeadLetterPositions batching.PositionSet

	// Counters adds up the counters of the accepted attempts. Facts modify Counters and DeadLetterCounters in place.
	Counters       *pb.Counters
	BatchCount     int64
	MergeCount     int64
	TotalBatchTime model.Duration
	// SuccessCount increases with each finished batch that was not dead-lettered. Only differences between its values
	// have a meaning; see HasSucceededSince.
	SuccessCount int64
	// BatchCountBeforeRetry is the value of BatchCount at the job's last retry.
	BatchCountBeforeRetry int64
	// PastIterationRoundTotals has the stage's counts from the earlier rounds of an iteration. All other counts in
	// Stage cover only the current round.
	PastIterationRoundTotals StageTotals
}

// OutputSpan is a done range with its output.
type OutputSpan = batching.Span[*workpb.Output]

// IsComplete reports whether every position is done.
func (stage *Stage) IsComplete() bool {
	return stage.DoneRanges.PositionCount == stage.PositionCount && !stage.InputStillGrowing
}

// If a scan has more than smallScanBytes bytes, the leader makes its positions available for leases in several steps,
// and logs a LeaseHighWaterSet fact for each step. A new leader then knows that no lease exists beyond the last logged
// step. It can lease these positions at once, without waiting for the previous leader's workers to reconnect.
const (
	smallScanBytes      = 1 << 30
	leaseHighWaterSteps = 16
)

// LeaseHighWaterStep returns by how many positions each LeaseHighWaterSet fact advances Stage.LeaseHighWater.
func (stage *Stage) LeaseHighWaterStep() model.Position {
	return stage.PositionCount/leaseHighWaterSteps + 1
}

func (job *Job) raiseLeaseHighWater(f *facts.LeaseHighWaterSet) error {
	stage, err := job.stageForRange(model.RangeFromProto(f.Range))
	if err != nil {
		return err
	}
	stage.LeaseHighWater = max(stage.LeaseHighWater, model.Position(f.Range.To))
	return nil
}

// ScanStages yields the stages that read fragments, with their numbers.
func (job *Job) ScanStages() iter.Seq2[int, *Stage] {
	return func(yield func(int, *Stage) bool) {
		for n, stage := range job.Stages {
			if model.IsScanStage(job.StagePlan(n)) && !yield(n, stage) {
				return
			}
		}
	}
}

// ScanBatchCount is the number of finished batches of all scanning stages.
func (job *Job) ScanBatchCount() (n int64) {
	for _, stage := range job.ScanStages() {
		n += stage.CumulativeTotals().BatchCount
	}
	return n
}

// anyIncompleteStage reports whether match returns true for any incomplete stage.
func (job *Job) anyIncompleteStage(match func(index int, s *workpb.StagePlan) bool) bool {
	for n := len(job.Stages) - 1; n > 0; n-- {
		if !job.Stages[n].IsComplete() && match(n, job.StagePlan(n)) {
			return true
		}
	}
	return false
}

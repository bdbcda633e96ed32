package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage can read the outputs of earlier, upstream stages. The stage's plan declares these reads. One read, which has
// no table name, is the stage's main input, and the lease lists its outputs in Inputs. The other reads are named
// tables, whose outputs the lease lists in TableOutputs, in the same order as the plan.

// openUpstreamReads opens the outputs of earlier stages that a lease lists. It returns one entry for each element of
// the stage's Reads, in order. For a merge, or a stage without Reads, it returns a single entry with all of the lease's
// inputs.
func (r *Runner) openUpstreamReads(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, upstream *exchange.Reader,
) ([]processor.UpstreamInput, error) {
	stage := job.GetStage()
	tables := lease.GetTableOutputs()
	reads := stage.GetReads()
	if lease.GetKind() == pb.LeaseKind_LEASE_KIND_MERGE || len(reads) == 0 {
		return []processor.UpstreamInput{exchange.ReadAllOutputs(r.outputStore(ctx), lease.GetInputs())}, nil
	}

	// The batch reads the partitions in its range, unless its stage collects the whole input.
	share := exchange.Share{From: lease.GetRange().GetFrom(), To: lease.GetRange().GetTo(), Partitions: int64(stage.GetPartitions())}
	if stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT {
		share = exchange.Share{To: 1, Partitions: 1}
	}

	inputs := make([]exchange.Input, len(reads))
	for i, read := range reads {
		outputs := lease.GetInputs()
		if read.GetTable() != "" {
			if len(tables) == 0 {
				return nil, processor.Fatal("the coordinator sent a lease without the table %s", read.GetTable())
			}
			outputs = tables[0].GetOutputs()
			tables = tables[1:]
		}
		inputs[i] = exchange.Input{Read: read, Outputs: outputs}
	}

	opened, err := upstream.Open(ctx, r.outputStore(ctx), share, inputs...)
	for i := range opened {
		if opened[i].TableName == "" && isBatchedByUpstreamRecords(job) {
			opened[i] = r.upstreamRecordsInRange(ctx, lease)
		}
	}
	return opened, err
}

// isBatchedByUpstreamRecords reports whether the positions of a job's stage are the records of earlier stages.
func isBatchedByUpstreamRecords(job *workpb.JobContext) bool {
	return job.GetStage().GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// upstreamRecordsInRange returns a lease's input records, for a stage whose positions are the records of earlier
// stages.
func (r *Runner) upstreamRecordsInRange(ctx context.Context, lease *workpb.Lease) processor.UpstreamInput {
	first := lease.GetInputsFrom() // the position of the first record in the inputs
	from := lease.GetRange().GetFrom() - first
	to := lease.GetRange().GetTo() - first
	return exchange.ReadRecordRange(r.outputStore(ctx), lease.GetInputs(), from, to)
}

// isOnlyBatchOfStage reports whether a lease is known to be its stage's only batch.
func isOnlyBatchOfStage(lease *workpb.Lease, stage *workpb.StagePlan) bool {
	switch {
	case lease.GetKind() == pb.LeaseKind_LEASE_KIND_MERGE, stage.GetCut().GetSerial():
		return false
	case stage.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS:
		return lease.GetRange().GetTo()-lease.GetRange().GetFrom() == int64(stage.GetPartitions())
	}
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT || stage.GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE
}

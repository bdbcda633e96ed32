package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// stageRole is the purpose of an open stage, such as planning or committing. The ledger sets the role when it opens the
// stage. The role determines how the stage's batches are scheduled.
type stageRole uint8

const (
	roleBatches       stageRole = iota // runs its steps over independent batches
	rolePlan                           // plans a job that is not a stream
	rolePlanStream                     // plans a stream, which needs the stream's first records
	roleMerge                          // merges an earlier stage's outputs before the next stage reads them
	roleStream                         // runs a stream: one driver at a time, from the last checkpoint, plus executors
	rolePrepareCommit                  // any step of the commit except the last
	roleMoveFiles                      // the commit's last step, which moves the files into the output folder
	roleSendToSink                     // sends the result in epochs; can stop, and resume after its last epoch
)

// roleTraits has the properties of each role. See stage.batchKind, stage.isUnbounded and stage.commitsOutput.
var roleTraits = [...]struct {
	batchKind                  model.LeaseKind
	isUnbounded, commitsOutput bool
}{
	roleBatches:       {batchKind: model.KindProcess},
	rolePlan:          {batchKind: model.KindPlan},
	rolePlanStream:    {batchKind: model.KindPlan, isUnbounded: true},
	roleMerge:         {batchKind: model.KindMerge},
	roleStream:        {batchKind: model.KindProcess, isUnbounded: true},
	rolePrepareCommit: {batchKind: model.KindProcess, commitsOutput: true},
	roleMoveFiles:     {batchKind: model.KindProcess, commitsOutput: true},
	roleSendToSink:    {batchKind: model.KindProcess, commitsOutput: true},
}

// roleForStage returns the role of a stage, assuming that its inputs don't have to be merged first.
func roleForStage(job *state.Job, index int) stageRole {
	switch stagePlan := job.StagePlan(index); {
	case index == 0 && job.Settings.IsStream:
		return rolePlanStream
	case index == 0:
		return rolePlan
	case stagePlan.Cut.GetSerial():
		return roleStream
	case model.SendsResultToSink(stagePlan):
		return roleSendToSink
	case stagePlan.Commits && index == len(job.Plan.Stages):
		return roleMoveFiles
	case stagePlan.Commits:
		return rolePrepareCommit
	}
	return roleBatches
}

func (s *stage) batchKind() model.LeaseKind { return roleTraits[s.role].batchKind }

// isUnbounded reports whether the stage's leases may never end, because they wait for a stream's input.
func (s *stage) isUnbounded() bool { return roleTraits[s.role].isUnbounded }

// commitsOutput reports whether the stage is one of the steps that commit the job's output files.
func (s *stage) commitsOutput() bool { return roleTraits[s.role].commitsOutput }

// runsPlanSteps reports whether the stage runs the steps of its plan. Planning and merges don't.
func (s *stage) runsPlanSteps() bool { return s.batchKind() == model.KindProcess }

// grantsLeaseKind reports whether the stage's batches can have leases of a kind.
func (s *stage) grantsLeaseKind(kind model.LeaseKind) bool {
	return kind == s.batchKind() || s.runsPlanSteps() && model.IsBisectOrDeadLetterLease(kind)
}

func (ls *lease) isStreamDriver() bool {
	return ls.batch.stage.role == roleStream && !ls.isStreamExecutor()
}

// isStreamExecutor reports whether the lease is one of a stream's executors.
func (ls *lease) isStreamExecutor() bool { return ls.kind == model.KindExecute }

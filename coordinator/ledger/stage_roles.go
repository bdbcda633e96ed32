package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// role is the purpose of an open stage, such as planning or committing. The ledger sets the role when it opens the
// stage. The role determines how the stage's batches are scheduled.
type role uint8

const (
	roleBatches    role = iota // runs its steps over independent batches
	rolePlan                   // plans a job that is not a stream
	rolePlanStream             // plans a stream, which needs the stream's first records
	roleMerge                  // merges an earlier stage's outputs before the next stage reads them
	roleStream                 // runs a stream: one driver at a time, from the last checkpoint, plus executors
	rolePrepare                // any step of the commit except the last
	rolePlace                  // the commit's last step, which moves the files into the output folder
	roleSend                   // sends the result in epochs; can stop, and resume after its last epoch
)

// roles has the properties of each role. See stage.kind, stage.endless and stage.commits.
var roles = [...]struct {
	kind             model.LeaseKind
	endless, commits bool
}{
	roleBatches:    {kind: model.KindProcess},
	rolePlan:       {kind: model.KindPlan},
	rolePlanStream: {kind: model.KindPlan, endless: true},
	roleMerge:      {kind: model.KindMerge},
	roleStream:     {kind: model.KindProcess, endless: true},
	rolePrepare:    {kind: model.KindProcess, commits: true},
	rolePlace:      {kind: model.KindProcess, commits: true},
	roleSend:       {kind: model.KindProcess, commits: true},
}

// roleOf returns the role of a stage, assuming that its inputs don't have to be merged first.
func roleOf(job *state.Job, index int) role {
	switch p := job.StagePlan(index); {
	case index == 0 && job.Settings.Stream:
		return rolePlanStream
	case index == 0:
		return rolePlan
	case p.Cut.GetSerial():
		return roleStream
	case model.SendsResultToSink(p):
		return roleSend
	case p.Commits && index == len(job.Plan.Stages):
		return rolePlace
	case p.Commits:
		return rolePrepare
	}
	return roleBatches
}

// kind returns the kind of the stage's new batches.
func (s *stage) kind() model.LeaseKind { return roles[s.role].kind }

// endless reports whether the stage's leases may never end, because they wait for a stream's input.
func (s *stage) endless() bool { return roles[s.role].endless }

// commits reports whether the stage is one of the steps that commit the job's output files.
func (s *stage) commits() bool { return roles[s.role].commits }

// runsSteps reports whether the stage runs the steps of its plan. Planning and merges don't.
func (s *stage) runsSteps() bool { return s.kind() == model.KindProcess }

// grants reports whether the stage's batches can have leases of a kind.
func (s *stage) grants(kind model.LeaseKind) bool {
	return kind == s.kind() || s.runsSteps() && model.IsBadRecordSearch(kind)
}

// drives reports whether the lease is a stream's driver.
func (ls *lease) drives() bool { return ls.batch.stage.role == roleStream && !ls.executes() }

// executes reports whether the lease is one of a stream's executors.
func (ls *lease) executes() bool { return ls.kind == model.KindExecute }

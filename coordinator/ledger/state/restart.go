package state

import (
	"cmp"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// MayRestart reports whether the job can start again with wider column types, now or in a later stage. A job can
// restart only once, and only a scanning stage can cause the restart. A restart is also impossible if a client has
// already received rows, and can't discard them.
func (j *Job) MayRestart() bool {
	// A retry of dead letters can't restart the job, because the column types of the existing result must not
	// change.
	firstRun := j.RestartedBy == nil && j.Before == nil
	if !j.Settings.Restartable || !firstRun || j.Phase != PhaseRunning {
		return false
	}
	return j.anyUnfinished(func(stage int, s *workpb.StagePlan) bool {
		streamed := j.Settings.Once && j.ResultStage() == stage && s.Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
		clientKeepsRows := streamed && !j.Settings.Rereads
		return s.Replans || plan.Scans(s) && !clientKeepsRows
	})
}

// restart replaces the job by a new job that has no plan and no outputs. The new job has the same ID, so it keeps
// the submission key, the uploads, and the clients that watch or read it. The argument basis becomes Job.Basis,
// which voids all earlier leases.
func (j *Job) restart(f *facts.JobRestarted, basis uint64) error {
	widens, hasLost := f.Cause != nil && j.MayRestart(), f.LostHolder != "" && j.HasHolders()
	if widens == hasLost {
		return fmt.Errorf("job %d starts again, and may not", j.ID)
	}
	spent := j.Time
	spent.Add(plan.SlotTimeOf(f.Time))
	spent.Useful, spent.Link, spent.Refused = 0, 0, spent.Refused+spent.Useful+spent.Link
	*j = Job{
		ID: j.ID, Key: j.Key, Settings: j.Settings, Spec: j.Spec, Uploads: j.Uploads, Paused: j.Paused,
		Submitted: j.Submitted, Reopened: j.Reopened, Rested: j.Rested, Pauses: j.Pauses, Replanned: j.Replanned,
		Retries: j.Retries, EarlierRetries: j.Retries, Repeats: j.Repeats, Time: spent, Reading: j.Reading, LastRead: j.LastRead,
		RestartedBy: cmp.Or(f.Cause, j.RestartedBy), LostHolder: cmp.Or(f.LostHolder, j.LostHolder), RestartedAt: j.Plan.GetSnapshots(),
		Numbered: f.Numbered, Basis: basis, SupersededBy: j.SupersededBy,
		Phase: PhasePlanning, Stages: []*Stage{{Width: 1, HandedOut: 1}},
	}
	return nil
}

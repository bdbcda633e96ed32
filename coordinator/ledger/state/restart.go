package state

import (
	"cmp"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// MayRestart reports whether the job can start again with wider column types, now or in a later stage. A job can
// restart only once, only from a scanning stage, and only if no client has received rows that it can't discard.
func (j *Job) MayRestart() bool {
	firstRun := j.RestartedBy == nil && j.Before == nil // a retry of dead letters must keep its result's types
	if !j.Settings.Restartable || !firstRun || j.Phase != PhaseRunning {
		return false
	}
	return j.anyUnfinished(func(stage int, s *workpb.StagePlan) bool {
		streamed := j.Settings.Once && j.ResultStage() == stage && s.Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
		clientKeepsRows := streamed && !j.Settings.Rereads
		return s.Replans || plan.Scans(s) && !clientKeepsRows
	})
}

// restart replaces the job by a new one that has no plan and no outputs. The new job keeps the
// ID, so the key, the uploads, the watchers and the readers stay with it. Leases from before basis
// are void.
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

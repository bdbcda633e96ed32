package state

import (
	"cmp"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// MayRestart reports whether the job can start again with wider column types, now or in a later stage. A job can
// restart only once, and only a scanning stage can cause the restart. A restart is also impossible if a client has
// already received rows, and can't discard them.
func (job *Job) MayRestart() bool {
	// A retry of dead letters can't restart the job, because the column types of the existing result must not
	// change.
	firstRun := job.RestartedBy == nil && job.Before == nil
	if !job.Settings.Restartable || !firstRun || job.Phase != PhaseRunning {
		return false
	}
	return job.anyUnfinished(func(index int, s *workpb.StagePlan) bool {
		streamed := job.Settings.Once && job.ResultStage() == index && s.Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
		clientKeepsRows := streamed && !job.Settings.Rereads
		return s.Replans || model.Scans(s) && !clientKeepsRows
	})
}

// restart replaces the job by a new job that has no plan and no outputs. The new job has the same ID, so it keeps
// the submission key, the uploads, and the clients that watch or read it. The argument requiredFacts becomes Job.RequiredFacts,
// which voids all earlier leases.
func (job *Job) restart(f *facts.JobRestarted, requiredFacts uint64) error {
	widens := f.Cause != nil && job.MayRestart()
	hasLost := f.LostShuffleServer != "" && job.HasShuffleServers()
	if widens == hasLost {
		return fmt.Errorf("job %d starts again, and may not", job.ID)
	}
	if hasLost {
		job.LostShuffleServer = f.LostShuffleServer
		job.LostShuffleServers++
	}
	spent := job.Time
	spent.Add(model.SlotTimeOf(f.Time))
	spent.Refused += spent.Useful + spent.Link
	spent.Useful = 0
	spent.Link = 0
	*job = Job{
		ID: job.ID, Key: job.Key, Settings: job.Settings, Spec: job.Spec, Uploads: job.Uploads, Paused: job.Paused,
		Submitted: job.Submitted, Reopened: job.Reopened, Rested: job.Rested, Pauses: job.Pauses, Replanned: job.Replanned,
		Retries: job.Retries, EarlierRetries: job.Retries, Repeats: job.Repeats, Time: spent, Reading: job.Reading, LastRead: job.LastRead,
		RestartedBy:       cmp.Or(f.Cause, job.RestartedBy),
		LostShuffleServer: job.LostShuffleServer, LostShuffleServers: job.LostShuffleServers,
		RestartedAt: job.Plan.GetSnapshots(),
		Numbered:    f.Numbered, RequiredFacts: requiredFacts, SupersededBy: job.SupersededBy,
		Phase: PhasePlanning, Stages: []*Stage{{Width: 1, HandedOut: 1}},
	}
	return nil
}

package state

import (
	"cmp"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// MayRestartWithWiderTypes reports whether the job can start again with wider column types, now or in a later stage. A job can
// restart only once, and only a scanning stage can cause the restart. A restart is also impossible if a client has
// already received rows, and can't discard them.
func (job *Job) MayRestartWithWiderTypes() bool {
	// A retry of dead letters can't restart the job, because the column types of the existing result must not
	// change.
	firstRun := job.TypeWideningFailure == nil && job.ProgressBeforeRetry == nil
	if !job.Settings.IsRestartable || !firstRun || job.Phase != PhaseRunning {
		return false
	}
	return job.anyIncompleteStage(func(index int, s *workpb.StagePlan) bool {
		streamed := job.Settings.ReadOnce && job.ResultStageIndex() == index && s.Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
		clientKeepsRows := streamed && !job.Settings.CanReread
		return s.Replans || model.IsScanStage(s) && !clientKeepsRows
	})
}

// applyJobRestarted replaces the job by a new job that has no plan and no outputs. The new job has the same ID, so it keeps
// the submission key, the uploads, and the clients that watch or read it. The argument requiredFacts becomes Job.RequiredFacts,
// which voids all earlier leases.
func (job *Job) applyJobRestarted(f *facts.JobRestarted, requiredFacts uint64) error {
	widens := f.TypeWideningFailure != nil && job.MayRestartWithWiderTypes()
	hasLost := f.LostShuffleServer != "" && job.HasLocalOutputs()
	if widens == hasLost {
		return fmt.Errorf("job %d starts again, and may not", job.ID)
	}
	if hasLost {
		job.LastLostShuffleServer = f.LostShuffleServer
		job.ShuffleLossRestarts++
	}
	slotTime := job.SlotTime
	slotTime.Add(model.SlotTimeFromProto(f.SlotTime))
	slotTime.Discarded += slotTime.Useful + slotTime.LinkWait
	slotTime.Useful = 0
	slotTime.LinkWait = 0
	*job = Job{
		ID: job.ID, SubmissionKey: job.SubmissionKey, Settings: job.Settings, EncodedSpec: job.EncodedSpec, EncodedUploads: job.EncodedUploads, IsPaused: job.IsPaused,
		SubmittedAt: job.SubmittedAt, ReopenedAt: job.ReopenedAt, TimeAwaitingRetry: job.TimeAwaitingRetry, PauseClock: job.PauseClock, RetryFromScratchCount: job.RetryFromScratchCount,
		RetriedAttempts: job.RetriedAttempts, RetriesBeforeReopen: job.RetriedAttempts, UserVisibleRetries: job.UserVisibleRetries, SlotTime: slotTime, HasReaders: job.HasReaders, ReadersChangedAt: job.ReadersChangedAt,
		TypeWideningFailure:   cmp.Or(f.TypeWideningFailure, job.TypeWideningFailure),
		LastLostShuffleServer: job.LastLostShuffleServer, ShuffleLossRestarts: job.ShuffleLossRestarts,
		PinnedTableSnapshots: job.Plan.GetSnapshots(),
		LastBatchNumber:      f.LastBatchNumber, RequiredFacts: requiredFacts, SupersededBy: job.SupersededBy,
		Phase: PhasePlanning, Stages: []*Stage{{PositionCount: 1, LeaseHighWater: 1}},
	}
	return nil
}

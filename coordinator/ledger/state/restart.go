package state

import (
	"cmp"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A restart discards all progress of a running job, and plans the job again. There are two causes: the inferred column
// types have proved too narrow, or both copies of a shuffle output were lost. Unlike a retry, which the user requests
// after a job has ended, a restart is the ledger's own decision.

// MayRestartWithWiderTypes reports whether the job can start again with wider column types, now or in a later stage. A
// job can restart only once, and only a scanning stage can cause the restart. A restart is also impossible if a client
// has already received rows, and can't discard them.
func (job *Job) MayRestartWithWiderTypes() bool {
	// A retry of dead letters can't restart the job, because the column types of the existing result must not
	// change.
	isFirstRun := job.FailureRequiringWiderTypes == nil && job.ProgressBeforeRetry == nil
	if !job.Settings.IsRestartable || !isFirstRun || job.Phase != PhaseRunning {
		return false
	}

	return job.anyIncompleteStage(func(index int, s *workpb.StagePlan) bool {
		streamed := job.Settings.ReadOnce && job.ResultStageIndex() == index && s.Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
		clientKeepsRows := streamed && !job.Settings.CanReread
		return s.Replans || model.IsScanStage(s) && !clientKeepsRows
	})
}

// applyJobRestarted replaces the job by a new job that has no plan and no outputs. The new job has the same ID, so it
// keeps the submission key, the uploads, and the clients that watch or read it. The argument requiredFacts becomes
// Job.FactCountAtLastReset, which voids all earlier leases.
func (job *Job) applyJobRestarted(f *facts.JobRestarted, requiredFacts uint64) error {
	// A restart must have exactly one valid cause.
	widensTypes := f.FailureRequiringWiderTypes != nil && job.MayRestartWithWiderTypes()
	lostOutputs := f.LostShuffleServer != "" && job.HasLocalOutputs()
	if widensTypes == lostOutputs {
		return fmt.Errorf("job %d starts again, and may not", job.ID)
	}
	if lostOutputs {
		job.LastLostShuffleServer = f.LostShuffleServer
		job.ShuffleLossRestarts++
	}

	// All work so far was in vain.
	slotTime := job.SlotTime
	slotTime.Add(model.SlotTimeFromProto(f.SlotTime))
	slotTime.Discarded += slotTime.Useful + slotTime.NetworkWait + slotTime.Loading
	slotTime.Useful = 0
	slotTime.Loading = 0
	slotTime.NetworkWait = 0

	*job = Job{
		// The submission and its clients are unchanged.
		ID:                      job.ID,
		SubmissionKey:           job.SubmissionKey,
		Settings:                job.Settings,
		EncodedSpec:             job.EncodedSpec,
		EncodedUploads:          job.EncodedUploads,
		IsPaused:                job.IsPaused,
		HasReadingClients:       job.HasReadingClients,
		ReadingClientsChangedAt: job.ReadingClientsChangedAt,
		SupersededBy:            job.SupersededBy,

		// The history carries over.
		SubmittedAt:                job.SubmittedAt,
		LastRetriedAt:              job.LastRetriedAt,
		TimeAwaitingRetry:          job.TimeAwaitingRetry,
		PauseClock:                 job.PauseClock,
		LastActiveAt:               job.LastActiveAt,
		Outages:                    job.Outages,
		RetryFromScratchCount:      job.RetryFromScratchCount,
		RetriedAttempts:            job.RetriedAttempts,
		RetriedAttemptsAtJobRetry:  job.RetriedAttempts,
		UserVisibleRetries:         job.UserVisibleRetries,
		Warnings:                   job.Warnings,
		SpansTerms:                 job.SpansTerms,
		SlotTime:                   slotTime,
		FailureRequiringWiderTypes: cmp.Or(f.FailureRequiringWiderTypes, job.FailureRequiringWiderTypes),
		LastLostShuffleServer:      job.LastLostShuffleServer,
		ShuffleLossRestarts:        job.ShuffleLossRestarts,

		// The new run begins with planning.
		PinnedTableSnapshots: job.Plan.GetSnapshots(),
		LastBatchNumber:      f.LastBatchNumber,
		FactCountAtLastReset: requiredFacts,
		Phase:                PhasePlanning,
		Stages:               []*Stage{newSingleBatchStage()},
	}
	return nil
}

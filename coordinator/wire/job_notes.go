package wire

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A note is a structured message that tells a job's user about something noteworthy, such as a restart. This file
// collects the notes that a job has recorded, and derives further ones from its state.

// maxIneligibleWorkersShown limits how many workers are listed in a job's notes as unable to run the job.
const maxIneligibleWorkersShown = 5

// buildJobNotes returns all notes to show for a job. They include the notes from the planner and from attempts. They
// also explain a restart, workers that can't run the job, attempts that were lost with their workers, and a
// cancellation.
func buildJobNotes(job placement.JobView) []*pb.Note {
	notes := note.AppendUnique(slices.Clip(job.Plan.GetNotes()), job.Stats.Counters.GetNotes()...)
	notes = note.AppendUnique(notes, job.Stats.StreamStatus.GetNotes()...)
	notes = append(notes, job.Warnings...)
	notes = append(notes, job.PlanningNotes...)

	if job.FailureRequiringWiderTypes != nil {
		// Put the note about the restart first, because the planner's notes may report that it has widened the
		// types further.
		notes = append([]*pb.Note{protocol.WideningRestartNote(job.FailureRequiringWiderTypes.Widenings)}, notes...)
	}
	if job.ShuffleLossRestarts >= state.MaxShuffleLossRestarts {
		notes = append(notes, note.LostShuffleServers.New("worker", job.LastLostShuffleServer))
	} else if job.ShuffleLossRestarts > 0 {
		notes = append(notes, note.LostShuffleServer.New("worker", job.LastLostShuffleServer))
	}

	for _, ineligible := range job.IneligibleWorkers[:min(len(job.IneligibleWorkers), maxIneligibleWorkersShown)] {
		detail := fmt.Sprintf("worker %s gets no batches of this job: %s", ineligible.Worker, ineligible.Reason)
		notes = append(notes, note.Scheduling.New("detail", detail))
	}
	if more := len(job.IneligibleWorkers) - maxIneligibleWorkersShown; more > 0 {
		notes = append(notes, note.Scheduling.New("detail", fmt.Sprintf("and %d more workers", more)))
	}
	if job.LostAttempts.Count > 0 {
		notes = append(notes, note.Scheduling.New("detail", job.LostAttempts.String()))
	}
	if job.LacksWorkerForSpeculation {
		notes = append(notes, note.SpeculationNeedsWorker.New())
	}

	notes = append(notes, buildDelayWarnings(job.Job)...)
	notes = append(notes, buildRetryWarnings(job.Job)...)
	switch {
	case job.Failure == nil:
	case job.Phase == state.PhaseCancelled && job.Failure.Reason != "":
		notes = append(notes, note.Cancelled.New("reason", job.Failure.Reason))
	case job.Phase == state.PhaseDone:
		notes = append(notes, note.Scheduling.New("detail", formatDeadLetterRetryFailure(job.Failure)))
	}
	return notes
}

// buildDelayWarnings returns a warning if a finite job's delay doesn't space out the work that the user probably means.
func buildDelayWarnings(j *state.Job) []*pb.Note {
	if j.Settings.BatchDelay == nil {
		return nil
	}

	var inputStages []int
	for n := 1; n < len(j.Stages); n++ {
		switch plan := j.StagePlan(n); {
		case model.ReadsJobInput(j.Plan, plan):
			inputStages = append(inputStages, n)
		case model.RunsUserCode(plan) && !plan.GetCommits() && !j.IsPipelineConsumer(n):
			return []*pb.Note{note.DelayBeforeStage.New("stage", model.StageLabel(j.Plan, n))}
		}
	}
	if len(inputStages) != 1 {
		return nil
	}

	plan := j.StagePlan(inputStages[0])
	stage := j.Stages[inputStages[0]]
	fragments := j.Plan.GetFragments()
	readsOneWholeFile := model.IsScanStage(plan) && len(fragments) == 1 && (fragments[0].GetWhole() || plan.GetCut().GetWholeFiles())
	hasRunOneBatch := stage.IsComplete() && stage.CumulativeTotals().BatchCount == 1
	mayStopEarly := plan.GetCalls().GetMayStop()
	if hasRunOneBatch || !mayStopEarly && (readsOneWholeFile || model.HasIndivisibleBatches(plan)) {
		reason := cmp.Or(strings.TrimPrefix(plan.GetReason(), protocol.SingleBatchReasonPrefix), "set a smaller --batch")
		return []*pb.Note{note.DelayWithOneBatch.New("reason", reason)}
	}

	// Batches of calls grow by themselves, so the calls start in bursts.
	isOneItemEach := plan.GetByItem() || plan.GetCalls().GetOneCall() || plan.GetCut().GetMaxFiles() > 0
	if plan.GetCalls() != nil && !plan.GetCut().GetRule().IsFixed() && !isOneItemEach {
		return []*pb.Note{note.DelayBetweenBatches.New()}
	}
	return nil
}

// buildRetryWarnings returns a warning about retrying an ended job. It returns nil if a retry would simply run the
// missing work.
func buildRetryWarnings(j *state.Job) []*pb.Note {
	switch {
	case j.NeedsFullOutputRebuild():
		return []*pb.Note{note.RetryCannotAdd.New()}
	case !j.CanBeRetried():
		return nil
	case j.HasLocalOutputs():
		return []*pb.Note{note.RetryStartsOver.New()}
	}

	repeatingStage, _ := j.LastStageWhoseCallsRetryRepeats()
	repeatsCalls := repeatingStage != 0
	if !repeatsCalls && j.RetryReordersPipelineRecords() {
		return []*pb.Note{note.RetryAppends.New()}
	}
	// No warning is needed if no call is repeated. That includes a done job in which each program invocation writes its
	// own output file, because a retry keeps these files.
	if !repeatsCalls || j.Phase == state.PhaseDone && jobspec.FilePerInvocationStage(DecodeSpec(j.EncodedSpec)) != nil {
		return nil
	}
	return []*pb.Note{note.RetryRepeats.New()}
}

// formatDeadLetterRetryFailure returns the note about a failed retry of dead letters.
func formatDeadLetterRetryFailure(fact *facts.JobFailure) string {
	firstLine, _, _ := strings.Cut(jobFailureToProto(fact).GetMessage(), "\n")
	return "the retry of the records that were sent to the dead letters has failed, and the result is unchanged: " + firstLine
}

package ledger

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A successful attempt can still reveal that its job must fail: the plan that it returns may be invalid, it may have
// skipped too many bad records, or it may show that a query's columns are wrong. This file contains those checks.

// fatalOutcomeReason returns the reason if an outcome must fail its job although the attempt succeeded. Otherwise it
// returns "".
func (j *job) fatalOutcomeReason(outcome *workpb.Outcome) string {
	if outcome.Kind == model.KindPlan {
		if outcome.Plan == nil {
			return "the planner gave no plan"
		}
		if err := model.ValidatePlan(outcome.Plan); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.ProgressBeforeRetry != nil && !j.DropNewFilesAndComparePlan(outcome.Plan) {
			return "the input has changed since the records were dead-lettered: put it back as it was, or start a new job"
		}
		if j.ProgressBeforeRetry != nil {
			if name := model.ChangedGoFunction(j.Plan, outcome.Plan); name != "" {
				return fmt.Sprintf("the key, value or result types of the Go function %s have changed since the records were "+
					"dead-lettered: retry with a build that has the earlier types, or start a new job", name)
			}
		}
	}

	if outcome.Kind == model.KindProcess && outcome.Plan != nil {
		stageIndex := model.RangeFromProto(outcome.Range).Stage
		if err := j.ValidateReplannedStages(stageIndex, outcome.Plan); err != nil {
			return fmt.Sprintf("the new plan of stage %s is broken: %v", j.StagePlan(stageIndex).Name, err)
		}
	}

	if outcome.Kind == model.KindBisect && !hasValidCuts(outcome) {
		return fmt.Sprintf("a batch can't be cut at %v", outcome.SplitPoints)
	}
	return j.checkBadRecordLimit(outcome).GetText()
}

// hasValidCuts reports whether an outcome has at most two cuts, in ascending order and inside its batch.
func hasValidCuts(outcome *workpb.Outcome) bool {
	last := outcome.Range.From
	for _, at := range outcome.SplitPoints {
		if at <= last || at >= outcome.Range.To {
			return false
		}
		last = at
	}
	return len(outcome.SplitPoints) <= 2
}

// checkBadRecordLimit checks whether an outcome's bad records take the job over its limit. If so, it returns a note
// that explains the failure. Otherwise it returns nil.
func (j *job) checkBadRecordLimit(outcome *workpb.Outcome) *pb.Note {
	bad := j.badRecordCount() + j.badRecordsAddedBy(outcome)
	if bad == 0 || j.ContinuesAfterFailedInvocations() {
		return nil
	}
	stage := j.openStageAt(int(outcome.Range.Stage))
	if uint64(bad) > stage.maxBadRecords(outcome) || stage.completesConsumerOverLimit(outcome) {
		return tooManyBadRecordsNote(bad, j.BadRecordLimit())
	}
	return nil
}

// completesConsumerOverLimit reports whether an outcome completes a later stage of its pipeline that has more bad
// records than the job's percentage allows.
func (s *stage) completesConsumerOverLimit(outcome *workpb.Outcome) bool {
	isOverLimit := func(completed *stage) bool {
		skipped := uint64(completed.durable.Counters.GetRecordsSkipped())
		return completed != s && skipped > completed.pipelineBadRecordAllowance(outcome)
	}
	return s.job.BadRecordLimit().MaxFraction > 0 && slices.ContainsFunc(s.stagesCompletedBy(outcome), isOverLimit)
}

// checkQueryColumns checks a query over a function's results, whose columns are not declared and so become known only
// as batches finish. It returns a note that explains the failure if a column has mixed types or is misspelled, and
// otherwise nil.
func (s *stage) checkQueryColumns(outcome *workpb.Outcome) *pb.Note {
	if slices.ContainsFunc(outcome.Counters.GetNotes(), note.IsColumnReport) {
		notes := note.MergeAttemptNotes(s.durable.Counters.GetNotes(), outcome.Counters.GetNotes()...)
		if mixed := note.FindMixedTypesError(notes); mixed != nil {
			return mixed
		}
	}
	return s.checkMisspelledColumns(outcome)
}

// checkMisspelledColumns returns a note if the outcome completes a query that uses a column which never appeared in the
// input. Otherwise it returns nil.
func (s *stage) checkMisspelledColumns(outcome *workpb.Outcome) *pb.Note {
	durable := s.durable
	completed := s.stagesCompletedBy(outcome)
	if len(completed) == 0 || s.job.ProgressBeforeRetry != nil {
		return nil
	}

	notes := note.MergeAttemptNotes(durable.Counters.GetNotes(), outcome.Counters.GetNotes()...)
	// Include the notes of other complete stages, which may have ended through a LIMIT or at the end of their input.
	for _, other := range s.job.Stages {
		if other != durable && other.IsComplete() {
			notes = slices.Concat(notes, other.Counters.GetNotes())
		}
	}
	for _, consumer := range completed[1:] {
		notes = slices.Concat(notes, consumer.durable.Counters.GetNotes())
	}
	return note.FindUnknownColumnError(notes)
}

package ledger

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fatalOutcomeReason returns the reason if an outcome must fail its job although the attempt succeeded. Otherwise it returns
// "".
func (j *job) fatalOutcomeReason(outcome *workpb.Outcome) string {
	r := model.RangeFromProto(outcome.Range)
	if outcome.Kind == model.KindPlan {
		if outcome.Plan == nil {
			return "the planner gave no plan"
		}
		if err := model.ValidatePlan(outcome.Plan); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.ProgressBeforeRetry != nil && !j.PruneAndComparePlan(outcome.Plan) {
			return "the input has changed since the records were dead-lettered: put it back as it was, or start a new job"
		}
	}
	if outcome.Kind == model.KindProcess && outcome.Plan != nil {
		if err := j.ValidateTailStages(r.Stage, outcome.Plan); err != nil {
			return fmt.Sprintf("the new plan of stage %s is broken: %v", j.StagePlan(r.Stage).Name, err)
		}
	}
	if outcome.Kind == model.KindBisect && !hasValidCuts(outcome) {
		return fmt.Sprintf("a batch can't be cut at %v", outcome.SplitPoints)
	}
	return j.checkBadRecordLimit(outcome).GetText()
}

// hasValidCuts reports whether an outcome has at most two cuts, in ascending order and inside its batch.
func hasValidCuts(o *workpb.Outcome) bool {
	last := o.Range.From
	for _, at := range o.SplitPoints {
		if at <= last || at >= o.Range.To {
			return false
		}
		last = at
	}
	return len(o.SplitPoints) <= 2
}

// checkBadRecordLimit checks whether an outcome's bad records take the job over its limit. If so, it returns a note that
// explains the failure. Otherwise it returns nil.
func (j *job) checkBadRecordLimit(o *workpb.Outcome) *pb.Note {
	if bad := j.badRecordCount() + j.badRecordsAddedBy(o); bad > 0 &&
		uint64(bad) > j.openStageAt(int(o.Range.Stage)).maxBadRecords(o) && !j.ExemptsFailedInvocations() {
		return tooManyBadRecordsNote(bad, j.BadRecordLimit())
	}
	return nil
}

// checkQueryColumns returns an error if an outcome, together with the earlier ones, shows that a query over a function's
// undeclared results has no reliable answer. Otherwise it returns nil.
func (s *stage) checkQueryColumns(o *workpb.Outcome) *pb.Note {
	if slices.ContainsFunc(o.Counters.GetNotes(), note.IsSighting) {
		if mixed := note.MixedTypes(note.Gather(s.durable.Counters.GetNotes(), o.Counters.GetNotes()...)); mixed != nil {
			return mixed
		}
	}
	return s.checkMisspelledColumns(o)
}

// checkMisspelledColumns looks for misspelled column names when an outcome completes its stage. It returns an error if a
// completed query uses a column that never appeared in the input. Otherwise it returns nil.
func (s *stage) checkMisspelledColumns(o *workpb.Outcome) *pb.Note {
	r := model.RangeFromProto(o.Range)
	durable := s.durable
	if completes := durable.DoneRanges.PositionCount+r.To-r.From == durable.PositionCount && !durable.InputStillGrowing; !completes || s.job.ProgressBeforeRetry != nil {
		return nil
	}
	notes := note.Gather(durable.Counters.GetNotes(), o.Counters.GetNotes()...)
	// Include the notes of other complete stages, which may have ended through a LIMIT or at the end of their
	// input.
	for _, other := range s.job.Stages {
		if other != durable && other.IsComplete() {
			notes = slices.Concat(notes, other.Counters.GetNotes())
		}
	}
	return note.Misspelled(notes)
}

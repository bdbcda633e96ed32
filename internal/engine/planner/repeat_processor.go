package planner

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// RepeatProcessor is the processor of a RepeatStep. It decides whether another round runs.
type RepeatProcessor struct {
	// Step describes the round that ends.
	Step *workpb.RepeatStep
}

// Run checks whether the iteration is done, and if so reports this round as the last. Otherwise the coordinator
// runs another round.
func (r RepeatProcessor) Run(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) (err error) {
	step := r.Step
	isLast := step.GetRound() >= step.GetMaxRounds()
	done := isLast
	if step.GetUntil() {
		if done, err = readUntilResult(ctx, a.Stage, in); err != nil {
			return err
		}
	}

	if isLast && !done {
		return processor.Fatal("stage %s: `until` is not true after %s: raise max_rounds, or leave out `until` to accept the state after the last round",
			a.Stage, note.FormatCount(int64(step.GetRound()), "round"))
	}
	a.AddToCounter("rounds of "+a.Stage, 1)
	if done {
		a.MarkLastBatch()
	}
	return nil
}

// Close does nothing.
func (RepeatProcessor) Close() error { return nil }

// readUntilResult reads the result of the `until` query. NULL and an empty result count as false.
func readUntilResult(ctx context.Context, stage string, in processor.Input) (answer bool, err error) {
	rows := int64(0)
	for _, part := range in.Parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return false, err
			}
			rows += batch.NumRows()
			if rows > 1 {
				return false, processor.Fatal("stage %s: `until` returns several rows: make it one with an aggregate, such as bool_and or max", stage)
			}
			if values, ok := batch.Column(0).(*array.Boolean); ok && values.Len() == 1 {
				answer = values.IsValid(0) && values.Value(0)
			}
		}
	}
	return answer, nil
}

package planner

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow/array"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// RoundEnd is the processor of a RepeatStep. It decides whether another round runs, and plans it.
type RoundEnd struct {
	// Step describes the round that ends.
	Step *pb.RepeatStep
	// Stages are all stages of the plan.
	Stages []*pb.StagePlan
}

// Run inserts the next round into the plan, unless the iteration is done.
func (r RoundEnd) Run(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) (err error) {
	step := r.Step
	if step.GetFirst() < 1 || step.GetFirst() > step.GetLast() || int(step.GetLast()) > len(r.Stages) {
		return Forged("it repeats the stages %d to %d of %d", step.GetFirst(), step.GetLast(), len(r.Stages))
	}
	isLast := step.GetRound() >= step.GetMaxRounds()
	done := isLast
	if step.GetUntil() {
		if done, err = isTrue(ctx, a.Stage, in); err != nil {
			return err
		}
	}
	if isLast && !done {
		return processor.Fatal("stage %s: `until` is not true after %s: raise max_rounds, or leave out `until` to accept the state after the last round",
			a.Stage, plural(int64(step.GetRound()), "round"))
	}
	if a.Count("rounds of "+a.Stage, 1); !done {
		a.Replan(r.nextRound())
	}
	return nil
}

// Close does nothing.
func (RoundEnd) Close() error { return nil }

// isTrue reads the answer of `until`. NULL and no row count as false.
func isTrue(ctx context.Context, stage string, in processor.Input) (answer bool, err error) {
	rows := int64(0)
	for _, part := range in.Parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return false, err
			}
			if rows += batch.NumRows(); rows > 1 {
				return false, processor.Fatal("stage %s: `until` returns several rows: make it one with an aggregate, such as bool_and or max", stage)
			}
			if values, ok := batch.Column(0).(*array.Boolean); ok && values.Len() == 1 {
				answer = values.IsValid(0) && values.Value(0)
			}
		}
	}
	return answer, nil
}

// nextRound returns a copy of the round, and then the stages after it. In both, the stage numbers
// move by one round.
func (r RoundEnd) nextRound() []*pb.StagePlan {
	first, length := r.Step.GetFirst(), r.Step.GetLast()-r.Step.GetFirst()+1
	stages := slices.Clone(r.Stages[first-1:])
	for i, stage := range stages {
		stages[i] = renumbered(stage, func(n uint32) uint32 {
			if n == r.Step.GetBefore() {
				return r.Step.GetAfter()
			} else if n >= first {
				return n + length
			}
			return n
		})
	}
	for _, step := range stages[length-1].GetSteps() {
		if repeat := step.GetRepeat(); repeat != nil {
			repeat.Round++
		}
	}
	return stages
}

// renumbered returns a copy of a stage in which all numbers of stages are changed.
func renumbered(stage *pb.StagePlan, change func(uint32) uint32) *pb.StagePlan {
	stage = proto.CloneOf(stage)
	for _, read := range stage.GetReads() {
		for i, n := range read.GetStages() {
			read.Stages[i] = change(n)
		}
	}
	for _, step := range stage.GetSteps() {
		if r := step.GetRepeat(); r != nil {
			r.First, r.Last, r.Before, r.After = change(r.GetFirst()), change(r.GetLast()), change(r.GetBefore()), change(r.GetAfter())
		}
	}
	return stage
}

package attempt

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// produceKeyedOutput runs a stage that writes one record for each partition number. The record's value is 10 times that
// number.
func (b *runnerFixture) produceKeyedOutput(name string, partitions ...uint32) *workpb.Output {
	b.stepsByFunction[name] = stepFunc(func(_ context.Context, _ *processor.Attempt, _ processor.Input, out processor.Output) error {
		number := arrow.PrimitiveTypes.Uint32
		records := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: number}, {Name: "key", Type: number}}, nil))
		for _, p := range partitions {
			records.Field(0).(*array.Uint32Builder).Append(10 * p)
			records.Field(1).(*array.Uint32Builder).Append(p)
		}
		return out.WriteRecords(records.NewRecordBatch())
	})
	c := newJobContext(functionStep(name))
	c.Stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	return b.requireDone(b.runLease(c))
}

// listValues lists all values of some parts.
func listValues(ctx context.Context, parts []processor.Part) (list []string) {
	for _, part := range parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return append(list, err.Error())
			}
			for _, column := range batch.Columns() {
				for row := range column.Len() {
					list = append(list, column.ValueStr(row))
				}
			}
		}
	}
	return list
}

func TestProcessLease_ReadsOnlyItsPartitions(t *testing.T) {
	b := newRunnerFixture(t)
	x, y := b.produceKeyedOutput("x", 0, 1, 2, 3), b.produceKeyedOutput("y", 2, 3)
	b.stepsByFunction["show"] = stepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		fmt.Fprint(out, a.IsOnlyBatch, listValues(ctx, in.Parts))
		for _, read := range a.UpstreamInputs[1:] {
			fmt.Fprint(out, " ", read.TableName, listValues(ctx, read.Parts), read.TotalRecords, read.BroadcastID != "")
		}
		return nil
	})
	c := newJobContext(functionStep("show"))
	c.Stage.Input, c.Stage.Partitions = workpb.StageInput_STAGE_INPUT_PARTITIONS, 4
	c.Stage.Reads = []*workpb.StageRead{{Mode: workpb.ReadMode_READ_MODE_HASH}, {Mode: workpb.ReadMode_READ_MODE_HASH, Table: "h"}, {Table: "all"}}
	for share, want := range map[[2]int64]string{
		// This batch has one of four partitions, so it gets a quarter of the records that are divided by hash.
		{0, 1}: "false [0 10] h[] 2 false all[0 10 20 30] 4 true",
		{1, 3}: "false [20 20] h[20] 2 false all[0 10 20 30] 4 true",
		{0, 4}: "true [0 10 20 30 20 30] h[20 30] 2 false all[0 10 20 30] 4 true",
	} {
		got := b.readOutputs(b.requireDone(b.runLease(c, withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, x, y), func(l *workpb.Lease) {
			l.Range.From, l.Range.To, l.TableOutputs = share[0], share[1], []*workpb.OutputList{{Outputs: []*workpb.Output{y}}, {Outputs: []*workpb.Output{x}}}
		})))
		if got != want {
			t.Errorf("%v: got %s, want %s", share, got, want)
		}
	}
	o := b.runLease(c, withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, x), func(l *workpb.Lease) { l.Range.From, l.Range.To = 0, 1 })
	if !strings.Contains(o.GetFailure().GetMessage(), "a lease without the table h") {
		t.Errorf("got %v", o)
	}
}

// closeCounter is a step that counts the calls of Close.
type closeCounter struct {
	stepFunc
	closed int
}

func (c *closeCounter) Close() error {
	c.closed++
	return nil
}

func TestProcessLease_ReplansWithMeasuredSizes(t *testing.T) {
	b := newRunnerFixture(t)
	x := b.produceKeyedOutput("x", 0, 1, 2)
	step := &closeCounter{stepFunc: func(_ context.Context, a *processor.Attempt, _ processor.Input, out processor.Output) error {
		a.ReplaceLaterStages([]*workpb.StagePlan{{Name: fmt.Sprint(a.UpstreamInputs[0].TotalRecords, a.UpstreamInputs[0].TotalBytes)}})
		_, err := fmt.Fprint(out, "ignored")
		return err
	}}
	b.stepsByFunction["replan"] = step
	c := newJobContext(functionStep("replan"))
	c.Stage.Input, c.Stage.Replans, c.Stage.Reads = workpb.StageInput_STAGE_INPUT_COLLECT, true, []*workpb.StageRead{{}}
	o := b.runLease(c, withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, x, x))
	if b.requireDone(o) != nil || len(o.GetPlan().GetStages()) != 1 {
		t.Fatalf("got %v", o)
	}
	if next := o.GetPlan().GetStages()[0]; next.GetName() != fmt.Sprint(6, 2*x.GetBytes()) || !slices.Contains(next.GetRequires(), protocol.PlanVersionRequirement()) {
		t.Errorf("got %v", next)
	}
	// The step must stay open while batches of its own stage run. It must be closed when a batch of the next stage
	// runs.
	b.stepsByFunction["next"] = stepFunc(func(context.Context, *processor.Attempt, processor.Input, processor.Output) error { return nil })
	c = newJobContext(functionStep("next"))
	c.Stage.Reads = []*workpb.StageRead{{}}
	for closed, stage := range []uint32{1, 2} {
		b.requireDone(b.runLease(c, func(l *workpb.Lease) { l.Range.Stage = stage }))
		if step.closed != closed {
			t.Errorf("in stage %d, the step was closed %d times", stage, step.closed)
		}
	}
}

func TestStageCache_ClosesStepsThatEndLoopRounds(t *testing.T) {
	b := newRunnerFixture(t)
	step := &closeCounter{stepFunc: func(context.Context, *processor.Attempt, processor.Input, processor.Output) error { return nil }}
	b.NewStep = func(*workpb.JobContext, *workpb.Step) (processor.Step, error) { return step, nil }
	for round := range uint32(3) {
		b.requireDone(b.runLease(newJobContext(&workpb.Step{Processor: &workpb.Step_Repeat{Repeat: &workpb.RepeatStep{Round: round + 1}}})))
	}
	if step.closed != 3 {
		t.Errorf("got %d closed steps after 3 rounds, want 3", step.closed)
	}
}

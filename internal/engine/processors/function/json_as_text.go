package function

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// WithJSONAsText makes a function's step write nested values as plain text instead of as the type JSON. It is used
// for the stages that protocol.WritesJSONAsText describes.
func WithJSONAsText(step processor.Step) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		return step.Run(ctx, a, in, untaggedOutput{out})
	})
}

// ColumnsWithJSONAsText returns a function's result columns as WithJSONAsText writes them.
func ColumnsWithJSONAsText(columns []*workpb.Column) (changed []*workpb.Column) {
	for _, c := range columns {
		if c.GetType() == "JSON" {
			c = &workpb.Column{Name: c.GetName(), Type: "VARCHAR"}
		}
		changed = append(changed, c)
	}
	return changed
}

type untaggedOutput struct{ processor.Output }

// WriteRecords writes a batch without the type tags of its columns.
func (o untaggedOutput) WriteRecords(batch arrow.RecordBatch) error {
	fields := batch.Schema().Fields()
	for i := range fields {
		fields[i].Metadata = arrow.Metadata{}
	}
	untagged := array.NewRecordBatch(arrow.NewSchema(fields, new(batch.Schema().Metadata())), batch.Columns(), batch.NumRows())
	defer untagged.Release()
	return o.Output.WriteRecords(untagged)
}

package infer

import (
	"cmp"
	"context"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FromExistingOutput treats the files that an output folder already contains as an input, so that a job which adds
// files can match their schema. If r.OpenSQLPlanner is nil, the schemas of files that differ are not unified.
func FromExistingOutput(ctx context.Context, r Request, output *source.ExistingOutput) (*Input, error) {
	plan := &workpb.Plan{Fragments: output.SampledFiles, Columns: output.Columns, Mixed: output.HasMixedSchemas}
	in := &Input{Request: r, sniffResult: &output.SniffResult, plan: plan}
	if r.OpenSQLPlanner == nil || len(output.FileSchemas) == 0 {
		return in, nil
	}
	return in, in.unifyFileSchemas(ctx)
}

// FillExistingSchema records the columns and the partition columns of an output's existing files in step.Existing,
// along with an example value for each partition column. The input must come from FromExistingOutput.
func (in *Input) FillExistingSchema(ctx context.Context, step *workpb.EncodeStep) {
	existing := step.GetExisting()
	for _, c := range in.sniffResult.Columns {
		typ := c.GetType()
		stored := in.TypeFromFileMetadata(func(s *source.FileSchema) string { return format.FindColumn(s.Columns, c.GetName()).GetType() })
		// Keep TIMESTAMP_MS. DuckDB reads it as microseconds, but Polars needs the same unit in all files.
		if !in.isNullTyped(c) && stored != "TIMESTAMP_MS" {
			typ = cmp.Or(format.FindColumn(in.plan.GetColumns(), c.GetName()).GetType(), typ)
		}
		existing.Columns = append(existing.Columns, &workpb.Column{Name: c.GetName(), Type: typ})
	}

	for _, name := range step.GetPartitionBy() {
		values := in.PartitionValues(name)
		typ := ""
		// DuckDB is open only if the files store their types. Only then can they record the partition column's
		// type.
		if in.sqlPlanner != nil {
			typ = cmp.Or(format.FindColumn(existing.GetColumns(), name).GetType(), in.partitionTypeFromMetadata(ctx, name))
		}
		existing.Partitions = append(existing.Partitions, &workpb.Column{
			Name: name, Type: cmp.Or(typ, textreader.InferPartitionType(values)), Guessed: typ == "",
		})
		existing.Examples = append(existing.Examples, strings.ToValidUTF8(cmp.Or(values...), "\ufffd"))
	}
}

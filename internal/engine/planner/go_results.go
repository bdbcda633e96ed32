package planner

import (
	"cmp"
	"context"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides the form in which a Go function receives its records and writes its structs. The latter depends on
// the reader, which is the next stage or the sink. A reader of JSON gets what encoding/json writes (see
// workpb.JsonRows), and only a reader that takes any bytes gets text that is not UTF-8.
//
// An output never mixes two forms of a value. If its first rows came from a plan without Plan.follows_go_json, all later
// plans therefore keep that plan's rules: a struct is written as its function.Info.Flat columns even in JSON, a whole file
// arrives as JSON, and DuckDB reads Parquet if the worker has it.

// goResultsDefinitionKey is the entry of a bookmark's definition that corresponds to Plan.follows_go_json.
const goResultsDefinitionKey = "the form of Go results"

// chooseGoResultRules sets Plan.follows_go_json. It must run before this job's definition is added to the bookmark.
func (p *planner) chooseGoResultRules(context.Context) error {
	callsGo := slices.ContainsFunc(jobspec.FlattenedStages(p.spec), func(s *pb.Stage) bool { return s.GetFunction() != "" })
	earlier := p.job.GetPlan()
	continuesOtherForm := earlier.GetResultFormat() != pb.Format_FORMAT_UNSPECIFIED && !earlier.GetFollowsGoJson()
	if p.bookmark != nil {
		// The bookmark describes the output, which an update may have replaced. A retry still keeps its own results.
		hasOtherForm := p.bookmark.Definition[nestedValuesDefinitionKey] != "" && p.bookmark.Definition[goResultsDefinitionKey] == ""
		continuesOtherForm = hasOtherForm || continuesOtherForm && !p.isStreamUpdate()
	}
	if callsGo && continuesOtherForm {
		return nil
	}

	// Record the choice for other jobs too, if a later run or an update could add a function.
	p.plan.FollowsGoJson = callsGo || p.spec.GetFollow() != nil
	if p.bookmark != nil {
		p.bookmark.Definition[goResultsDefinitionKey] = "encoding/json"
	}
	return nil
}

// goFunctionForOutput returns the variant of a function that writes the columns which the job's output needs.
func (b *stageBuilder) goFunctionForOutput(info function.Info) function.Info {
	if b.plan.GetFollowsGoJson() || info.Flat == nil {
		return info
	}
	return *info.Flat
}

// passesFileContent reports whether a function receives the content of whole files, instead of their rows as JSON.
func (b *stageBuilder) passesFileContent(info function.Info) bool {
	if !info.TakesBytes || !b.plan.GetFollowsGoJson() {
		return false
	}
	if b.lastOutput.isUnreadSource {
		return b.plan.GetFormat() == pb.Format_FORMAT_FILES
	}
	// A query may have selected some of the files, or some of their columns.
	isOtherColumn := func(c *workpb.Column) bool {
		return format.FindColumn(source.FilesFormatColumns(true), c.GetName()).GetType() != c.GetType()
	}
	return format.FindColumn(b.lastOutput.columns, source.ContentColumn) != nil && !slices.ContainsFunc(b.lastOutput.columns, isOtherColumn)
}

// jsonLacksPathColumn reports whether the source is JSON, and a field of the function's records is a column that comes
// from the files' paths.
func (b *stageBuilder) jsonLacksPathColumn(info function.Info) bool {
	isInPath := func(field *workpb.Column) bool { return len(b.source.inferred.PartitionValues(field.GetName())) > 0 }
	isJSON := b.plan.GetFormat() == pb.Format_FORMAT_JSON
	return isJSON && b.source.inferred.HasPathColumns() && slices.ContainsFunc(info.InputColumns, isInPath)
}

// checkBytesColumns refuses to pass a JSON source's string through a query to a field of bytes. Without the query, the
// field would decode Base64, so the query must say what it means.
func (b *stageBuilder) checkBytesColumns(name string, info function.Info) error {
	if b.lastOutput.isUnreadSource || b.plan.GetFormat() != pb.Format_FORMAT_JSON || !b.plan.GetFollowsGoJson() {
		return nil
	}
	for _, field := range info.InputColumns {
		isTextIn := func(columns []*workpb.Column) bool {
			return format.FindColumn(columns, field.GetName()).GetType() == "VARCHAR"
		}
		if field.GetType() == "BLOB" && isTextIn(b.source.columns) && isTextIn(b.lastOutput.columns) {
			return processor.Fatal("function %s: the column %s is a string of JSON, so its field, a []byte, could receive either the text or "+
				"the Base64 in it: select from_base64(%[2]s) or encode(%[2]s)", name, jobspec.QuoteIdentifierIfNeeded(field.GetName()))
		}
	}
	return nil
}

// needsOwnParquetDecoder reports whether a function must read the source without DuckDB, which would drop nanoseconds
// that a worker without SQL passes on. If only DuckDB can read the files for this function, all workers agree anyway.
func (b *stageBuilder) needsOwnParquetDecoder(info function.Info) bool {
	readsParquet := b.lastOutput.isUnreadSource && b.lastOutput.format == pb.Format_FORMAT_PARQUET
	if !readsParquet || !b.plan.GetFollowsGoJson() {
		return false
	}
	hasNanoseconds := slices.ContainsFunc(info.InputColumns, func(field *workpb.Column) bool {
		c := format.FindColumn(b.lastOutput.columns, field.GetName())
		return strings.Contains(c.GetType(), "_NS") || b.source.inferred.QueryLosesNanoseconds(c.GetName())
	})
	return hasNanoseconds && !b.needsSQLToMergeFiles() && !b.needsSQLToFormatColumns(info.ReadTypeForColumn)
}

// goResult describes the structs that a Go function has emitted.
type goResult struct {
	info function.Info
	// steps are the function's phases. The last one writes the result.
	steps []*workpb.FunctionStep
}

// adaptGoResultToNextStage prepares the function that was added last for the stage that reads its result, if any.
func (b *stageBuilder) adaptGoResultToNextStage() {
	next := b.nextUserStage
	reader := pb.Format_FORMAT_ARROW
	switch {
	case next == nil:
		return
	case next.GetExchange() == pb.Exchange_EXCHANGE_SORT:
		reader = pb.Format_FORMAT_LINES
	case next.GetCommand() != "" && jobspec.StageInvocationMode(b.spec, next) != jobspec.InvokePerBatch:
		reader = pb.Format_FORMAT_LINES
	case next.GetCommand() != "":
		reader = commandOptionsWithDefaults(next.GetCommandOptions(), pb.Format_FORMAT_ARROW).GetInputFormat()
	case next.GetFunction() != "":
		info, _ := b.lookupGoFunction(next.GetFunction()) // can't fail: runPlanningPhases has found all functions
		if info.InputColumns != nil || b.passesFileContent(info) {
			b.lastOutput.goResult.allowAnyBytes()
			return
		}
		reader = pb.Format_FORMAT_JSON
	}
	b.adaptGoResultToFormat(reader, nil)
	b.lastOutput.columns = b.lastOutput.physicalColumns()
}

// adaptGoResultToSink prepares a Go function's result, if the last output is one, for a sink with the given format.
func (b *stageBuilder) adaptGoResultToSink(want pb.Format) {
	switch traits := b.sinkTraits; traits.CommitMode {
	case connectorspec.CommitRows:
	case connectorspec.SendMessages:
		if !traits.NeedsColumns || traits.CanReadKeyFromJSON {
			b.adaptGoResultToFormat(pb.Format_FORMAT_JSON, traits.KeyColumns)
		}
	default:
		b.adaptGoResultToFormat(want, b.spec.GetSink().GetFiles().GetPartitionBy())
	}
}

// adaptGoResultToFormat prepares a Go function's result, if the last output is one, for a reader that writes it in a
// format. That reader needs the given columns beside any JSON rows.
func (b *stageBuilder) adaptGoResultToFormat(f pb.Format, routingColumns []string) {
	result := b.lastOutput.goResult
	switch {
	case f == pb.Format_FORMAT_CSV, f == pb.Format_FORMAT_LINES, f == pb.Format_FORMAT_FILES, f == pb.Format_FORMAT_WEBDATASET:
		result.allowAnyBytes()
	case b.writesJSONRows(f):
		rows := &workpb.JsonRows{}
		existing := b.plan.GetFileEncoding().GetExisting().GetColumns()
		for _, c := range result.info.ResultColumns {
			if !slices.ContainsFunc(routingColumns, func(name string) bool { return sqlname.Equal(name, c.GetName()) }) {
				continue
			}
			rows.Columns = append(rows.Columns, c.GetName())
			if b.spec.GetSink().GetFiles() != nil && format.FindColumn(existing, c.GetName()) == nil {
				rows.Omitted = append(rows.Omitted, c.GetName())
			}
		}
		lastOf(result.steps).JsonRows = rows
	}
}

// writesJSONRows reports whether the last output is a Go function's result that needs JSON rows for the given format.
func (b *stageBuilder) writesJSONRows(f pb.Format) bool {
	result := b.lastOutput.goResult
	return f == pb.Format_FORMAT_JSON && result != nil && result.info.NeedsJSONRows && b.plan.GetFollowsGoJson()
}

// allowAnyBytes lets the result's strings contain invalid UTF-8. It does nothing if r is nil.
func (r *goResult) allowAnyBytes() {
	if r == nil {
		return
	}
	for _, step := range r.steps {
		step.ChecksUtf8 = false
	}
}

// physicalColumns returns the columns that the records really have, which are not the result's if they are JSON rows.
func (o stepOutput) physicalColumns() []*workpb.Column {
	if o.goResult == nil || lastOf(o.goResult.steps).GetJsonRows() == nil {
		return o.columns
	}
	routing := lastOf(o.goResult.steps).GetJsonRows().GetColumns()
	columns := slices.DeleteFunc(slices.Clone(o.columns), func(c *workpb.Column) bool { return !slices.Contains(routing, c.GetName()) })
	return append(columns, &workpb.Column{Name: format.JSONRowColumn, Type: "VARCHAR"})
}

// sortResultByPartition is addPartitionSort for the job's result, which may consist of JSON rows.
func (b *stageBuilder) sortResultByPartition(ctx context.Context) error {
	partitionBy := b.spec.GetSink().GetFiles().GetPartitionBy()
	if b.lastOutput.goResult == nil || len(partitionBy) == 0 {
		return b.addPartitionSort(ctx, partitionBy)
	}

	declared := b.lastOutput.columns
	if _, err := sink.PartitionColumnIndexes(format.ColumnNames(declared), partitionBy); err != nil {
		return err
	}
	b.lastOutput.columns = b.lastOutput.physicalColumns()
	err := b.addPartitionSort(ctx, partitionBy)
	b.lastOutput.columns = declared
	return err
}

// conformResultToExistingFiles is conformToExistingFiles for the job's result. JSON rows are written as they are, so
// they must fit the existing files with the keys and the kinds of value that encoding/json gives them.
func (b *stageBuilder) conformResultToExistingFiles(ctx context.Context, step *workpb.EncodeStep) error {
	if !b.writesJSONRows(step.GetFormat()) {
		return b.conformToExistingFiles(ctx, step)
	}

	declared := b.lastOutput.columns
	written := slices.Clone(b.lastOutput.goResult.info.JSONRowKeys)
	for i, c := range written {
		if slices.ContainsFunc(step.GetPartitionBy(), func(name string) bool { return sqlname.Equal(name, c.GetName()) }) {
			written[i] = cmp.Or(format.FindColumn(declared, c.GetName()), c)
		}
	}
	b.lastOutput.columns = written
	err := b.conformToExistingFiles(ctx, step)
	b.lastOutput.columns = declared
	if err != nil {
		return err
	}

	for _, c := range written {
		if old := format.FindColumn(step.GetExisting().GetColumns(), c.GetName()); old != nil && old.GetName() != c.GetName() {
			return processor.Fatal("the key %.100q is spelled %.100q in the folder, so readers would see two columns: "+
				"use that spelling in the field's json tag", c.GetName(), old.GetName())
		}
	}
	return nil
}

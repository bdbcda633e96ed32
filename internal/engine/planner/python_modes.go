package planner

import (
	"context"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// By default, a Python function maps each record to its results. This file plans the other modes: a function that
// receives whole groups (group_by), one that filters its records, and one that sets a single column.

// preparePythonInput adds the steps that convert the current records to the input that a Python function expects.
func (b *stageBuilder) preparePythonInput(ctx context.Context, step *workpb.PythonStep) error {
	o := step.GetOptions()
	if err := b.prepareStatefulFunction(ctx, step); err != nil {
		return err
	}
	if !b.lastOutput.hasPerCallSchema {
		if err := b.convertToRecords(ctx, nil); err != nil {
			return err
		}
	}

	known := format.ColumnNames(b.lastOutput.visibleColumns())
	for _, name := range slices.Concat(o.GetInputs(), o.GetGroupBy(), o.GetStateBy()) {
		isAlias := name == python.ContentColumnAlias && slices.Contains(known, source.ContentColumn)
		if len(known) > 0 && !slices.Contains(known, name) && !isAlias {
			return processor.Fatal("stage %s: there is no column %q: its input has %.1000s", b.stageName, name, strings.Join(known, ", "))
		}
	}

	if len(o.GetGroupBy()) > 0 {
		return b.addGroupBySteps(ctx, o.GetGroupBy())
	}
	if jobspec.HasKeyedState(o) && b.lastOutput.isText() { // a key is a column, also for lines
		b.addDecodeStep(b.lastOutput.visibleColumns())
	}
	return nil
}

// visibleColumns returns the columns that `*` stands for; nil if they are unknown.
func (o stepOutput) visibleColumns() []*workpb.Column {
	if o.format == pb.Format_FORMAT_LINES {
		return format.LineColumns()[:1]
	}
	return o.columns
}

// addGroupBySteps adds steps that combine the rows of each group into one record. Batches, retries and bad records then
// treat a group as a whole.
func (b *stageBuilder) addGroupBySteps(ctx context.Context, names []string) error {
	if b.spec.GetFollow() != nil || b.node.coverage == coversNewInput {
		return processor.Fatal("stage %s: group_by needs all records, but a stream or an incremental job has only the new ones: use GROUP BY in a query", b.stageName)
	}

	if err := b.resolveColumns(ctx); err != nil {
		return err
	}
	b.unifySchemaInParallel()
	if b.lastOutput.hasPerBatchSchema {
		b.unifySchemaAcrossBatches()
	}

	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = duckdb.QuoteName(name)
	}
	if err := b.addSortBy(ctx, []string{sortKeyExpression(keys)}, strings.Join(names, ", ")); err != nil {
		return err
	}

	sorted := lastOf(b.currentStage.GetSteps()).GetSql()
	// Leave Result empty. The step finds the result's columns when it runs.
	sorted.Query = withSortKeyColumn(sorted.GetQuery(), keys)
	sorted.Result = nil
	b.addStep(&workpb.Step{Processor: &workpb.Step_Group{Group: &workpb.GroupStep{}}}, "", arrowOutput(nil))
	return nil
}

// filterOrSetColumnOutput describes the output of a Python function that filters its records or sets one column. The
// argument declared holds that column, if its type is known.
func (b *stageBuilder) filterOrSetColumnOutput(o *pb.PythonOptions, declared []*workpb.Column) (stepOutput, error) {
	out := arrowOutput(b.lastOutput.visibleColumns())
	out.hasPerCallSchema = b.lastOutput.hasPerCallSchema
	out.hasPerBatchSchema = b.lastOutput.hasPerBatchSchema
	switch {
	case o.GetFilter():
		if b.mustKeepGroups() {
			return out, errStaleRows(b.stageName)
		}
		out.isSourceLines = b.passesLinesAsStrings()
	case len(declared) == 0: // the column's type is unknown until the function runs
		out.columns = nil
		out.hasPerCallSchema = true
		out.hasPerBatchSchema = true
	case len(declared) > 1 || declared[0].GetName() != o.GetColumn():
		return out, processor.Fatal("stage %s: columns must declare only the column that the function sets, as in '%s VARCHAR'", b.stageName, duckdb.QuoteName(o.GetColumn()))
	case len(out.columns) == 0 && !python.CanConvertResultsTo(declared):
		return out, processor.Fatal("stage %s: a column can be %s only if the other columns are known: declare those too, or cast it in a query", b.stageName, declared[0].GetType())
	case len(out.columns) > 0:
		if at := slices.IndexFunc(out.columns, func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), o.GetColumn()) }); at >= 0 {
			out.columns[at] = declared[0]
		} else {
			out.columns = append(out.columns, declared[0])
		}
	}
	return out, nil
}

// passesLinesAsStrings reports whether a Python function gets each record as a Python str. That is the case if the
// records' only column is "line".
func (b *stageBuilder) passesLinesAsStrings() bool {
	return b.lastOutput.isSourceLines || b.lastOutput.format == pb.Format_FORMAT_LINES || b.inputNode.stage.GetCommand() != ""
}

// selectsAllColumns reports whether a stage's query passes all columns on to a later stage, with SELECT *.
func (b *stageBuilder) selectsAllColumns(ctx context.Context, s *pb.Stage) bool {
	if b.nextUserStage == nil {
		return false
	}
	usage := sqlsplit.InferColumnUsage(ctx, b.sqlEngine, s.GetSql())
	return usage != nil && usage.PassesOtherColumns
}

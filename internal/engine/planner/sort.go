package planner

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file plans the sorts that the planner itself adds: for `exchange: sort`, for a function's group_by, and for
// partitioned output. A distributed sort takes two stages. The first sorts each batch and appends a binary sort key,
// and each batch of the second reads one range of keys from all of those outputs.

// addSortBy sorts the current records by SQL expressions. It uses a range exchange, unless the current stage is one
// batch. Records with equal keys end up in the same batch, and keep their order. The argument label names the keys
// for the user.
func (b *stageBuilder) addSortBy(ctx context.Context, keys []string, label string) error {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return err
	}
	query := "SELECT * FROM batch AS " + sql.GeneratedSortAlias + " ORDER BY " + strings.Join(keys, ", ") + ", row_number() OVER ()"
	columns := b.lastOutput.columns
	// Open the stage before the check below. If that begins a stage that collects all outputs, the sort runs as
	// one batch.
	b.ensureStage()

	if !b.isSingleBatchStage() {
		keyed, err := newKeyedSortStep(query, keys, columns)
		if err != nil {
			return processor.Fatal("stage %s: its records can't be sorted by %s: %v", b.stageName, label, err)
		}
		stage := b.addStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: keyed}}, "sql", arrowOutput(columns))
		stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		b.beginStage(b.newPartitionedStage(&workpb.StageRead{
			Stages: []uint32{uint32(len(b.stages))},
			Mode:   workpb.ReadMode_READ_MODE_RANGE,
			Key:    label,
		}), b.lastOutput)
	}

	sorted := &workpb.SqlStep{Columns: columns, Query: query, Result: columns}
	b.addStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: sorted}}, "sql", arrowOutput(sorted.GetResult()))
	return nil
}

// newKeyedSortStep extends a sorting query so that it appends the exchange's key to each record. The key is added after
// the sort, so the sort doesn't hold it in memory. The argument columns is nil if the columns are unknown.
func newKeyedSortStep(query string, keys []string, columns []*workpb.Column) (step *workpb.SqlStep, err error) {
	step = &workpb.SqlStep{Query: withSortKeyColumn(query, keys), Columns: columns}
	if len(columns) > 0 {
		withKey := append(slices.Clone(columns), &workpb.Column{Name: "__sort_key", Type: "BLOB"})
		step.Query, _, step.Result, err = sqlsplit.CastToWireTypes(step.GetQuery(), withKey)
	}
	return step, err
}

// sortKeyExpression returns an expression for a BLOB that sorts in the same order as the given expressions.
func sortKeyExpression(keys []string) string {
	const direction = ", 'ASC NULLS LAST'"
	return sqlsplit.SortKeyExpr(strings.Join(keys, direction+", ") + direction)
}

// withSortKeyColumn returns a query with the sort key as its last column.
func withSortKeyColumn(query string, keys []string) string {
	return "SELECT *, " + sortKeyExpression(keys) + " AS __sort_key FROM (" + query + ")"
}

// nextIsQuery reports whether a query reads the current stage's records: the user's next stage, or the sort
// for partitioned files.
func (b *stageBuilder) nextIsQuery() bool {
	if b.nextUserStage == nil {
		return len(b.spec.GetSink().GetFiles().GetPartitionBy()) > 0 || len(b.partitionSortColumns()) > 0
	}
	return b.nextUserStage.GetSql() != ""
}

// addLineSort sorts the output as lines, by the bytes before the first tab. Records become lines with tabs
// between their columns.
func (b *stageBuilder) addLineSort(ctx context.Context) error {
	reducer := b.stageName
	// Add these steps under the previous stage's name, so that the logs and errors of its program keep that name.
	b.stageName = lastOf(b.stages).GetName()

	lines := stepOutput{format: pb.Format_FORMAT_LINES}
	if !b.lastOutput.isText() {
		if err := b.convertToRecords(ctx, nil); err != nil {
			return err
		}
		b.addEncodeStep(lines, false)
	}

	b.addStep(&workpb.Step{Processor: &workpb.Step_Pair{Pair: &workpb.PairStep{}}}, "", arrowOutput(format.KeyValueLineColumns()))
	if err := b.addSortBy(ctx, []string{`"key"`}, "the text before the first tab"); err != nil {
		return err
	}
	stage := b.addStep(&workpb.Step{Processor: &workpb.Step_Pair{Pair: &workpb.PairStep{Join: true}}}, "", lines)
	appendStageReason(stage, "lines are sorted by key, and equal keys are in one batch")
	b.stageName = reducer
	return nil
}

// partitionSortKeySQL is the SQL for the sort key of a partition column: the bytes of each value's text. Sorting by
// text is needed because some values compare equal but go to different folders, such as 0.0 and -0.0, or a and A in
// some collations. All NaNs go to one folder, whatever their sign.
const partitionSortKeySQL = `encode(CASE WHEN regexp_matches(typeof(%[1]s), 'FLOAT|DOUBLE') THEN replace(CAST(%[1]s AS VARCHAR), '-nan', 'nan') ELSE CAST(%[1]s AS VARCHAR) END)`

// partitionSortColumns returns the columns whose order brings the rows of a table's computed partitions together.
func (b *stageBuilder) partitionSortColumns() (names []string) {
	for _, c := range b.plan.GetOutputTable().GetComputed() {
		if c.GetOrdered() && !slices.Contains(names, c.GetColumn()) {
			names = append(names, c.GetColumn())
		}
	}
	return names
}

// addPartitionSort sorts the result by the columns that name its folders, if there are any. Then it sorts by the
// partitionSortColumns, so that few batches have rows of the same partition.
func (b *stageBuilder) addPartitionSort(ctx context.Context, names []string) error {
	sources := b.partitionSortColumns()
	if len(names)+len(sources) == 0 {
		return nil
	}

	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	// If the columns aren't known yet, the step that writes the files makes this check instead.
	if len(b.lastOutput.columns) > 0 {
		if _, err := sink.PartitionColumnIndexes(format.ColumnNames(b.lastOutput.columns), names); err != nil {
			return err
		}
	}

	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = fmt.Sprintf(partitionSortKeySQL, duckdb.QuoteName(name))
	}
	for _, name := range sources {
		keys = append(keys, duckdb.QuoteName(name))
	}
	label := strings.Join(slices.Concat(names, sources), ", ")
	if err := b.addSortBy(ctx, keys, label); err != nil {
		return err
	}

	effect := "each value gets one file"
	if len(b.plan.GetOutputTable().GetComputed()) > 0 {
		effect = "each partition gets few files"
	}
	appendStageReason(b.currentStage, "records are sorted by "+label+", so that "+effect)
	return nil
}

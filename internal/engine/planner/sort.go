package planner

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sortBy sorts the flow's records by SQL expressions. It uses a range exchange, unless the current stage is one
// batch. Records with equal keys end up in the same batch, and keep their order. The argument label names the keys
// for the user.
func (b *builder) sortBy(ctx context.Context, keys []string, label string) error {
	if err := b.startSQL(ctx); err != nil {
		return err
	}
	query := "SELECT * FROM batch AS " + sql.SortAlias + " ORDER BY " + strings.Join(keys, ", ") + ", row_number() OVER ()"
	columns := b.flow.columns
	// Open the stage before the check below. If that begins a stage that collects all outputs, the sort runs as
	// one batch.
	b.open()
	if !b.isOneBatch() {
		keyed, err := withKey(query, keys, columns)
		if err != nil {
			return processor.Fatal("stage %s: its records can't be sorted by %s: %v", b.name, label, err)
		}
		b.add(&workpb.Step{Processor: &workpb.Step_Sql{Sql: keyed}}, "sql", records(columns)).Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		b.begin(b.partitioned(&workpb.StageRead{
			Stages: []uint32{uint32(len(b.stages))},
			Mode:   workpb.ReadMode_READ_MODE_RANGE,
			Key:    label,
		}), b.flow)
	}
	sorted := &workpb.SqlStep{Columns: columns, Query: query, Result: columns}
	b.add(&workpb.Step{Processor: &workpb.Step_Sql{Sql: sorted}}, "sql", records(sorted.GetResult()))
	return nil
}

// withKey extends a sorting query so that it appends the exchange's key to each record. The key is added after the
// sort, so the sort doesn't hold it in memory. The argument columns is nil if the columns are unknown.
func withKey(query string, keys []string, columns []*workpb.Column) (step *workpb.SqlStep, err error) {
	step = &workpb.SqlStep{Query: appendKey(query, keys), Columns: columns}
	if len(columns) > 0 {
		step.Query, _, step.Result, err = derive.Carry(step.GetQuery(), append(slices.Clone(columns), &workpb.Column{Name: "__sort_key", Type: "BLOB"}))
	}
	return step, err
}

// sortKey returns an expression for a BLOB that sorts in the same order as the given expressions.
func sortKey(keys []string) string {
	const direction = ", 'ASC NULLS LAST'"
	return derive.SortKey(strings.Join(keys, direction+", ") + direction)
}

// appendKey returns a query with the sort key as its last column.
func appendKey(query string, keys []string) string {
	return "SELECT *, " + sortKey(keys) + " AS __sort_key FROM (" + query + ")"
}

// nextIsQuery reports whether a query reads the current stage's records: the user's next stage, or the sort
// for partitioned files.
func (b *builder) nextIsQuery() bool {
	if b.next == nil {
		return len(b.spec.GetSink().GetFiles().GetPartitionBy()) > 0 || len(b.orderedSources()) > 0
	}
	return b.next.GetSql() != ""
}

// sortLines sorts the flow as lines, by the bytes before the first tab. Records become lines with tabs
// between their columns.
func (b *builder) sortLines(ctx context.Context) error {
	reducer := b.name
	// Add these steps under the previous stage's name, so that the logs and errors of its program keep that name.
	b.name = lastOf(b.stages).GetName()
	defer func() { b.name = reducer }()
	lines := flow{format: pb.Format_FORMAT_LINES}
	if !b.flow.isText() {
		if err := b.table(ctx, nil); err != nil {
			return err
		}
		b.encode(lines, false)
	}
	b.add(&workpb.Step{Processor: &workpb.Step_Pair{Pair: &workpb.PairStep{}}}, "", records(format.PairColumns()))
	if err := b.sortBy(ctx, []string{`"key"`}, "the text before the first tab"); err != nil {
		return err
	}
	explain(b.add(&workpb.Step{Processor: &workpb.Step_Pair{Pair: &workpb.PairStep{Join: true}}}, "", lines), "lines are sorted by key, and equal keys are in one batch")
	return nil
}

// folderKey is the SQL for the sort key of a partition column: the bytes of each value's text. Sorting by text is
// needed because some values compare equal but go to different folders, such as 0.0 and -0.0, or a and A in some
// collations. All NaNs go to one folder, whatever their sign.
const folderKey = `encode(CASE WHEN regexp_matches(typeof(%[1]s), 'FLOAT|DOUBLE') THEN replace(CAST(%[1]s AS VARCHAR), '-nan', 'nan') ELSE CAST(%[1]s AS VARCHAR) END)`

// orderedSources returns the columns whose order brings the rows of a table's computed partitions together.
func (b *builder) orderedSources() (names []string) {
	for _, c := range b.plan.GetOutputTable().GetComputed() {
		if c.GetOrdered() && !slices.Contains(names, c.GetColumn()) {
			names = append(names, c.GetColumn())
		}
	}
	return names
}

// partitionBy sorts the result by the columns that name its folders, if there are any. Then it sorts by the
// orderedSources, so that few batches have rows of the same partition.
func (b *builder) partitionBy(ctx context.Context, names []string) error {
	sources := b.orderedSources()
	if len(names)+len(sources) == 0 {
		return nil
	}
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	// If the columns aren't known yet, the step that writes the files makes this check instead.
	if len(b.flow.columns) > 0 {
		if _, err := sink.PartitionColumns(format.NamesOf(b.flow.columns), names); err != nil {
			return err
		}
	}
	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = fmt.Sprintf(folderKey, duckdb.QuoteName(name))
	}
	for _, name := range sources {
		keys = append(keys, duckdb.QuoteName(name))
	}
	label := strings.Join(slices.Concat(names, sources), ", ")
	if err := b.sortBy(ctx, keys, label); err != nil {
		return err
	}
	effect := "each value gets one file"
	if len(b.plan.GetOutputTable().GetComputed()) > 0 {
		effect = "each partition gets few files"
	}
	explain(b.current, "records are sorted by "+label+", so that "+effect)
	return nil
}

package planner

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
	"github.com/millrace/millrace/internal/sqlname"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A table's log has the partition values and statistics of its files, so the planner skips files without
// opening any. It tests the comparisons that DuckDB pushes into its scans against both, and then lets DuckDB
// evaluate the other conditions on partition columns, such as year(day) = 2026.

// skipLakeFiles drops the files that a query doesn't need, of the tables that only this query reads.
func (b *builder) skipLakeFiles(ctx context.Context, query string, d *derive.Derivation) {
	readers := b.lakesOfQuery()
	filters := func(word string) bool { return sqlname.Equal(word, "where") || sqlname.Equal(word, "on") }
	if len(readers) == 0 || d.PerMicroBatch || !script.Mentions(query, filters) {
		return
	}
	step := &workpb.SqlStep{Query: d.Whole, Columns: d.BatchColumns, Tables: b.tablesIn(d.Whole)}
	if d.ReadsClock {
		step.NowUnixMicros = b.clock()
	}
	plan, _ := b.queries.Optimized(ctx, step)
	scans, _ := bound.ReadScans(plan) // without scans, all rows count
	for _, files := range readers {
		all, table := files.plan.GetFragments(), &derive.Relation{Name: files.tableName, Columns: files.columns}
		name, columns := table.Name, table.Columns
		if files == b.planner || b.input.table.GetName() == name { // the query reads it as its input
			table.Name, name, columns = "", "batch", d.BatchColumns
		}
		rows := scans.Selection(name, columns, func(c *workpb.Column) bool { return format.Find(files.plan.GetColumns(), c.GetName()) != nil }).GetRows()
		kept := slices.DeleteFunc(slices.Clone(all), func(f *workpb.Fragment) bool {
			file := files.lake.fileOf[f]
			return file != nil && !file.MayMatch(rows)
		})
		if partitions := files.lake.PartitionBy; len(partitions) > 0 {
			if condition, err := derive.TableCondition(ctx, b.queries, query, b.flowTable(), table, partitions); err == nil && condition != "" {
				kept = files.filterPartitions(ctx, kept, condition, step.GetNowUnixMicros())
			}
		}
		if left := len(all) - len(kept); left > 0 {
			files.source.Note(leftOutNote(left, len(all)))
			files.keepLakeFiles(kept)
		}
	}
}

// lakesOfQuery returns the planners of the Delta and Iceberg tables that nothing reads but the current query.
func (b *builder) lakesOfQuery() (readers []*planner) {
	if b.lake != nil && b.flow.source && b.graph.source.readers == 1 {
		readers = append(readers, b.planner)
	}
	for _, t := range b.tables {
		if files := b.described[t]; files != nil && files.lake != nil && b.onlyReaderOf(t) == b.last.stage.GetSql() {
			readers = append(readers, files)
		}
	}
	return readers
}

// filterPartitions returns the files whose partition values pass a condition, and those that lack a value. If the
// condition fails on a value, all are kept.
func (p *planner) filterPartitions(ctx context.Context, fragments []*workpb.Fragment, condition string, now int64) []*workpb.Fragment {
	var columns []*workpb.Column
	for _, name := range p.lake.PartitionBy {
		columns = append(columns, format.Find(p.plan.GetColumns(), name))
	}
	var rows []string
	indexes, rowOf := map[string]int{}, map[*workpb.Fragment]int{}
	for _, f := range fragments {
		row := partitionValues(p.lake.fileOf[f], columns)
		if row == "" {
			continue
		}
		if _, known := indexes[row]; !known {
			indexes[row], rows = len(rows), append(rows, row)
		}
		rowOf[f] = indexes[row]
	}
	passes := p.rowsThatPass(ctx, format.NamesOf(columns), rows, condition, now)
	return slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool {
		row, known := rowOf[f]
		return known && !passes[row]
	})
}

// partitionValues returns a file's values of some columns, in SQL; "" if the log lacks one.
func partitionValues(file *lake.File, columns []*workpb.Column) string {
	if file == nil {
		return ""
	}
	values := make([]string, len(columns))
	for i, c := range columns {
		text, known := file.Values[c.GetName()]
		if !known {
			return ""
		}
		if values[i] = "NULL"; text != nil {
			values[i] = duckdb.QuoteString(*text)
		}
		values[i] = fmt.Sprintf("CAST(%s AS %s)", values[i], c.GetType())
	}
	return strings.Join(values, ", ")
}

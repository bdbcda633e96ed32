package planner

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A lake table's log has the partition values and statistics of its files, so the planner can skip files without
// opening them. First the planner takes the comparisons that DuckDB pushes into its scans, and tests them against
// the log. Then it lets DuckDB evaluate the other conditions on partition columns, such as year(day) = 2026.

// skipLakeFiles drops the files that a query doesn't need. It considers only the tables that no other query reads.
func (b *builder) skipLakeFiles(ctx context.Context, query string, d *derive.Derivation) {
	readers := b.lakesOfQuery()
	filters := func(word string) bool { return sqlname.Equal(word, "where") || sqlname.Equal(word, "on") }
	if isOneQuery := !d.PerMicroBatch && len(d.Before) == 0; len(readers) == 0 || !isOneQuery || !script.Mentions(query, filters) {
		return
	}
	scans, now := b.scansOf(ctx, d) // if scans is nil, all rows are needed
	for _, files := range readers {
		all := files.plan.GetFragments()
		table := &derive.Relation{Name: files.tableName, Columns: files.columns}
		if b.isInput(files) {
			table.Name = ""
		}
		rows := b.selectionOf(files, scans, d).GetRows()
		kept := slices.DeleteFunc(slices.Clone(all), func(f *workpb.Fragment) bool {
			file := files.lake.fileOf[f]
			return file != nil && !file.MayMatch(rows)
		})
		if partitions := files.lake.PartitionBy; len(partitions) > 0 {
			if condition, err := derive.TableCondition(ctx, b.queries, query, b.flowTable(), table, partitions); err == nil && condition != "" {
				kept = files.filterPartitions(ctx, kept, condition, now)
			}
		}
		if left := len(all) - len(kept); left > 0 {
			files.source.Note(leftOutNote(left, len(all)))
			files.keepLakeFiles(kept)
		}
	}
}

// scansOf returns the columns and filters that DuckDB pushes into a query's table scans, or nil if they are
// unknown. It also returns the time that the query sees as the current time.
func (b *builder) scansOf(ctx context.Context, d *derive.Derivation) (_ bound.Scans, now int64) {
	if d.ReadsClock {
		now = b.clock()
	}
	plan, _ := b.queries.Optimized(ctx, &workpb.SqlStep{
		Query:         d.Whole,
		Columns:       d.BatchColumns,
		Tables:        b.tablesIn(d.Whole),
		NowUnixMicros: now,
	})
	scans, _ := bound.ReadScans(plan)
	return scans, now
}

// isInput reports whether the current query's input is the source that the given planner describes.
func (b *builder) isInput(of *planner) bool {
	return of == b.planner || b.input.table.GetName() == of.tableName
}

// selectionOf returns the columns and rows that the current query needs from the source that the given planner
// describes.
func (b *builder) selectionOf(of *planner, scans bound.Scans, d *derive.Derivation) *workpb.Selection {
	name := of.tableName
	columns := of.columns
	if b.isInput(of) {
		name = "batch"
		columns = d.BatchColumns
	}
	return scans.Selection(name, columns, func(c *workpb.Column) bool { return format.Find(of.plan.GetColumns(), c.GetName()) != nil })
}

// lakesOfQuery returns the planners of the Delta and Iceberg tables that only the current query reads.
func (b *builder) lakesOfQuery() (readers []*planner) {
	if b.lake != nil && b.flow.source && b.graph.source.readers == 1 {
		readers = append(readers, b.planner)
	}
	for _, t := range b.tables {
		files := b.described[t]
		if files == nil || files.lake == nil {
			continue
		}
		if only := b.onlyReaderOf(t); only != "" && only == b.last.stage.GetSql() {
			readers = append(readers, files)
		}
	}
	return readers
}

// filterPartitions returns the files whose partition values pass a condition. It also keeps files whose partition
// values are missing from the log. If evaluating the condition causes an error, all files are kept. DuckDB gets
// the values as JSON, because a VALUES clause is slow for many rows.
func (p *planner) filterPartitions(ctx context.Context, fragments []*workpb.Fragment, condition string, now int64) []*workpb.Fragment {
	var columns []string
	for i, name := range p.lake.PartitionBy {
		columns = append(columns, fmt.Sprintf("CAST(texts[%d] AS %s) AS %s", i+2, format.Find(p.plan.GetColumns(), name).GetType(), duckdb.QuoteName(name)))
	}
	var rows [][]*string // each row has a fragment's index, followed by its partition values
	for i, f := range fragments {
		if values := p.lake.partitionOf(f); values != nil {
			rows = append(rows, append([]*string{new(strconv.Itoa(i))}, values...))
		}
	}
	encoded, _ := json.Marshal(rows) // can't fail: the rows are text
	failing, err := p.queries.RowsAt(duckdb.WithoutLimit(ctx), now, fmt.Sprintf(
		`SELECT "file/index" FROM (SELECT texts[1] AS "file/index", %s FROM unnest(from_json(%s, '[["VARCHAR"]]')) t(texts)) WHERE (%s) IS NOT TRUE`,
		strings.Join(columns, ", "), duckdb.QuoteString(string(encoded)), condition))
	if err != nil {
		return fragments
	}
	for _, row := range failing {
		if i, err := strconv.Atoi(row[0]); err == nil {
			fragments[i] = nil
		}
	}
	return slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool { return f == nil })
}

// partitionOf returns a file's values of the partition columns. It returns nil if the log lacks any of these
// values.
func (l *lakeFiles) partitionOf(f *workpb.Fragment) (values []*string) {
	file := cmp.Or(l.fileOf[f], &lake.File{})
	for _, name := range l.PartitionBy {
		text, known := file.Values[name]
		if !known || text != nil && !utf8.ValidString(*text) {
			return nil
		}
		values = append(values, text)
	}
	return values
}

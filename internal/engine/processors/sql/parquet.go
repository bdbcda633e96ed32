package sql

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// parquet runs the query over rows of Parquet files, which DuckDB reads by their paths. It checks
// before and after that the files are unchanged.
func (r *run) parquet(ctx context.Context) error {
	resolved, err := r.resolve(ctx, r.in)
	if err != nil {
		return err
	}
	if r.needsOwnReader() || confusesDuckDB(resolved) {
		return r.records(ctx)
	}
	local, err := r.fetch(ctx, resolved, remoteparquet.Request{Selection: r.selection("batch"), Divisible: r.a.Divisible})
	if err != nil {
		return err
	}
	query, err := parquetQuery(local, r.columns, r.batchRows())
	if err != nil {
		return err
	}
	tracked := r.isWorthTracking()
	err = r.with(ctx, kind{tracked: tracked}, func(i *instance) error {
		if err := i.define(ctx, query); err != nil {
			return err
		}
		if tracked {
			r.a.Track(i.db.Progress)
			defer r.a.Track(nil)
		}
		return r.query(ctx, i)
	})
	if remoteparquet.LacksColumn(err) { // the batch will run again with all columns, so don't count its rows now
		return err
	}
	for _, part := range r.in.Parts {
		if changed := part.Check(); changed != nil {
			return changed
		}
		r.a.Read(part.ToRow-part.FromRow, part.Bytes)
	}
	return err
}

// trackedRows is the minimum number of rows for which a batch gets an instance that measures the query's progress.
const trackedRows = 100_000

// isWorthTracking reports whether the batch is large enough to need DuckDB's progress estimate. Without the
// estimate, a Parquet batch shows no progress until it ends.
func (r *run) isWorthTracking() bool {
	rows := int64(0)
	for _, part := range r.in.Parts {
		rows += part.ToRow - part.FromRow
	}
	return r.a.Track != nil && rows >= trackedRows
}

// needsOwnReader reports whether Millrace must read the batch's Parquet files itself, because DuckDB can't.
func (r *run) needsOwnReader() bool {
	isSplit := slices.ContainsFunc(r.in.Parts, func(p processor.Part) bool { return !p.Whole })
	hidesRowNumber := format.Find(r.in.Columns, rowNumber) != nil
	return isSplit && hidesRowNumber || hasWideDecimals(r.in, r.columns) || slices.ContainsFunc(r.columns, r.stash.has)
}

// hasWideDecimals reports whether DuckDB would misread one of the wanted columns of Parquet files.
func hasWideDecimals(in processor.Input, wanted []*workpb.Column) bool {
	return slices.ContainsFunc(in.Columns, func(c *workpb.Column) bool {
		return c.GetWideDecimals() && format.Find(wanted, c.GetName()) != nil
	})
}

// rowNumber is DuckDB's name for the number of a row in its file.
const rowNumber = "file_row_number"

// parquetQuery returns a query for the rows of all parts, in source order. Consecutive whole files are read in one
// scan. The rows argument is 0 unless the input takes part in a join. Otherwise it is the input's estimated row
// count, which is passed on to DuckDB for files that are read only in part.
func parquetQuery(in processor.Input, columns []*workpb.Column, rows int64) (string, error) {
	var selects, paths []string
	bits := int64(0)
	for i, part := range in.Parts {
		path, err := realPath(part)
		if err != nil {
			return "", err
		}
		// Refuse a path that has both a backslash and a wildcard character, because DuckDB's glob patterns treat \
		// as /.
		if strings.Contains(path, `\`) && strings.ContainsAny(path, "*?[") {
			return "", processor.Fatal("SQL can't read %s, whose path has both a backslash and one of * ? [: rename it", part.Name)
		}
		paths = append(paths, path)
		bits += bitsOf(part)
		if i+1 == len(in.Parts) || !readsTogether(part, in.Parts[i+1], bits) {
			selects = append(selects, selectFiles(in, columns, in.Parts[i+1-len(paths):i+1], paths, rows))
			paths = nil
			bits = 0
		}
	}
	return unionOf(selects, columns), nil
}

// realPath returns the path by which DuckDB reads a file.
func realPath(part processor.Part) (string, error) {
	// Check the file first, because DuckDB would block if it were a pipe.
	if err := part.Check(); err != nil || part.Path == nil {
		return part.Name, err
	}
	return part.Path()
}

// filterSelectivity is the fraction of a file's rows that DuckDB expects to pass a range filter. DuckDB assumes
// the same fraction for every range.
const filterSelectivity = 0.2

// maxSurveyed is the most files for which a joined input is read with union_by_name. That option makes DuckDB read
// all the files' footers before planning. DuckDB then knows the range of the batch's keys, and leaves rows outside
// that range out of its hash tables.
const maxSurveyed = 64

// selectFiles returns a query for whole files, or for one part of a file. The query sets can_have_nan, because
// most writers leave NaN out of their statistics, and DuckDB would otherwise skip rows with NaN.
func selectFiles(in processor.Input, columns []*workpb.Column, parts []processor.Part, paths []string, rows int64) string {
	var list, schema, conditions []string
	// file is an expression for the number of a row's file.
	options := "hive_partitioning = false, can_have_nan = true"
	file := "CAST(file_index AS BIGINT) + 1"
	// The files have their own column file_index, which hides DuckDB's column of that name. Identify the file by
	// its path instead.
	if format.Find(in.Columns, "file_index") != nil {
		name := reader.Distinct(append(format.NamesOf(in.Columns), "filename"))[len(in.Columns)]
		options += ", filename = " + duckdb.QuoteString(name)
		file = fmt.Sprintf("list_position(%s, %s)", duckdb.QuoteStrings(paths), duckdb.QuoteName(name))
	}
	floats := sync.OnceValue(func() (names [][]string) {
		for _, part := range parts {
			names = append(names, part.Floats())
		}
		return names
	})
	for _, c := range columns {
		value := duckdb.QuoteName(c.GetName())
		switch {
		case fromPath(in, c):
			var values []string
			for _, part := range parts {
				values = append(values, PathValue(part, c.GetName()))
			}
			value = ofFile(values, file)
		case parts[0].Lake != nil:
			value = lakeValue(parts, c.GetName(), file)
		default:
			schema = append(schema, fmt.Sprintf("%s: {name: %[1]s, type: %s, default_value: NULL}", duckdb.QuoteString(c.GetName()), duckdb.QuoteString(c.GetType())))
		}
		if format.Find(in.Columns, c.GetName()).GetRounds() {
			value = unrounded(c.GetName(), floats(), file)
		}
		list = append(list, fmt.Sprintf("CAST(%s AS %s) AS %s", value, c.GetType(), duckdb.QuoteName(c.GetName())))
	}
	// The files' schemas differ, so give DuckDB the wanted schema. It casts each file's values, and fills missing
	// columns with NULL.
	if in.Mixed {
		options += ", schema = MAP {" + strings.Join(schema, ", ") + "}"
	} else if rows > 0 && len(paths) > 1 && len(paths) <= maxSurveyed {
		options += ", union_by_name = true"
	}
	if !parts[0].Whole {
		conditions = append(conditions, fmt.Sprintf("%s >= %d AND %[1]s < %[3]d", rowNumber, parts[0].FromRow, parts[0].ToRow))
		if rows > 0 {
			share := float64(parts[0].ToRow-parts[0].FromRow) / float64(max(estimatedRows(in), 1))
			options += fmt.Sprintf(", explicit_cardinality = %.0f", share*float64(rows)/filterSelectivity)
		}
	}
	if remains := notDeleted(parts, file); remains != "" {
		conditions = append(conditions, remains)
	}
	query := fmt.Sprintf("SELECT %s FROM read_parquet(%s, %s)", strings.Join(list, ", "), pathList(paths), options)
	if len(conditions) > 0 {
		query += " WHERE " + strings.Join(conditions, " AND ")
	}
	return query
}

// unrounded returns a SQL expression that reads a DOUBLE column, and raises an error if a value may be a rounded
// integer. For each file, floats lists the columns that need no check. The file argument is an expression
// for the number of a row's file.
func unrounded(name string, floats [][]string, file string) string {
	column := duckdb.QuoteName(name)
	isFloat := make([]string, len(floats))
	for i, names := range floats {
		isFloat[i] = strconv.FormatBool(slices.Contains(names, sqlname.Fold(name)))
	}
	message := "the column " + column + " has integers in some files and floats in others, and DOUBLE may round its numbers from 2^53: " +
		"query these files in separate jobs, or rewrite them with one type"
	return fmt.Sprintf("CASE WHEN abs(%s) >= pow(2, 53) AND NOT %s THEN error(%s) ELSE %[1]s END",
		column, ofFile(isFloat, file), duckdb.QuoteString(message))
}

// fromPath reports whether a column's values come from the file's path rather than its content: `filename`, or a
// column from a folder name.
func fromPath(in processor.Input, c *workpb.Column) bool {
	return len(in.Columns) > 0 && format.Find(in.Columns, c.GetName()) == nil
}

// PathValue returns, as a SQL literal, the value of a column that comes from a part's path. The column is either
// `filename` or a column from a folder name, such as day=1.
func PathValue(part processor.Part, column string) string {
	if value, ok := format.PlaceValue(part, column); ok {
		return duckdb.QuoteString(value)
	}
	return "NULL"
}

// pathList returns a SQL list of paths, escaped so that DuckDB doesn't treat them as patterns.
func pathList(paths []string) string {
	escaped := make([]string, len(paths))
	for i, path := range paths {
		escaped[i] = literally.Replace(path)
	}
	return duckdb.QuoteStrings(escaped)
}

var literally = strings.NewReplacer("[", "[[]", "*", "[*]", "?", "[?]")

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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// DuckDB reads Parquet files itself, so that it can skip the columns and row groups that a query doesn't need. The
// table `batch` is then a view over one or more calls of read_parquet, which this file generates. Consecutive whole
// files share one call, whereas a range of rows within a file gets its own call, with a filter on the row number.

// runOverParquet runs the query over rows of Parquet files, which DuckDB reads by their paths. It checks
// before and after that the files are unchanged.
func (r *queryRun) runOverParquet(ctx context.Context) error {
	resolved, err := r.loadLakehouseMetadata(ctx, r.in)
	if err != nil {
		return err
	}
	if r.needsGoParquetReader(resolved) || hasFileDuckDBCannotRead(resolved) {
		return r.runOverArrow(ctx)
	}

	request := remoteparquet.FetchRequest{Selection: r.pushdownSelection("batch"), IsBatchSplittable: r.attempt.IsSplittable}
	local, err := r.fetchRemoteParquet(ctx, resolved, request)
	if err != nil {
		return err
	}
	query, err := parquetInputSQL(local, r.inputColumns, r.batchCardinalityHint())
	if err != nil {
		return err
	}

	tracked := r.shouldTrackProgress()
	err = r.withInstanceAndTables(ctx, instanceRequirements{tracksProgress: tracked}, func(i *instance) error {
		if err := i.createBatchView(ctx, query); err != nil {
			return err
		}
		if tracked {
			r.attempt.SetProgressSource(i.db.Progress)
			defer r.attempt.SetProgressSource(nil)
		}
		return r.executeAndWriteResult(ctx, i)
	})
	if remoteparquet.IsUnfetchedColumnError(err) { // the batch will run again with all columns, so don't count its rows now
		return err
	}

	for _, part := range r.in.Parts {
		if changed := part.CheckUnchanged(); changed != nil {
			return changed
		}
		r.attempt.ReportRead(part.ToRow-part.FromRow, part.EstimatedBytes)
	}
	return err
}

// minRowsToTrackProgress is the minimum number of rows for which a batch gets an instance that measures the query's
// progress.
const minRowsToTrackProgress = 100_000

// shouldTrackProgress reports whether the batch is large enough to need DuckDB's progress estimate. Without the
// estimate, a Parquet batch shows no progress until it ends.
func (r *queryRun) shouldTrackProgress() bool {
	rows := int64(0)
	for _, part := range r.in.Parts {
		rows += part.ToRow - part.FromRow
	}
	return r.attempt.SetProgressSource != nil && rows >= minRowsToTrackProgress
}

// needsGoParquetReader reports whether Millrace must read the batch's Parquet files itself, because DuckDB can't.
func (r *queryRun) needsGoParquetReader(resolved processor.Input) bool {
	// Selecting a range of rows needs DuckDB's row number, which a file's own column of the same name would hide.
	isSplit := slices.ContainsFunc(r.in.Parts, func(p processor.Part) bool { return !p.IsWholeFile })
	hidesRowNumber := format.FindColumn(r.in.Columns, rowNumberColumn) != nil
	misreadsColumn := hasColumnDuckDBMisreads(resolved, r.inputColumns)
	return isSplit && hidesRowNumber || misreadsColumn || slices.ContainsFunc(r.inputColumns, r.tensorStash.holdsColumn)
}

// hasColumnDuckDBMisreads reports whether DuckDB would misread one of the wanted columns of Parquet files, in a way that
// parquetScanSQL can neither correct nor detect.
func hasColumnDuckDBMisreads(in processor.Input, wanted []*workpb.Column) bool {
	return slices.ContainsFunc(in.Columns, func(c *workpb.Column) bool {
		isTime := c.GetType() == "DATE" || strings.HasPrefix(c.GetType(), "TIMESTAMP") && !strings.HasSuffix(c.GetType(), "]")
		hasNestedLegacyTimes := !isTime && slices.Contains(legacyCalendarByPart(in.Parts, c), "true")
		hasNestedRounding := c.GetRounds() && c.GetType() != "DOUBLE"
		isMisread := c.GetWideDecimals() || c.GetRangeIndex() || hasNestedRounding || hasNestedLegacyTimes
		return isMisread && format.FindColumn(wanted, c.GetName()) != nil
	})
}

// legacyCalendarByPart returns a SQL boolean for each part, which says whether the part may have old values of a column
// in Spark's legacy calendar.
func legacyCalendarByPart(parts []processor.Part, c *workpb.Column) []string {
	isColumn := func(name string) bool { return sqlname.Equal(name, c.GetName()) }
	flags := make([]string, len(parts))
	for i := range parts {
		flags[i] = strconv.FormatBool(slices.ContainsFunc(parts[i].LegacyCalendarColumns, isColumn))
	}
	return flags
}

// rowNumberColumn is DuckDB's name for the number of a row in its file.
const rowNumberColumn = "file_row_number"

// parquetInputSQL returns a query for the rows of all parts, in source order. Consecutive whole files are read in one
// scan. The rows argument is 0 unless the input takes part in a join. Otherwise it is the input's estimated row
// count, which is passed on to DuckDB for files that are read only in part.
func parquetInputSQL(in processor.Input, columns []*workpb.Column, rows int64) (string, error) {
	var selects, paths []string
	bits := int64(0)
	for i, part := range in.Parts {
		path, err := resolveLocalPath(part)
		if err != nil {
			return "", err
		}
		// Refuse a path that has both a backslash and a wildcard character, because DuckDB's glob patterns treat \
		// as /.
		if strings.Contains(path, `\`) && strings.ContainsAny(path, "*?[") {
			return "", processor.Fatal("SQL can't read %s, whose path has both a backslash and one of * ? [: rename it", part.Name)
		}

		paths = append(paths, path)
		bits += deletionBitmapBits(part)
		if i+1 == len(in.Parts) || !canShareScan(part, in.Parts[i+1], bits) {
			selects = append(selects, parquetScanSQL(in, columns, in.Parts[i+1-len(paths):i+1], paths, rows))
			paths = nil
			bits = 0
		}
	}
	return unionAllSQL(selects, columns), nil
}

// resolveLocalPath returns the path by which DuckDB reads a file.
func resolveLocalPath(part processor.Part) (string, error) {
	// Check the file first, because DuckDB would block if it were a pipe.
	if err := part.CheckUnchanged(); err != nil || part.FetchLocalPath == nil {
		return part.Name, err
	}
	return part.FetchLocalPath()
}

// rangeFilterSelectivity is the fraction of a file's rows that DuckDB expects to pass a range filter. DuckDB assumes
// the same fraction for every range.
const rangeFilterSelectivity = 0.2

// maxUnionByNameFiles is the most files for which a joined input is read with union_by_name. That option makes DuckDB
// read all the files' footers before planning. DuckDB then knows the range of the batch's keys, and leaves rows outside
// that range out of its hash tables.
const maxUnionByNameFiles = 64

// parquetScanSQL returns a query for whole files, or for one part of a file. The query sets can_have_nan, because
// most writers leave NaN out of their statistics, and DuckDB would otherwise skip rows with NaN.
func parquetScanSQL(in processor.Input, columns []*workpb.Column, parts []processor.Part, paths []string, rows int64) string {
	var list, schema, conditions []string
	options := "hive_partitioning = false, can_have_nan = true"

	file := "CAST(file_index AS BIGINT) + 1" // the number of a row's file, counted from 1
	// The files have their own column file_index, which hides DuckDB's column of that name. Identify the file by
	// its path instead.
	if format.FindColumn(in.Columns, "file_index") != nil {
		name := textreader.DeduplicateNames(append(format.ColumnNames(in.Columns), "filename"))[len(in.Columns)]
		options += ", filename = " + duckdb.QuoteString(name)
		file = fmt.Sprintf("list_position(%s, %s)", duckdb.QuoteStrings(paths), duckdb.QuoteName(name))
	}

	floats := sync.OnceValue(func() (names [][]string) {
		for _, part := range parts {
			names = append(names, part.FloatColumnNames())
		}
		return names
	})
	for _, c := range columns {
		value := duckdb.QuoteName(c.GetName())
		switch {
		case isPathColumn(in, c):
			var values []string
			for _, part := range parts {
				values = append(values, PathColumnLiteral(part, c.GetName()))
			}
			value = perFileValueSQL(values, file)
		case parts[0].Lakehouse != nil:
			value = lakehouseColumnSQL(parts, c.GetName(), file)
		default:
			schema = append(schema, fmt.Sprintf("%s: {name: %[1]s, type: %s, default_value: NULL}",
				duckdb.QuoteString(c.GetName()), duckdb.QuoteString(c.GetType())))
		}
		if format.FindColumn(in.Columns, c.GetName()).GetRounds() {
			value = doubleRoundingCheckSQL(c.GetName(), floats(), file)
		}
		if isLegacy := legacyCalendarByPart(parts, c); slices.Contains(isLegacy, "true") {
			value = source.LegacyCalendarSQL(c, value, perFileValueSQL(isLegacy, file))
		}
		list = append(list, fmt.Sprintf("CAST(%s AS %s) AS %s", value, c.GetType(), duckdb.QuoteName(c.GetName())))
	}

	// The files' schemas differ, so give DuckDB the wanted schema. It casts each file's values, and fills missing
	// columns with NULL.
	if in.HasMixedSchemas {
		options += ", schema = MAP {" + strings.Join(schema, ", ") + "}"
	} else if rows > 0 && len(paths) > 1 && len(paths) <= maxUnionByNameFiles {
		options += ", union_by_name = true"
	}

	if !parts[0].IsWholeFile {
		conditions = append(conditions, fmt.Sprintf("%s >= %d AND %[1]s < %[3]d", rowNumberColumn, parts[0].FromRow, parts[0].ToRow))
		if rows > 0 {
			// Overstate the file's rows, so that DuckDB's estimate after the range filter is this part's share of
			// `rows`.
			share := float64(parts[0].ToRow-parts[0].FromRow) / float64(max(estimatedRows(in), 1))
			options += fmt.Sprintf(", explicit_cardinality = %.0f", share*float64(rows)/rangeFilterSelectivity)
		}
	}
	if remains := deletedRowFilterSQL(parts, file); remains != "" {
		conditions = append(conditions, remains)
	}

	query := fmt.Sprintf("SELECT %s FROM read_parquet(%s, %s)", strings.Join(list, ", "), escapedPathListSQL(paths), options)
	if len(conditions) > 0 {
		query += " WHERE " + strings.Join(conditions, " AND ")
	}
	return query
}

// doubleRoundingCheckSQL returns a SQL expression that reads a DOUBLE column, and raises an error if a value may be a
// rounded integer. For each file, floats lists the columns that need no check. The file argument is an expression for
// the number of a row's file.
func doubleRoundingCheckSQL(name string, floats [][]string, file string) string {
	column := duckdb.QuoteName(name)
	isFloat := make([]string, len(floats))
	for i, names := range floats {
		isFloat[i] = strconv.FormatBool(slices.Contains(names, sqlname.FoldCase(name)))
	}
	message := "the column " + column + " has integers in some files and floats in others, and DOUBLE may round its numbers from 2^53: " +
		"query these files in separate jobs, or rewrite them with one type"
	return fmt.Sprintf("CASE WHEN abs(%s) >= pow(2, 53) AND NOT %s THEN error(%s) ELSE %[1]s END",
		column, perFileValueSQL(isFloat, file), duckdb.QuoteString(message))
}

// isPathColumn reports whether a column's values come from the file's path rather than its content: `filename`, or a
// column from a folder name.
func isPathColumn(in processor.Input, c *workpb.Column) bool {
	return len(in.Columns) > 0 && format.FindColumn(in.Columns, c.GetName()) == nil
}

// PathColumnLiteral returns, as a SQL literal, the value of a column that comes from a part's path. The column is
// either `filename` or a column from a folder name, such as day=1.
func PathColumnLiteral(part processor.Part, column string) string {
	if value, ok := format.ColumnValueFromPath(part, column); ok {
		return duckdb.QuoteString(value)
	}
	return "NULL"
}

// escapedPathListSQL returns a SQL list of paths, escaped so that DuckDB doesn't treat them as patterns.
func escapedPathListSQL(paths []string) string {
	escaped := make([]string, len(paths))
	for i, path := range paths {
		escaped[i] = globEscaper.Replace(path)
	}
	return duckdb.QuoteStrings(escaped)
}

var globEscaper = strings.NewReplacer("[", "[[]", "*", "[*]", "?", "[?]")

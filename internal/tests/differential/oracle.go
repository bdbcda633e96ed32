package differential

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// duckDBOracle is a DuckDB instance that does a job's work over all of the data at once. The table `input` is the input
// of the next stage. The table `source` also has the virtual columns, such as filename, which only the first stage
// can select.
type duckDBOracle struct {
	db     duckdb.DB
	ctx    context.Context
	jobDir string // the job's folder
}

// sqlColumn is a column as DuckDB describes it.
type sqlColumn struct{ name, sqlType string }

func (o *duckDBOracle) exec(format string, args ...any) error {
	statement := fmt.Sprintf(format, args...)
	if err := o.db.Exec(o.ctx, statement); err != nil {
		return fmt.Errorf("%w\n  in %.600s", err, statement)
	}
	return nil
}

func (o *duckDBOracle) queryColumns(query string) ([]sqlColumn, error) {
	rows, err := o.db.Rows(o.ctx, "SELECT column_name, column_type FROM (DESCRIBE "+query+")")
	if err != nil {
		return nil, fmt.Errorf("%w\n  in %.600s", err, query)
	}
	columns := make([]sqlColumn, len(rows))
	for i, row := range rows {
		columns[i] = sqlColumn{row[0], row[1]}
	}
	return columns, nil
}

// loadInputTables creates the tables `source` and `input` for a job's data. The column types are those of the files, or
// for text files, those that DuckDB detects in all of the data.
func (o *duckDBOracle) loadInputTables(job *RandomJob) error {
	if err := o.exec("SET TimeZone = '%s'; DROP TABLE IF EXISTS input; DROP TABLE IF EXISTS next", job.TimeZone); err != nil {
		return err
	}
	if err := o.createTextsTable(job); err != nil {
		return err
	}

	found, err := o.inferColumnTypes(job)
	if err != nil {
		return err
	}

	var list []string
	for _, c := range found {
		list = append(list, job.Dialect.castExpression(job.Data.Columns[c.dataColumnIndex],
			fmt.Sprintf("c%d", c.dataColumnIndex), c.sqlType)+" AS "+duckdb.QuoteName(c.name))
	}
	if job.Data.Files[0].PartitionPath != "" {
		list = append(list, "country", "year::BIGINT AS year")
	}
	return o.exec(`CREATE OR REPLACE TABLE source AS SELECT %s, filename, "offset"::BIGINT AS "offset" FROM texts ORDER BY record::BIGINT;
		CREATE TABLE input AS SELECT * EXCLUDE (filename, "offset") FROM source`, strings.Join(list, ", "))
}

// createTextsTable creates the table `texts`, which has all generated values as strings. It passes them to DuckDB in a
// single literal.
func (o *duckDBOracle) createTextsTable(job *RandomJob) error {
	names := []string{"record", "country", "year", "filename", `"offset"`}
	for i := range job.Data.Columns {
		names = append(names, fmt.Sprintf("c%d", i))
	}

	for i, name := range names {
		names[i] = fmt.Sprintf("r[%d] AS %s", i+1, name)
	}

	rows, err := json.Marshal(job.recordsAsStrings(o.jobDir))
	if err != nil {
		return err
	}
	return o.exec("CREATE OR REPLACE TABLE texts AS SELECT %s FROM (SELECT unnest(CAST(%s::JSON AS VARCHAR[][])) AS r)",
		strings.Join(names, ", "), duckdb.QuoteString(string(rows)))
}

// recordsAsStrings returns all records as rows of strings. Each row starts with the record's number, the values from
// its folder names, its file name, and its offset in that file.
func (j *RandomJob) recordsAsStrings(dir string) [][]nullableText {
	rows := [][]nullableText{}
	for i, file := range j.Data.Files {
		offset := 0
		name := j.inputPathInSpec(dir, i)
		partitionValues := []nullableText{nil, nil}
		for i, folder := range file.partitionSegments() {
			_, after, _ := strings.Cut(folder, "=")
			partitionValues[i] = &after
		}
		for _, row := range file.Rows {
			all := []nullableText{
				textValue(strconv.Itoa(len(rows))), partitionValues[0], partitionValues[1], &name, textValue(strconv.Itoa(offset)),
			}
			for c, v := range row {
				if v != nil && j.Dialect.Format == "json" {
					v = textValue(formatJSONValue(j.Data.Columns[c], v))
				}
				all = append(all, v)
			}
			rows = append(rows, all)
			if j.Dialect.Format == "lines" {
				offset += len(*row[0]) + len(j.Dialect.LineEnding)
			}
		}
	}
	return rows
}

// inferredColumn is a column of the data, with the name and type that a reader finds in the files.
type inferredColumn struct {
	dataColumnIndex int
	sqlColumn
}

// inferColumnTypes returns the data's columns in order, with their types. For CSV and JSON, DuckDB detects the types in
// one file that has all records.
func (o *duckDBOracle) inferColumnTypes(job *RandomJob) ([]inferredColumn, error) {
	names := job.Dialect.columnNames(job.Data)
	found := map[string]string{}
	var all []inferredColumn

	if f := job.Dialect.Format; f == "csv" || f == "json" {
		columns, err := o.sniffColumns(job)
		if err != nil {
			return nil, err
		}
		if f == "json" && !slices.Contains(names, columns[0].name) {
			return nil, errors.New("JSON without a value has no columns")
		}
		for _, c := range columns {
			c.sqlType = job.expectedInferredType(slices.Index(names, c.name), c.sqlType)
			found[c.name] = c.sqlType
			if f == "json" {
				all = append(all, inferredColumn{slices.Index(names, c.name), c})
			}
		}
	}

	if job.Dialect.Format == "json" {
		return all, nil
	}

	for _, c := range job.unifiedColumnOrder() {
		all = append(all, inferredColumn{
			c, sqlColumn{names[c], cmp.Or(found[names[c]], columnKindsByName[job.Data.Columns[c].Kind].sqlType)},
		})
	}
	return all, nil
}

// expectedInferredType returns the type that Millrace detects for a column, given the type that DuckDB detects. The two
// differ only in the cases listed in docs/reference/input.md. It implements the cases that this package's data can
// trigger.
func (j *RandomJob) expectedInferredType(column int, typ string) string {
	kind := j.Data.Columns[column].Kind
	isJSON := j.Dialect.Format == "json"
	hasValue := func(f InputFile) bool {
		return slices.ContainsFunc(f.Rows, func(row []nullableText) bool { return row[column] != nil })
	}

	if !isJSON && kind == "wide" && typ == "DOUBLE" { // DOUBLE would round the values
		return "HUGEINT"
	}
	if isJSON && kind == "tz" && typ == "TIMESTAMP" { // DuckDB drops the zone
		return "TIMESTAMP WITH TIME ZONE"
	}
	if !isJSON && kind == "t" && slices.ContainsFunc(j.Data.Files, hasValue) { // DuckDB misses some month-first timestamps
		return "TIMESTAMP"
	}

	// DuckDB picks HUGEINT or BIGINT depending on the order of positive and negative values. Millrace picks
	// BIGINT.
	if isJSON && kind != "wide" {
		typ = strings.ReplaceAll(typ, "HUGEINT", "BIGINT")
	}
	// DuckDB detects JSON for a column of only nulls. Millrace detects VARCHAR.
	if isJSON && (kind != "loose" || !slices.ContainsFunc(j.Data.Files, hasValue)) {
		typ = strings.ReplaceAll(typ, "JSON", "VARCHAR")
	}
	return typ
}

// sniffColumns writes all records to one file, and returns the columns that DuckDB detects in it.
func (o *duckDBOracle) sniffColumns(job *RandomJob) ([]sqlColumn, error) {
	var rows [][]nullableText
	for _, file := range job.Data.Files {
		rows = append(rows, file.Rows...)
	}

	whole := job.Dialect
	whole.LineEnding = "\n"
	whole.OmitsFinalNewline = false
	whole.OmitsHeaderIfEmpty = false
	path := filepath.Join(o.jobDir, "all."+whole.Format)
	if err := writeFile(path, []byte(whole.formatFile(job.Data.Columns, rows))); err != nil {
		return nil, err
	}

	more := "sample_size = -1"
	if whole.specifiesDateFormat() {
		more += fmt.Sprintf(", dateformat = '%[1]s', timestampformat = '%[1]s %%H:%%M:%%S'", whole.strftimeFormat())
	}
	return o.queryColumns("FROM " + whole.readFunctionSQL(duckdb.QuoteString(path), more))
}

// readFunctionSQL returns the DuckDB call that reads text files of this dialect. paths is an SQL string or list.
func (d FileDialect) readFunctionSQL(paths, extraOptions string) string {
	if d.Format == "json" {
		return fmt.Sprintf("read_json(%s, format = 'newline_delimited', %s)", paths, extraOptions)
	}
	return fmt.Sprintf("read_csv(%s, delim = '%s', quote = %s, escape = %s, header = %t, comment = '', new_line = '%s', skip = %d, nullstr = ['', '%s'], max_line_size = 20000000, %s)",
		paths, d.Delimiter, duckdb.QuoteString(d.Quote), duckdb.QuoteString(d.Escape), d.HasHeader,
		strings.NewReplacer("\r", `\r`, "\n", `\n`).Replace(d.LineEnding), d.PreambleLines, d.NullText, extraOptions)
}

// castExpression returns an SQL expression that converts a column of the table `texts` to the given type.
func (d FileDialect) castExpression(c InputColumn, name, typ string) string {
	nested := strings.HasSuffix(typ, "]") || strings.HasPrefix(typ, "STRUCT")
	switch d.Format {
	case "csv":
		// Dates that are detected as text keep the layout in which they were written.
		if typ == "VARCHAR" && d.DateLayout != isoDateLayout && c.Kind == "d" {
			return fmt.Sprintf("strftime(%s::DATE, '%s')", name, d.strftimeFormat())
		}
		if typ == "VARCHAR" && d.DateLayout != isoDateLayout && c.Kind == "t" {
			return fmt.Sprintf("strftime(%s::TIMESTAMP, '%s %%H:%%M:%%S')", name, d.strftimeFormat())
		}
		return fmt.Sprintf("CAST(nullif(%s, '') AS %s)", name, typ)
	case "json":
		if typ == "JSON" || nested {
			return fmt.Sprintf("CAST(%s::JSON AS %s)", name, typ)
		}
		return fmt.Sprintf("CAST(%s::JSON->>'$' AS %s)", name, typ)
	}
	if nested {
		return fmt.Sprintf("CAST(%s::JSON AS %s)", name, typ)
	}
	return fmt.Sprintf("CAST(%s AS %s)", name, typ)
}

// checkFilesAndSniffDialect checks that DuckDB's own readers find the generated data in the files. A difference is a
// bug in this package. For CSV, it also sets job.Dialect.IsUndetectable, so it must precede marshalJobFile.
func (o *duckDBOracle) checkFilesAndSniffDialect(job *RandomJob) error {
	d := job.Dialect
	if d.Format == "lines" || d.Format == "arrow" {
		return nil // DuckDB has no reader for these formats
	}

	columns, err := o.queryColumns(`SELECT * EXCLUDE (filename, "offset") FROM source`)
	if err != nil {
		return err
	}
	if job.Data.Files[0].PartitionPath != "" {
		columns = columns[:len(columns)-2] // without country and year, which are not in the files
	}

	var list, read, types []string
	for _, c := range columns {
		name := duckdb.QuoteName(c.name)
		list = append(list, name)
		if d.Format == "json" && c.sqlType == "TIMESTAMP WITH TIME ZONE" {
			name += " AT TIME ZONE 'UTC'" // DuckDB converts these times to UTC, and drops the zone
		}
		read = append(read, name)
		types = append(types, duckdb.QuoteString(c.name)+": "+duckdb.QuoteString(c.sqlType))
	}

	// Build the call that reads the files.
	paths := sqlPathList(job.inputPaths(o.jobDir))
	from := fmt.Sprintf("read_parquet(%s, hive_partitioning = false, union_by_name = %t)", paths, d.UnionByName)
	if d.Format != "parquet" {
		options := "hive_partitioning = false, sample_size = -1, maximum_sample_files = 100000"
		if d.Format == "csv" {
			how := "auto_detect = false, columns"
			if d.UnionByName {
				how = "union_by_name = true, types"
			}
			options = fmt.Sprintf("hive_partitioning = false, %[3]s = {%[1]s}, dateformat = '%[2]s', timestampformat = '%[2]s %%H:%%M:%%S'", strings.Join(types, ", "), d.strftimeFormat(), how)
		}
		from = d.readFunctionSQL(paths, options)
	}

	// The symmetric difference between the two must be empty.
	fromFiles := fmt.Sprintf("SELECT %s FROM %s", strings.Join(read, ", "), from)
	generated := fmt.Sprintf("SELECT %s FROM source", strings.Join(list, ", "))
	rows, err := o.db.Rows(o.ctx,
		fmt.Sprintf("SELECT t::VARCHAR FROM ((%[1]s EXCEPT ALL %[2]s) UNION ALL (%[2]s EXCEPT ALL %[1]s)) t LIMIT 4", fromFiles, generated))
	if err != nil {
		return fmt.Errorf("DuckDB can't read the files: %w", err)
	}
	if len(rows) > 0 {
		return fmt.Errorf("DuckDB reads other records in the files: %s", truncateMiddle(fmt.Sprint(rows)))
	}

	if d.Format == "csv" && !d.IsUserSpecified {
		job.Dialect.IsUndetectable = !o.canDetectDialect(paths, d, list)
	}
	return nil
}

// canDetectDialect reports whether DuckDB detects the CSV dialect by itself. If it doesn't, the job must specify the
// dialect.
func (o *duckDBOracle) canDetectDialect(paths string, d FileDialect, names []string) bool {
	rows, err := o.db.Rows(o.ctx,
		fmt.Sprintf("SELECT (SELECT count((%[1]s)) FROM read_csv(%[2]s, hive_partitioning = false, union_by_name = %[3]t)) = (SELECT count(*) FROM source)",
			strings.Join(names, ", "), paths, d.UnionByName))
	return err == nil && rows[0][0] == "true"
}

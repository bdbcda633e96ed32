package combos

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

// oracle is a DuckDB instance that does a job's work over all of the data at once. The table `input` is the input
// of the next stage. The table `source` also has the virtual columns, such as filename, which only the first stage
// can select.
type oracle struct {
	db  *duckdb.DB
	ctx context.Context
	dir string // the job's folder
}

// column is a column as DuckDB describes it.
type column struct{ name, typ string }

func (o *oracle) exec(format string, args ...any) error {
	statement := fmt.Sprintf(format, args...)
	if err := o.db.Exec(o.ctx, statement); err != nil {
		return fmt.Errorf("%w\n  in %.600s", err, statement)
	}
	return nil
}

func (o *oracle) describe(query string) ([]column, error) {
	rows, err := o.db.Rows(o.ctx, "SELECT column_name, column_type FROM (DESCRIBE "+query+")")
	if err != nil {
		return nil, fmt.Errorf("%w\n  in %.600s", err, query)
	}
	columns := make([]column, len(rows))
	for i, row := range rows {
		columns[i] = column{row[0], row[1]}
	}
	return columns, nil
}

// load creates the tables for a job's data. The column types are those of the files, or for text files, those that
// DuckDB detects in all of the data.
func (o *oracle) load(job *Job) error {
	if err := o.exec("SET TimeZone = '%s'; DROP TABLE IF EXISTS input; DROP TABLE IF EXISTS next", job.Zone); err != nil {
		return err
	}
	if err := o.insert(job); err != nil {
		return err
	}
	found, err := o.types(job)
	if err != nil {
		return err
	}
	var list []string
	for _, c := range found {
		list = append(list, job.Dialect.cast(job.Data.Columns[c.at], fmt.Sprintf("c%d", c.at), c.typ)+" AS "+duckdb.QuoteName(c.name))
	}
	if job.Data.Files[0].Folder != "" {
		list = append(list, "country", "year::BIGINT AS year")
	}
	return o.exec(`CREATE OR REPLACE TABLE source AS SELECT %s, filename, "offset"::BIGINT AS "offset" FROM texts ORDER BY record::BIGINT;
		CREATE TABLE input AS SELECT * EXCLUDE (filename, "offset") FROM source`, strings.Join(list, ", "))
}

// insert creates the table `texts`, which has all generated values as strings. It passes them to DuckDB in a
// single literal.
func (o *oracle) insert(job *Job) error {
	names := []string{"record", "country", "year", "filename", `"offset"`}
	for i := range job.Data.Columns {
		names = append(names, fmt.Sprintf("c%d", i))
	}
	for i, name := range names {
		names[i] = fmt.Sprintf("r[%d] AS %s", i+1, name)
	}
	rows, err := json.Marshal(job.texts(o.dir))
	if err != nil {
		return err
	}
	return o.exec("CREATE OR REPLACE TABLE texts AS SELECT %s FROM (SELECT unnest(CAST(%s::JSON AS VARCHAR[][])) AS r)",
		strings.Join(names, ", "), duckdb.QuoteString(string(rows)))
}

// texts returns all records as rows of strings. Each row starts with the record's number, the values from its
// folder names, its file name, and its offset in that file.
func (j *Job) texts(dir string) [][]value {
	rows := [][]value{}
	for i, file := range j.Data.Files {
		offset := 0
		name := j.given(dir, i)
		said := []value{nil, nil}
		for i, folder := range file.folders() {
			_, after, _ := strings.Cut(folder, "=")
			said[i] = &after
		}
		for _, row := range file.Rows {
			all := []value{text(strconv.Itoa(len(rows))), said[0], said[1], &name, text(strconv.Itoa(offset))}
			for c, v := range row {
				if v != nil && j.Dialect.Format == "json" {
					v = text(fragment(j.Data.Columns[c], v))
				}
				all = append(all, v)
			}
			rows = append(rows, all)
			if j.Dialect.Format == "lines" {
				offset += len(*row[0]) + len(j.Dialect.Ends)
			}
		}
	}
	return rows
}

// typed is a column of the data, with the name and type that a reader finds in the files.
type typed struct {
	at int
	column
}

// types returns the data's columns in order, with their types. For CSV and JSON, DuckDB detects the types in one
// file that has all records.
func (o *oracle) types(job *Job) ([]typed, error) {
	names := job.Dialect.columns(job.Data)
	found := map[string]string{}
	var all []typed
	if f := job.Dialect.Format; f == "csv" || f == "json" {
		columns, err := o.sniff(job)
		if err != nil {
			return nil, err
		}
		if f == "json" && !slices.Contains(names, columns[0].name) {
			return nil, errors.New("JSON without a value has no columns")
		}
		for _, c := range columns {
			c.typ = job.except(slices.Index(names, c.name), c.typ)
			found[c.name] = c.typ
			if f == "json" {
				all = append(all, typed{slices.Index(names, c.name), c})
			}
		}
	}
	if job.Dialect.Format == "json" {
		return all, nil
	}
	for _, c := range job.order() {
		all = append(all, typed{c, column{names[c], cmp.Or(found[names[c]], kinds[job.Data.Columns[c].Kind].duck)}})
	}
	return all, nil
}

// except returns the type that Millrace detects for a column, given the type that DuckDB detects. The two differ
// only in the cases listed in docs/reference/input.md. It implements the cases that this package's data can
// trigger.
func (j *Job) except(column int, typ string) string {
	kind := j.Data.Columns[column].Kind
	json := j.Dialect.Format == "json"
	valued := func(f File) bool {
		return slices.ContainsFunc(f.Rows, func(row []value) bool { return row[column] != nil })
	}
	if !json && kind == "wide" && typ == "DOUBLE" { // DOUBLE would round the values
		return "HUGEINT"
	}
	if json && kind == "tz" && typ == "TIMESTAMP" { // DuckDB drops the zone
		return "TIMESTAMP WITH TIME ZONE"
	}
	if !json && kind == "t" && slices.ContainsFunc(j.Data.Files, valued) { // DuckDB misses some month-first timestamps
		return "TIMESTAMP"
	}
	// DuckDB picks HUGEINT or BIGINT depending on the order of positive and negative values. Millrace picks
	// BIGINT.
	if json && kind != "wide" {
		typ = strings.ReplaceAll(typ, "HUGEINT", "BIGINT")
	}
	// DuckDB detects JSON for a column of only nulls. Millrace detects VARCHAR.
	if json && (kind != "loose" || !slices.ContainsFunc(j.Data.Files, valued)) {
		typ = strings.ReplaceAll(typ, "JSON", "VARCHAR")
	}
	return typ
}

// sniff writes all records to one file, and returns the columns that DuckDB detects in it.
func (o *oracle) sniff(job *Job) ([]column, error) {
	var rows [][]value
	for _, file := range job.Data.Files {
		rows = append(rows, file.Rows...)
	}
	whole := job.Dialect
	whole.Ends = "\n"
	whole.Ragged = false
	whole.Blank = false
	path := filepath.Join(o.dir, "all."+whole.Format)
	if err := put(path, []byte(whole.text(job.Data.Columns, rows))); err != nil {
		return nil, err
	}
	more := "sample_size = -1"
	if whole.saysDates() {
		more += fmt.Sprintf(", dateformat = '%[1]s', timestampformat = '%[1]s %%H:%%M:%%S'", whole.strftime())
	}
	return o.describe("FROM " + whole.reader(duckdb.QuoteString(path), more))
}

// reader returns the DuckDB call that reads text files of this dialect.
func (d Dialect) reader(paths, more string) string {
	if d.Format == "json" {
		return fmt.Sprintf("read_json(%s, format = 'newline_delimited', %s)", paths, more)
	}
	return fmt.Sprintf("read_csv(%s, delim = '%s', quote = %s, escape = %s, header = %t, comment = '', new_line = '%s', skip = %d, nullstr = ['', '%s'], max_line_size = 20000000, %s)",
		paths, d.Delimiter, duckdb.QuoteString(d.Quote), duckdb.QuoteString(d.Escape), d.Header, strings.NewReplacer("\r", `\r`, "\n", `\n`).Replace(d.Ends), d.Skip, d.Null, more)
}

// cast returns an SQL expression that converts a column of the table `texts` to the given type.
func (d Dialect) cast(c Column, name, typ string) string {
	nested := strings.HasSuffix(typ, "]") || strings.HasPrefix(typ, "STRUCT")
	switch d.Format {
	case "csv":
		if typ == "VARCHAR" && d.Dates != isoDates && c.Kind == "d" {
			return fmt.Sprintf("strftime(%s::DATE, '%s')", name, d.strftime())
		}
		if typ == "VARCHAR" && d.Dates != isoDates && c.Kind == "t" {
			return fmt.Sprintf("strftime(%s::TIMESTAMP, '%s %%H:%%M:%%S')", name, d.strftime())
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

// reads checks that DuckDB's own readers find the generated data in the files. A difference is a bug in this
// package.
func (o *oracle) reads(job *Job) error {
	d := job.Dialect
	if d.Format == "lines" || d.Format == "arrow" {
		return nil // DuckDB has no reader for these formats
	}
	columns, err := o.describe(`SELECT * EXCLUDE (filename, "offset") FROM source`)
	if err != nil {
		return err
	}
	if job.Data.Files[0].Folder != "" {
		columns = columns[:len(columns)-2]
	}
	var list, read, types []string
	for _, c := range columns {
		name := duckdb.QuoteName(c.name)
		list = append(list, name)
		if d.Format == "json" && c.typ == "TIMESTAMP WITH TIME ZONE" {
			name += " AT TIME ZONE 'UTC'" // DuckDB converts these times to UTC, and drops the zone
		}
		read = append(read, name)
		types = append(types, duckdb.QuoteString(c.name)+": "+duckdb.QuoteString(c.typ))
	}
	paths := pathList(job.paths(o.dir))
	from := fmt.Sprintf("read_parquet(%s, hive_partitioning = false, union_by_name = %t)", paths, d.United)
	if d.Format != "parquet" {
		more := "hive_partitioning = false, sample_size = -1, maximum_sample_files = 100000"
		if d.Format == "csv" {
			how := "auto_detect = false, columns"
			if d.United {
				how = "union_by_name = true, types"
			}
			more = fmt.Sprintf("hive_partitioning = false, %[3]s = {%[1]s}, dateformat = '%[2]s', timestampformat = '%[2]s %%H:%%M:%%S'", strings.Join(types, ", "), d.strftime(), how)
		}
		from = d.reader(paths, more)
	}
	a := fmt.Sprintf("SELECT %s FROM %s", strings.Join(read, ", "), from)
	b := fmt.Sprintf("SELECT %s FROM source", strings.Join(list, ", "))
	rows, err := o.db.Rows(o.ctx, fmt.Sprintf("SELECT t::VARCHAR FROM ((%[1]s EXCEPT ALL %[2]s) UNION ALL (%[2]s EXCEPT ALL %[1]s)) t LIMIT 4", a, b))
	if err != nil {
		return fmt.Errorf("DuckDB can't read the files: %w", err)
	}
	if len(rows) > 0 {
		return fmt.Errorf("DuckDB reads other records in the files: %s", clip(fmt.Sprint(rows)))
	}
	if d.Format == "csv" && !d.Said {
		job.Dialect.Odd = !o.guesses(paths, d, list)
	}
	return nil
}

// guesses reports whether DuckDB detects the CSV dialect by itself. If it doesn't, the job must specify the
// dialect.
func (o *oracle) guesses(paths string, d Dialect, names []string) bool {
	rows, err := o.db.Rows(o.ctx, fmt.Sprintf("SELECT (SELECT count((%[1]s)) FROM read_csv(%[2]s, hive_partitioning = false, union_by_name = %[3]t)) = (SELECT count(*) FROM source)",
		strings.Join(names, ", "), paths, d.United))
	return err == nil && rows[0][0] == "true"
}

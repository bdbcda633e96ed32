package differential

import (
	"bytes"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file loads a job's result into the DuckDB table `got`, whatever the result's format, and checks its column names
// and types on the way. compare.go then compares the values.

// resultFiles are the files of a result, all of one format.
type resultFiles struct {
	format string
	paths  []string
	// columnNames are the column names, for files that don't contain them.
	columnNames []string
	// mayOmitNullFields means that JSON objects may omit null fields.
	mayOmitNullFields bool
}

// saveToFile writes the result that the client has received to a file.
func (r *clientResult) saveToFile(dir string) (resultFiles, error) {
	files := resultFiles{format: jobspec.EnumShortName(r.format)}
	for _, c := range r.columns {
		files.columnNames = append(files.columnNames, c.GetName())
	}

	if len(r.data) == 0 {
		return files, nil
	}
	files.paths = []string{filepath.Join(dir, "got", "result."+files.format)}
	return files, writeFile(files.paths[0], r.data)
}

// listResultFiles returns the files that a job has written to a folder.
func listResultFiles(folder string) (resultFiles, error) {
	paths, err := filepath.Glob(filepath.Join(folder, "part-*"))
	files := resultFiles{paths: paths}
	for _, path := range paths {
		format := map[string]string{
			".csv": "csv", ".jsonl": "json", ".parquet": "parquet", ".arrows": "arrow", ".txt": "lines",
		}[filepath.Ext(path)]
		if files.format != "" && files.format != format {
			return files, fmt.Errorf("files of two formats: %v", paths)
		}
		files.format = format
	}

	if _, missing := os.Stat(filepath.Join(folder, "_SUCCESS")); missing != nil {
		err = errors.Join(err, missing)
	}
	return files, err
}

// loadResult loads a result into the table `got`. It returns a JobFailure if the result's column names or types differ
// from want.
func (o *duckDBOracle) loadResult(files resultFiles, want []sqlColumn) error {
	switch {
	case len(files.paths) == 0 && files.columnNames != nil && !slices.Equal(files.columnNames, columnNames(want)):
		return newJobFailure("columns", "%q, want %q", files.columnNames, columnNames(want))
	case len(files.paths) == 0:
		return o.createResultTable("FROM input LIMIT 0")
	case files.format == "csv":
		return o.loadCSVResult(files, want)
	case files.format == "json":
		return o.loadJSONResult(files, want)
	case files.format == "arrow":
		if err := files.convertArrowToParquet(); err != nil {
			return err
		}
	}
	return o.loadParquetResult(files, want)
}

// createResultTable creates the table `got` from a query. It returns a JobFailure if the query fails.
func (o *duckDBOracle) createResultTable(format string, args ...any) error {
	if err := o.exec("CREATE OR REPLACE TABLE got AS "+format, args...); err != nil {
		return newJobFailure("values", "%v", err)
	}
	return nil
}

func columnNames(columns []sqlColumn) []string {
	all := make([]string, len(columns))
	for i, c := range columns {
		all[i] = c.name
	}
	return all
}

// loadCSVResult checks each file's header, reads all fields as text, and casts them to the expected types.
func (o *duckDBOracle) loadCSVResult(files resultFiles, want []sqlColumn) error {
	for _, path := range files.paths {
		header, err := readCSVHeader(path)
		if err != nil {
			return err
		}
		if !slices.Equal(header, columnNames(want)) {
			return newJobFailure("columns", "%q, want %q", header, columnNames(want))
		}
	}

	columns := make([]string, len(want))
	casts := make([]string, len(want))
	for i, c := range want {
		columns[i] = fmt.Sprintf("'c%d': 'VARCHAR'", i)
		casts[i] = fmt.Sprintf("CAST(c%d AS %s) AS %s", i, csvReadType(c.sqlType), duckdb.QuoteName(c.name))
	}
	return o.createResultTable(`SELECT %s FROM read_csv(%s, auto_detect = false, strict_mode = false, header = true, delim = ',', quote = '"', escape = '"', max_line_size = 20000000, columns = {%s})`,
		strings.Join(casts, ", "), sqlPathList(files.paths), strings.Join(columns, ", "))
}

// csvReadType returns the type as which to read a CSV column. Lists and other complex types are read as text.
func csvReadType(typ string) string {
	if typeClass(typ) == "list" || typeClass(typ) == "other" {
		return "VARCHAR"
	}
	return typ
}

func readCSVHeader(path string) ([]string, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	header, err := csv.NewReader(file).Read()
	if errors.Is(err, io.EOF) {
		return nil, newJobFailure("header", "%s has none", filepath.Base(path))
	}
	return header, err
}

// loadJSONResult checks the keys of every object, and reads the values as the expected types.
func (o *duckDBOracle) loadJSONResult(files resultFiles, want []sqlColumn) error {
	columns := make([]string, len(want))
	for i, c := range want {
		columns[i] = duckdb.QuoteString(c.name) + ": " + duckdb.QuoteString(c.sqlType)
	}
	all, err := o.db.Rows(o.ctx,
		fmt.Sprintf("SELECT DISTINCT to_json(json_keys(json))::VARCHAR FROM read_ndjson_objects(%s)", sqlPathList(files.paths)))
	if err != nil {
		return newJobFailure("JSON", "%v", err)
	}
	for _, row := range all {
		var keys []string
		if err := json.Unmarshal([]byte(row[0]), &keys); err != nil || !slices.Equal(keys, files.expectedJSONKeys(keys, want)) {
			return newJobFailure("columns", "%s, want %q", row[0], columnNames(want))
		}
	}

	return o.createResultTable("FROM read_json(%s, format = 'newline_delimited', columns = {%s})", sqlPathList(files.paths),
		strings.Join(columns, ", "))
}

// expectedJSONKeys returns the keys that a JSON object in the result should have. Normally these are all wanted
// columns. If the input omits null fields and has only passed through programs, the object keeps its own keys, in their
// original order.
func (files resultFiles) expectedJSONKeys(keys []string, want []sqlColumn) []string {
	if files.mayOmitNullFields {
		return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !slices.Contains(columnNames(want), key) })
	}
	return columnNames(want)
}

func sqlPathList(paths []string) string {
	all := make([]string, len(paths))
	for i, path := range paths {
		all[i] = duckdb.QuoteString(path)
	}
	return "[" + strings.Join(all, ", ") + "]"
}

// convertArrowToParquet converts the Arrow streams to Parquet files, which DuckDB can read.
func (files *resultFiles) convertArrowToParquet() error {
	for i, path := range files.paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		r, err := ipc.NewReader(bytes.NewReader(data))
		if err != nil {
			return newJobFailure("Arrow", "%v", err)
		}
		files.paths[i] = path + ".parquet"
		if err := writeRecordsAsParquet(r, files.paths[i]); err != nil {
			return err
		}
	}
	return nil
}

func writeRecordsAsParquet(r *ipc.Reader, path string) error {
	defer r.Release()
	var b bytes.Buffer
	w, err := pqarrow.NewFileWriter(r.Schema(), &b, parquet.NewWriterProperties(), pqarrow.DefaultWriterProps())
	if err != nil {
		return err
	}

	for r.Next() {
		if err := w.Write(r.RecordBatch()); err != nil {
			return err
		}
	}
	if err := r.Err(); err != nil && !errors.Is(err, io.EOF) {
		return newJobFailure("Arrow", "%v", err)
	}

	if err := w.Close(); err != nil {
		return err
	}
	return os.WriteFile(path, b.Bytes(), 0o644)
}

// loadParquetResult checks each file's column names and types, and loads the files.
func (o *duckDBOracle) loadParquetResult(files resultFiles, want []sqlColumn) error {
	for _, path := range files.paths {
		got, err := o.queryColumns("FROM read_parquet(" + duckdb.QuoteString(path) + ")")
		if err != nil {
			return newJobFailure("Parquet", "%v", err)
		}
		if !slices.EqualFunc(got, want, sameColumn) {
			return newJobFailure("columns", "%v, want %v", got, want)
		}
	}
	return o.createResultTable("FROM read_parquet(%s)", sqlPathList(files.paths))
}

// sameColumn reports whether two columns match. It accepts substitutes for HUGEINT, which the file formats lack.
func sameColumn(got, want sqlColumn) bool {
	typ := strings.ReplaceAll(want.sqlType, "HUGEINT", "DECIMAL(38,0)")
	return got.name == want.name && (got.sqlType == typ || want.sqlType == "HUGEINT" && got.sqlType == "DOUBLE")
}

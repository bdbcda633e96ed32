package combos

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

// parts are the files of a result, all of one format.
type parts struct {
	format string
	paths  []string
	// names are the column names, for files that don't contain them.
	names []string
	// sparse means that JSON objects may omit null fields.
	sparse bool
}

// save writes the result that the client has received to a file.
func (o *output) save(dir string) (parts, error) {
	p := parts{format: jobspec.ShortName(o.format)}
	for _, c := range o.columns {
		p.names = append(p.names, c.GetName())
	}
	if len(o.data) == 0 {
		return p, nil
	}
	p.paths = []string{filepath.Join(dir, "got", "result."+p.format)}
	return p, put(p.paths[0], o.data)
}

// found returns the files that a job has written to a folder.
func found(folder string) (parts, error) {
	paths, err := filepath.Glob(filepath.Join(folder, "part-*"))
	p := parts{paths: paths}
	for _, path := range paths {
		format := map[string]string{".csv": "csv", ".jsonl": "json", ".parquet": "parquet", ".arrows": "arrow", ".txt": "lines"}[filepath.Ext(path)]
		if p.format != "" && p.format != format {
			return p, fmt.Errorf("files of two formats: %v", paths)
		}
		p.format = format
	}
	if _, missing := os.Stat(filepath.Join(folder, "_SUCCESS")); missing != nil {
		err = errors.Join(err, missing)
	}
	return p, err
}

// take loads a result into the table `got`. It returns a Fault if the result's column names or types differ from
// want.
func (o *oracle) take(p parts, want []column) error {
	switch {
	case len(p.paths) == 0 && p.names != nil && !slices.Equal(p.names, names(want)):
		return fault("columns", "%q, want %q", p.names, names(want))
	case len(p.paths) == 0:
		return o.got("FROM input LIMIT 0")
	case p.format == "csv":
		return o.takeCSV(p, want)
	case p.format == "json":
		return o.takeJSON(p, want)
	case p.format == "arrow":
		if err := p.toParquet(); err != nil {
			return err
		}
	}
	return o.takeParquet(p, want)
}

// got creates the table `got` from a query. It returns a Fault if the query fails.
func (o *oracle) got(format string, args ...any) error {
	if err := o.exec("CREATE OR REPLACE TABLE got AS "+format, args...); err != nil {
		return fault("values", "%v", err)
	}
	return nil
}

func names(columns []column) []string {
	all := make([]string, len(columns))
	for i, c := range columns {
		all[i] = c.name
	}
	return all
}

func (o *oracle) takeCSV(p parts, want []column) error {
	for _, path := range p.paths {
		header, err := headerOf(path)
		if err != nil {
			return err
		}
		if !slices.Equal(header, names(want)) {
			return fault("columns", "%q, want %q", header, names(want))
		}
	}
	columns := make([]string, len(want))
	casts := make([]string, len(want))
	for i, c := range want {
		columns[i] = fmt.Sprintf("'c%d': 'VARCHAR'", i)
		casts[i] = fmt.Sprintf("CAST(c%d AS %s) AS %s", i, flat(c.typ), duckdb.QuoteName(c.name))
	}
	return o.got(`SELECT %s FROM read_csv(%s, auto_detect = false, strict_mode = false, header = true, delim = ',', quote = '"', escape = '"', max_line_size = 20000000, columns = {%s})`,
		strings.Join(casts, ", "), pathList(p.paths), strings.Join(columns, ", "))
}

// flat returns the type as which to read a CSV column. Lists and other complex types are read as text.
func flat(typ string) string {
	if class(typ) == "list" || class(typ) == "other" {
		return "VARCHAR"
	}
	return typ
}

func headerOf(path string) ([]string, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	header, err := csv.NewReader(file).Read()
	if errors.Is(err, io.EOF) {
		return nil, fault("header", "%s has none", filepath.Base(path))
	}
	return header, err
}

func (o *oracle) takeJSON(p parts, want []column) error {
	columns := make([]string, len(want))
	for i, c := range want {
		columns[i] = duckdb.QuoteString(c.name) + ": " + duckdb.QuoteString(c.typ)
	}
	all, err := o.db.Rows(o.ctx, fmt.Sprintf("SELECT DISTINCT to_json(json_keys(json))::VARCHAR FROM read_ndjson_objects(%s)", pathList(p.paths)))
	if err != nil {
		return fault("JSON", "%v", err)
	}
	for _, row := range all {
		var keys []string
		if err := json.Unmarshal([]byte(row[0]), &keys); err != nil || !slices.Equal(keys, p.members(keys, want)) {
			return fault("columns", "%s, want %q", row[0], names(want))
		}
	}
	return o.got("FROM read_json(%s, format = 'newline_delimited', columns = {%s})", pathList(p.paths), strings.Join(columns, ", "))
}

// members returns the keys that a JSON object in the result should have. Normally these are all wanted columns. If
// the input omits null fields and has only passed through programs, the object keeps its own keys, in their
// original order.
func (p parts) members(keys []string, want []column) []string {
	if p.sparse {
		return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !slices.Contains(names(want), key) })
	}
	return names(want)
}

func pathList(paths []string) string {
	all := make([]string, len(paths))
	for i, path := range paths {
		all[i] = duckdb.QuoteString(path)
	}
	return "[" + strings.Join(all, ", ") + "]"
}

// toParquet converts the Arrow streams to Parquet files, which DuckDB can read.
func (p *parts) toParquet() error {
	for i, path := range p.paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		r, err := ipc.NewReader(bytes.NewReader(data))
		if err != nil {
			return fault("Arrow", "%v", err)
		}
		p.paths[i] = path + ".parquet"
		if err := copyRecords(r, p.paths[i]); err != nil {
			return err
		}
	}
	return nil
}

func copyRecords(r *ipc.Reader, path string) error {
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
		return fault("Arrow", "%v", err)
	}
	if err := w.Close(); err != nil {
		return err
	}
	return os.WriteFile(path, b.Bytes(), 0o644)
}

func (o *oracle) takeParquet(p parts, want []column) error {
	for _, path := range p.paths {
		got, err := o.describe("FROM read_parquet(" + duckdb.QuoteString(path) + ")")
		if err != nil {
			return fault("Parquet", "%v", err)
		}
		if !slices.EqualFunc(got, want, sameColumn) {
			return fault("columns", "%v, want %v", got, want)
		}
	}
	return o.got("FROM read_parquet(%s)", pathList(p.paths))
}

// sameColumn reports whether two columns match. It accepts substitutes for HUGEINT, which the file formats lack.
func sameColumn(got, want column) bool {
	typ := strings.ReplaceAll(want.typ, "HUGEINT", "DECIMAL(38,0)")
	return got.name == want.name && (got.typ == typ || want.typ == "HUGEINT" && got.typ == "DOUBLE")
}

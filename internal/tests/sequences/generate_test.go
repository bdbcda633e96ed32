//go:build linux && cgo

package sequences

import (
	"fmt"
	"slices"
	"strings"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
)

// column is a column of a write's result.
type column struct {
	name string
	*domain
}

// domain is an SQL type with some sample values.
type domain struct {
	kind   string
	values []string
}

var (
	integers = &domain{"BIGINT", []string{"1", "2", "1234", "-3", null}}
	small    = &domain{"INTEGER", []string{"1", "10"}}
	doubles  = &domain{"DOUBLE", []string{"1", "1.5", "2", "0.125", null}}
	decimals = &domain{"DECIMAL(6,2)", []string{"1", "1.5", "2"}}
	digits   = &domain{"VARCHAR", []string{"01234", "1234", "x"}}
	cities   = &domain{"VARCHAR", []string{"New York", "Zürich", "a/b", null}}
	signs    = &domain{"VARCHAR", []string{"a+b", "a b", "a%20b", "a=b:c", `it's "x", y`}}
	// Other tools read these texts as NULL when they appear in a partition folder's name.
	blanks   = &domain{"VARCHAR", []string{"", "null", "x", null}}
	dates    = &domain{"DATE", []string{"2026-01-06", "2026-01-07", null}}
	times    = &domain{"TIMESTAMP", []string{"2026-01-06 10:00:00", "2026-01-06 10:00:01", null}}
	booleans = &domain{"BOOLEAN", []string{"true", "false", null}}

	// families lists groups of domains. In different writes, a column may have any domain of its group.
	families = [][]*domain{
		{integers, doubles, decimals, small}, {cities, signs}, {digits, integers}, {times, dates}, {cities, blanks}, {booleans, doubles, cities},
	}
	formats      = []string{"parquet", "csv", "json", "parquet", "csv.gz", "json.zst", "arrow"}
	compressions = []string{"", "snappy", "zstd", "gzip"}
	partitions   = []string{"", "k", "k", "k,g", "g"}
)

// write is a job that writes to the destination.
type write struct {
	layout
	mode    mode
	columns []column
	rows    []row
	sorts   bool
	flags   []string // extra flags, which don't change the rows
	isLocal bool     // it uses millrace run instead of millrace submit
	locked  []row    // rows that fail and become dead letters, until a retry

	number  int         // the write's position in its sequence
	name    string      // the base name of its input file and other files
	summary *pb.Summary // the summary of its latest command
	notes   []*pb.Note
}

// query returns the write's SQL. The input has only the IDs, and the query computes all other values from them.
func (w *write) query() string {
	var selected []string
	for _, c := range w.columns {
		cases := "WHEN 0 THEN NULL"
		for _, r := range w.rows {
			if value := r.values[c.name]; value != null {
				cases += fmt.Sprintf(" WHEN %s THEN '%s'", r.values["id"], strings.ReplaceAll(value, "'", "''"))
			}
		}
		selected = append(selected, fmt.Sprintf("CAST(CASE id %s END AS %s) AS %s", cases, c.kind, c.name))
	}
	query := "SELECT " + strings.Join(selected, ", ") + " FROM input WHERE id > 0"
	if w.sorts {
		query += " ORDER BY 1"
	}
	return query
}

// standalone returns the write's query with its input inlined, so that other tools can run it.
func (w *write) standalone() string {
	ids := "(0)"
	for _, r := range w.rows {
		ids += ", (" + r.values["id"] + ")"
	}
	return "WITH input(id) AS (VALUES " + ids + ") " + w.query()
}

// options maps the names of the flags that the model understands to the fields of w that hold their values.
func (w *write) options() map[string]*string {
	return map[string]*string{"output-format": &w.format, "compression": &w.compression, "partition-by": &w.partitionBy}
}

// excuses reports whether a changed value is acceptable, because one of the job's notes has warned the user about
// that change.
func (w *write) excuses(column, want, got string) bool {
	return slices.ContainsFunc(w.notes, func(n *pb.Note) bool {
		isOfEmptyTexts := strings.Contains(n.GetValues()["change"], "empty texts")
		return n.GetKind() == "changed_on_write" && n.GetValues()["column"] == column && (!isOfEmptyTexts || want == "" && got == null)
	})
}

// evenly generates uniformly distributed numbers below 1024. Rapid's own integer generators favour the ends of
// their range.
var evenly = rapid.Custom(func(t *rapid.T) (n int) {
	for _, bit := range rapid.SliceOfN(rapid.Bool(), 10, 10).Draw(t, "bits") {
		if n *= 2; bit {
			n++
		}
	}
	return n
})

func below(t *rapid.T, n int) int         { return evenly.Draw(t, "n") * n / 1024 }
func chance(t *rapid.T, percent int) bool { return below(t, 100) >= 100-percent }
func pick[T any](t *rapid.T, from ...T) T { return from[below(t, len(from))] }

// drawWrite generates a random write. Most writes are compatible with the destination, so that sequences make
// progress.
func (s *sequence) drawWrite(how mode, rows int) *write {
	s.writes++
	w := &write{number: s.writes, name: fmt.Sprint("job", s.writes), mode: how, columns: s.drawColumns(), sorts: chance(s.T, 10), isLocal: chance(s.T, 20)}
	first := 10 * s.writes
	if s.hasKey {
		first = 1 + below(s.T, 6)
	}
	for i := range rows {
		values := map[string]string{}
		for _, c := range w.columns {
			values[c.name] = pick(s.T, c.values...)
		}
		values["id"] = fmt.Sprint(first + i)
		w.rows = append(w.rows, row{values, w})
	}
	if chance(s.T, 25) {
		w.flags = []string{"--batch=2"}
	}
	if !s.isTable {
		w.layout = s.drawLayout(how)
	}
	return w
}

func (s *sequence) drawColumns() []column {
	drawn := func(name string) column { return column{name, pick(s.T, s.families[name]...)} }
	if len(s.shapers) == 0 {
		return []column{{"id", integers}, drawn("k"), {"g", small}, drawn("v")}
	}
	columns := slices.Clone(s.shapers[len(s.shapers)-1].columns)
	if !chance(s.T, 50) {
		return columns
	}
	name := pick(s.T, "k", "k", "v", "v", "extra")
	switch at := slices.IndexFunc(columns, func(c column) bool { return c.name == name }); {
	case at < 0:
		columns = append(columns, drawn(name))
	case chance(s.T, 15):
		slices.Reverse(columns)
	// Drop a column only if the destination has no key, because an update by key would keep that column's old
	// values.
	case name != "k" && !s.hasKey && chance(s.T, 25):
		columns = slices.Delete(columns, at, at+1)
	default:
		columns[at] = drawn(name)
	}
	return columns
}

func (s *sequence) drawLayout(how mode) layout {
	isNew := s.layout.format == "" || how == overwrite
	option := func(present string, all []string) string {
		if isNew || chance(s.T, 12) {
			return pick(s.T, all...)
		}
		return pick(s.T, "", present)
	}
	l := layout{format: option(s.layout.format, formats), partitionBy: option(s.layout.partitionBy, partitions)}
	if l.format == "parquet" {
		l.compression = option(s.layout.compression, compressions)
	}
	return l
}

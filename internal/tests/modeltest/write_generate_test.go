//go:build linux && cgo

package modeltest

import (
	"fmt"
	"slices"
	"strings"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file generates the jobs of a write sequence. Each column draws its values from a small domain, so that different
// writes often share a partition. A later write may switch to another domain of the same family, such as from BIGINT to
// DOUBLE, which Millrace must either refuse or convert correctly.

// column is a column of a write's result.
type column struct {
	name string
	*valueDomain
}

// valueDomain is an SQL type with some sample values.
type valueDomain struct {
	sqlType      string
	sampleValues []string
}

var (
	bigintDomain         = &valueDomain{"BIGINT", []string{"1", "2", "1234", "-3", nullText}}
	smallIntegerDomain   = &valueDomain{"INTEGER", []string{"1", "10"}}
	doubleDomain         = &valueDomain{"DOUBLE", []string{"1", "1.5", "2", "0.125", nullText}}
	decimalDomain        = &valueDomain{"DECIMAL(6,2)", []string{"1", "1.5", "2"}}
	numericTextDomain    = &valueDomain{"VARCHAR", []string{"01234", "1234", "x"}}
	cityNameDomain       = &valueDomain{"VARCHAR", []string{"New York", "Zürich", "a/b", nullText}}
	punctuatedTextDomain = &valueDomain{"VARCHAR", []string{"a+b", "a b", "a%20b", "a=b:c", `it's "x", y`}}
	// Other tools read these texts as NULL when they appear in a partition folder's name.
	nullLikeTextDomain = &valueDomain{"VARCHAR", []string{"", "null", "x", nullText}}
	dateDomain         = &valueDomain{"DATE", []string{"2026-01-06", "2026-01-07", nullText}}
	timestampDomain    = &valueDomain{"TIMESTAMP", []string{"2026-01-06 10:00:00", "2026-01-06 10:00:01", nullText}}
	booleanDomain      = &valueDomain{"BOOLEAN", []string{"true", "false", nullText}}

	// domainFamilies lists groups of domains. In different writes, a column may have any domain of its group.
	domainFamilies = [][]*valueDomain{
		{bigintDomain, doubleDomain, decimalDomain, smallIntegerDomain}, {cityNameDomain, punctuatedTextDomain},
		{numericTextDomain, bigintDomain}, {timestampDomain, dateDomain}, {cityNameDomain, nullLikeTextDomain},
		{booleanDomain, doubleDomain, cityNameDomain},
	}
	outputFormats       = []string{"parquet", "csv", "json", "parquet", "csv.gz", "json.zst", "arrow"}
	parquetCompressions = []string{"", "snappy", "zstd", "gzip"}
	partitionByChoices  = []string{"", "k", "k", "k,g", "g"}
)

// writeJob is a job that writes to the destination.
type writeJob struct {
	fileLayout
	mode           writeMode
	columns        []column
	rows           []modelRow
	hasOrderBy     bool
	extraFlags     []string   // extra flags, which don't change the rows
	isLocal        bool       // it uses millrace run instead of millrace submit
	deadLetterRows []modelRow // rows that fail and become dead letters, until a retry

	sequenceNumber int         // the write's position in its sequence
	fileStem       string      // the base name of its input file and other files
	summary        *pb.Summary // the summary of its latest command
	notes          []*pb.Note
}

// query returns the write's SQL. The input has only the IDs, and the query computes all other values from them.
func (w *writeJob) query() string {
	var selected []string
	for _, c := range w.columns {
		cases := "WHEN 0 THEN NULL"
		for _, r := range w.rows {
			if value := r.values[c.name]; value != nullText {
				cases += fmt.Sprintf(" WHEN %s THEN '%s'", r.values["id"], strings.ReplaceAll(value, "'", "''"))
			}
		}
		selected = append(selected, fmt.Sprintf("CAST(CASE id %s END AS %s) AS %s", cases, c.sqlType, c.name))
	}

	query := "SELECT " + strings.Join(selected, ", ") + " FROM input WHERE id > 0"
	if w.hasOrderBy {
		query += " ORDER BY 1"
	}
	return query
}

// queryWithInlineInput returns the write's query with its input inlined, so that other tools can run it.
func (w *writeJob) queryWithInlineInput() string {
	ids := "(0)"
	for _, r := range w.rows {
		ids += ", (" + r.values["id"] + ")"
	}
	return "WITH input(id) AS (VALUES " + ids + ") " + w.query()
}

// layoutFieldsByFlag maps the names of the flags that the model understands to the fields of w that hold their values.
func (w *writeJob) layoutFieldsByFlag() map[string]*string {
	return map[string]*string{"output-format": &w.format, "compression": &w.compression, "partition-by": &w.partitionBy}
}

// hasWarnedOfChange reports whether a changed value is acceptable, because one of the job's notes has warned the user
// about that change.
func (w *writeJob) hasWarnedOfChange(column, want, got string) bool {
	return slices.ContainsFunc(w.notes, func(n *pb.Note) bool {
		isOfEmptyTexts := strings.Contains(n.GetValues()["change"], "empty texts")
		return n.GetKind() == "changed_on_write" && n.GetValues()["column"] == column && (!isOfEmptyTexts || want == "" && got == nullText)
	})
}

// uniformIntGenerator generates uniformly distributed numbers below 1024. Rapid's own integer generators favour the
// ends of their range.
var uniformIntGenerator = rapid.Custom(func(t *rapid.T) (n int) {
	for _, bit := range rapid.SliceOfN(rapid.Bool(), 10, 10).Draw(t, "bits") {
		if n *= 2; bit {
			n++
		}
	}
	return n
})

func randomIntBelow(t *rapid.T, n int) int       { return uniformIntGenerator.Draw(t, "n") * n / 1024 }
func percentChance(t *rapid.T, percent int) bool { return randomIntBelow(t, 100) >= 100-percent }
func pickRandom[T any](t *rapid.T, from ...T) T  { return from[randomIntBelow(t, len(from))] }

// randomWrite generates a random write. Most writes are compatible with the destination, so that sequences make
// progress.
func (s *writeSequence) randomWrite(how writeMode, rows int) *writeJob {
	return s.randomWriteOfColumns(how, rows, s.randomColumns())
}

func (s *writeSequence) randomWriteOfColumns(how writeMode, rows int, columns []column) *writeJob {
	s.writeCount++
	w := &writeJob{
		sequenceNumber: s.writeCount, fileStem: fmt.Sprint("job", s.writeCount), mode: how, columns: columns,
		hasOrderBy: percentChance(s.T, 10), isLocal: percentChance(s.T, 20),
	}

	// Each write has its own IDs, except in a table with a key, where they overlap so that rows are updated.
	first := 10 * s.writeCount
	if s.hasKey {
		first = 1 + randomIntBelow(s.T, 6)
	}

	for i := range rows {
		values := map[string]string{}
		for _, c := range w.columns {
			values[c.name] = pickRandom(s.T, c.sampleValues...)
		}
		values["id"] = fmt.Sprint(first + i)
		w.rows = append(w.rows, modelRow{values, w})
	}

	if percentChance(s.T, 25) {
		w.extraFlags = []string{"--batch=2"}
	}
	if !s.isTable {
		w.fileLayout = s.randomLayout(how)
	}
	return w
}

// randomColumns returns the columns of the next write. Half of the later writes add, reorder, drop or retype a column.
func (s *writeSequence) randomColumns() []column {
	drawn := func(name string) column { return column{name, pickRandom(s.T, s.domainsByColumn[name]...)} }
	if len(s.schemaDefiningWrites) == 0 {
		return []column{{"id", bigintDomain}, drawn("k"), {"g", smallIntegerDomain}, drawn("v")}
	}
	columns := slices.Clone(s.schemaDefiningWrites[len(s.schemaDefiningWrites)-1].columns)
	if !percentChance(s.T, 50) {
		return columns
	}

	name := pickRandom(s.T, "k", "k", "v", "v", "extra")
	switch at := slices.IndexFunc(columns, func(c column) bool { return c.name == name }); {
	case at < 0:
		columns = append(columns, drawn(name))
	case percentChance(s.T, 15):
		slices.Reverse(columns)
	// Drop a column only if the destination has no key, because an update by key would keep that column's old
	// values.
	case name != "k" && !s.hasKey && percentChance(s.T, 25):
		columns = slices.Delete(columns, at, at+1)
	default:
		columns[at] = drawn(name)
	}
	return columns
}

// randomLayout returns the layout options of the next write. For an existing folder, it usually omits an option or
// repeats the folder's value.
func (s *writeSequence) randomLayout(how writeMode) fileLayout {
	isNew := s.layout.format == "" || how == modeOverwrite
	option := func(present string, all []string) string {
		if isNew || percentChance(s.T, 12) {
			return pickRandom(s.T, all...)
		}
		return pickRandom(s.T, "", present)
	}
	l := fileLayout{format: option(s.layout.format, outputFormats), partitionBy: option(s.layout.partitionBy, partitionByChoices)}
	if l.format == "parquet" {
		l.compression = option(s.layout.compression, parquetCompressions)
	}
	return l
}

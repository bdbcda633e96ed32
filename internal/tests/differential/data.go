package differential

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// InputData is what a job reads: files of records with the same columns.
type InputData struct {
	Columns       []InputColumn
	Files         []InputFile
	HasHugeRecord bool // one record has hugeRecordBytes
}

// InputColumn is a generated column. Its Kind is a key of columnKindsByName.
type InputColumn struct{ Name, Kind string }

// InputFile is a file below the input's folder. Its PartitionPath may define more columns, as in country=AT/year=2026.
type InputFile struct {
	PartitionPath string
	Rows          [][]nullableText
}

func (f InputFile) partitionSegments() []string {
	if f.PartitionPath == "" {
		return nil
	}
	return strings.Split(f.PartitionPath, "/")
}

// randomInputData generates the given number of files. Some may be empty, but together they contain at least one
// record.
func randomInputData(r *rand.Rand, format string, files, maxRowsPerFile int) InputData {
	d := InputData{Columns: randomColumns(r, format), Files: make([]InputFile, files)}
	isPartitioned := r.IntN(8) == 0 && format != "lines"

	n := 0
	for i := range d.Files {
		f := &d.Files[i]
		if isPartitioned {
			f.PartitionPath = fmt.Sprintf("country=%s/year=%d", pickRandom(r, "AT", "DE", "a b"), 2020+r.IntN(3))
		}
		nullColumn := r.IntN(len(d.Columns)+2) - 2 // the column that is all NULL in this file; negative for none
		for range randomRowCount(r, maxRowsPerFile) {
			n++
			f.Rows = append(f.Rows, randomRow(r, d.Columns, n, nullColumn))
		}
	}

	if n == 0 {
		d.Files[0].Rows = [][]nullableText{randomRow(r, d.Columns, 1, -1)}
	}
	d.maybeAddHugeRecord(r, format)
	slices.SortStableFunc(d.Files, func(a, b InputFile) int { return strings.Compare(a.PartitionPath, b.PartitionPath) })
	return d
}

// randomColumns returns an ID column and up to eight others, of kinds that the format can represent. Sometimes it
// returns a single column, or gives the last one a name that needs quoting.
func randomColumns(r *rand.Rand, format string) []InputColumn {
	if format == "lines" {
		return []InputColumn{{"line", "line"}}
	}

	var names []string
	for name, k := range columnKindsByName {
		if name != "line" && name != "id" && (k.supportedFormats == "" || strings.Contains(k.supportedFormats, format)) {
			names = append(names, name)
		}
	}
	slices.Sort(names) // so that the seed alone determines the order
	r.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })

	columns := []InputColumn{{"id", "id"}}
	for _, name := range names[:r.IntN(min(9, len(names)))] {
		columns = append(columns, InputColumn{name, name})
	}

	if r.IntN(10) == 0 {
		columns = columns[len(columns)-1:] // a single column, of any kind
	}
	if r.IntN(6) == 0 {
		columns[len(columns)-1].Name = pickRandom(r, "two words", "Größe", "select", `quo"ted`, "com,ma")
	}
	return columns
}

// randomRowCount favours empty and tiny files, which are the likeliest to expose edge cases.
func randomRowCount(r *rand.Rand, maxRows int) int {
	return pickRandom(r, 0, 1, 2, r.IntN(30), r.IntN(maxRows+1))
}

// randomRow generates record number n, counted from 1. IDs and lines are normally present, and one in eight other
// values is NULL. The column with the index nullColumn is always NULL.
func randomRow(r *rand.Rand, columns []InputColumn, n, nullColumn int) []nullableText {
	row := make([]nullableText, len(columns))
	for i, c := range columns {
		s := columnKindsByName[c.Kind].generate(r, n)
		// The very first value is never NULL, because JSON without any value has no columns.
		first := i == 0 && n == 1
		if first || c.Kind == "line" || i != nullColumn && (c.Kind == "id" || r.IntN(8) > 0) {
			row[i] = textValue(s)
		}
	}
	return row
}

const (
	// hugeRecordBytes is the size of an occasional huge record.
	hugeRecordBytes = 5 << 20
	// hugeRecordLimitBytes is the max_record_bytes for data with a huge record. It is much larger than hugeRecordBytes,
	// because each query may copy the value into several columns.
	hugeRecordLimitBytes = 1 << 30
)

// maybeAddHugeRecord occasionally makes one record huge.
func (d *InputData) maybeAddHugeRecord(r *rand.Rand, format string) {
	at := slices.IndexFunc(d.Columns, func(c InputColumn) bool { return c.Kind == "s" || c.Kind == "line" })
	file := &d.Files[r.IntN(len(d.Files))]
	if at < 0 || len(file.Rows) == 0 || r.IntN(25) > 0 {
		return
	}
	if slices.ContainsFunc(d.Columns, func(c InputColumn) bool { return c.Kind == "loose" }) {
		// Skip data with a "loose" column. The huge record would cut short the sample for type detection, so a
		// later word among that column's numbers would be a bad record.
		return
	}

	file.Rows[r.IntN(len(file.Rows))][at] = textValue(strings.Repeat("long ", hugeRecordBytes/5))
	d.HasHugeRecord = true
}

// nonNullColumns returns the indexes of the columns that have a value in a file. If no column has a value, it returns
// all columns.
func (d *InputData) nonNullColumns(file int) []int {
	var has, all []int
	for c := range d.Columns {
		all = append(all, c)
		if slices.ContainsFunc(d.Files[file].Rows, func(row []nullableText) bool { return row[c] != nil }) {
			has = append(has, c)
		}
	}
	if len(has) == 0 {
		return all
	}
	return has
}

// selectColumns returns the given columns of a row.
func selectColumns[T any](row []T, columns []int) []T {
	some := make([]T, len(columns))
	for i, c := range columns {
		some[i] = row[c]
	}
	return some
}

// recordCount returns the number of records in all files.
func (d *InputData) recordCount() int {
	n := 0
	for _, f := range d.Files {
		n += len(f.Rows)
	}
	return n
}

// disambiguateDates changes the first value of each column, so that a non-ISO date format can be detected. It sets the
// day to 28, because 01/02/2026 is ambiguous. It also alters a text that looks like an ISO date, which wouldn't
// fit the format.
func (d *InputData) disambiguateDates() {
	for at, c := range d.Columns {
		for _, file := range d.Files {
			i := slices.IndexFunc(file.Rows, func(row []nullableText) bool { return row[at] != nil })
			if i < 0 {
				continue
			}
			if v := *file.Rows[i][at]; c.Kind == "d" || c.Kind == "t" {
				file.Rows[i][at] = textValue(v[:len("2006-01-")] + "28" + v[len(isoDateLayout):])
			} else if _, err := time.Parse(isoDateLayout, v); err == nil {
				file.Rows[i][at] = textValue(v + "?")
			}
			break
		}
	}
}

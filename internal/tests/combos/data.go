package combos

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Data is what a job reads: files of records with the same columns.
type Data struct {
	Columns []Column
	Files   []File
	Huge    bool // one record has hugeBytes
}

// Column is a generated column. Its Kind is a key of the map kinds.
type Column struct{ Name, Kind string }

// File is a file below the input's folder. The name of its Folder may define more columns, as in
// country=AT/year=2026.
type File struct {
	Folder string
	Rows   [][]value
}

func (f File) folders() []string {
	if f.Folder == "" {
		return nil
	}
	return strings.Split(f.Folder, "/")
}

// newData generates the given number of files. The last parameter is the maximum number of records in a file.
func newData(r *rand.Rand, format string, files, most int) Data {
	d := Data{Columns: newColumns(r, format), Files: make([]File, files)}
	folders := r.IntN(8) == 0 && format != "lines"
	n := 0
	for i := range d.Files {
		f := &d.Files[i]
		if folders {
			f.Folder = fmt.Sprintf("country=%s/year=%d", pick(r, "AT", "DE", "a b"), 2020+r.IntN(3))
		}
		nothing := r.IntN(len(d.Columns)+2) - 2 // the column that is all NULL in this file; negative for none
		for range sizeOfFile(r, most) {
			n++
			f.Rows = append(f.Rows, newRow(r, d.Columns, n, nothing))
		}
	}
	if n == 0 {
		d.Files[0].Rows = [][]value{newRow(r, d.Columns, 1, -1)}
	}
	d.enlarge(r, format)
	slices.SortStableFunc(d.Files, func(a, b File) int { return strings.Compare(a.Folder, b.Folder) })
	return d
}

func newColumns(r *rand.Rand, format string) []Column {
	if format == "lines" {
		return []Column{{"line", "line"}}
	}
	var names []string
	for name, k := range kinds {
		if name != "line" && name != "id" && (k.formats == "" || strings.Contains(k.formats, format)) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	r.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	columns := []Column{{"id", "id"}}
	for _, name := range names[:r.IntN(min(9, len(names)))] {
		columns = append(columns, Column{name, name})
	}
	if r.IntN(10) == 0 {
		columns = columns[len(columns)-1:] // a single column, of any kind
	}
	if r.IntN(6) == 0 {
		columns[len(columns)-1].Name = pick(r, "two words", "Größe", "select", `quo"ted`, "com,ma")
	}
	return columns
}

func sizeOfFile(r *rand.Rand, most int) int {
	return pick(r, 0, 1, 2, r.IntN(30), r.IntN(most+1))
}

func newRow(r *rand.Rand, columns []Column, n, nothing int) []value {
	row := make([]value, len(columns))
	for i, c := range columns {
		s := kinds[c.Kind].make(r, n)
		// The very first value is never NULL, because JSON without any value has no columns.
		first := i == 0 && n == 1
		if first || c.Kind == "line" || i != nothing && (c.Kind == "id" || r.IntN(8) > 0) {
			row[i] = text(s)
		}
	}
	return row
}

const (
	// hugeBytes is the size of an occasional huge record.
	hugeBytes = 5 << 20
	// hugeLimit is the max_record_bytes for data with a huge record. It is much larger than hugeBytes, because
	// each query may copy the value into several columns.
	hugeLimit = 1 << 30
)

// enlarge occasionally makes one record huge.
func (d *Data) enlarge(r *rand.Rand, format string) {
	at := slices.IndexFunc(d.Columns, func(c Column) bool { return c.Kind == "s" || c.Kind == "line" })
	file := &d.Files[r.IntN(len(d.Files))]
	if at < 0 || len(file.Rows) == 0 || r.IntN(25) > 0 {
		return
	}
	if slices.ContainsFunc(d.Columns, func(c Column) bool { return c.Kind == "loose" }) {
		// Skip data with a "loose" column. The huge record would cut short the sample for type detection, so a
		// later word among that column's numbers would be a bad record.
		return
	}
	file.Rows[r.IntN(len(file.Rows))][at] = text(strings.Repeat("long ", hugeBytes/5))
	d.Huge = true
}

// has returns the indexes of the columns that have a value in a file. If no column has a value, it returns all
// columns.
func (d *Data) has(file int) []int {
	var has, all []int
	for c := range d.Columns {
		all = append(all, c)
		if slices.ContainsFunc(d.Files[file].Rows, func(row []value) bool { return row[c] != nil }) {
			has = append(has, c)
		}
	}
	if len(has) == 0 {
		return all
	}
	return has
}

// only returns the given columns of a row.
func only[T any](row []T, columns []int) []T {
	some := make([]T, len(columns))
	for i, c := range columns {
		some[i] = row[c]
	}
	return some
}

// records returns the number of records in all files.
func (d *Data) records() int {
	n := 0
	for _, f := range d.Files {
		n += len(f.Rows)
	}
	return n
}

// clarifyDates changes the first value of each column, so that a non-ISO date format can be detected. It sets the
// day to 28, because 01/02/2026 is ambiguous. It also alters a text that looks like an ISO date, which wouldn't
// fit the format.
func (d *Data) clarifyDates() {
	for at, c := range d.Columns {
		for _, file := range d.Files {
			i := slices.IndexFunc(file.Rows, func(row []value) bool { return row[at] != nil })
			if i < 0 {
				continue
			}
			if v := *file.Rows[i][at]; c.Kind == "d" || c.Kind == "t" {
				file.Rows[i][at] = text(v[:len("2006-01-")] + "28" + v[len(isoDates):])
			} else if _, err := time.Parse(isoDates, v); err == nil {
				file.Rows[i][at] = text(v + "?")
			}
			break
		}
	}
}

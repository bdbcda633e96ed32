package combos

import (
	"context"
	"errors"
	"iter"
	"slices"
)

// shrinkTries limits how many smaller jobs are tried for one failing job.
const shrinkTries = 150

// shrink makes a job smaller for as long as it fails in the same way, and saves the smallest job in the folder.
func (c *checker) shrink(ctx context.Context, job *Job, why error, dir string) (*Job, error) {
	for tries, again := 0, true; again; {
		again = false
		for smaller := range job.smaller() {
			tries++
			if tries > shrinkTries || ctx.Err() != nil {
				break
			}
			if err := c.again(ctx, smaller, dir); c.same(err, why) {
				job = smaller
				again = true
				break
			}
		}
	}
	if err := c.again(ctx, job, dir); err != nil {
		why = err
	}
	return job, errors.Join(why, c.keep(ctx, job, dir))
}

// same reports whether a smaller job's error (err) is the same Fault as the original error (why). Other errors,
// such as a step that DuckDB itself refuses, never match.
func (c *checker) same(err, why error) bool {
	var f *Fault
	return errors.As(err, &f) && alike(err) == alike(why)
}

// smaller returns reduced copies of the job, the smallest first.
func (j *Job) smaller() iter.Seq[*Job] {
	return func(yield func(*Job) bool) {
		for _, change := range slices.Concat(j.lessData(), j.fewerSteps(), j.smallerTables(), plainer) {
			next := *j
			if change(&next) && !yield(&next) {
				return
			}
		}
	}
}

// plainer lists changes that each reset one setting of a job to its most common value. A function reports whether
// it has changed the job.
var plainer = []func(*Job) bool{
	func(j *Job) bool { return set(&j.Slots, 1) },
	func(j *Job) bool { return set(&j.Partitions, 0) },
	func(j *Job) bool { return j.Partitions > 2 && set(&j.Partitions, 2) },
	func(j *Job) bool { return set(&j.Zone, "UTC") },
	func(j *Job) bool { changed := len(j.Cut) > 0; j.Cut = nil; return changed },
	func(j *Job) bool {
		return set(&j.Sink.Folder, false) && j.Sink.Format != "parquet" && j.Sink.Format != ""
	},
	func(j *Job) bool { return set(&j.Sink.Single, false) },
	func(j *Job) bool { return j.Sink.Format != "" && set(&j.Sink.Format, "json") },
	func(j *Job) bool { return set(&j.Dialect.Compression, "none") },
	func(j *Job) bool { return set(&j.Dialect.Named, "list") },
	func(j *Job) bool { return set(&j.Dialect.Ends, "\n") },
	func(j *Job) bool { return set(&j.Dialect.Ragged, false) },
	func(j *Job) bool { return set(&j.Dialect.Quoted, false) },
	func(j *Job) bool { return set(&j.Dialect.United, false) },
	func(j *Job) bool { return set(&j.Dialect.Relative, false) },
	func(j *Job) bool { return set(&j.Dialect.Blank, false) },
	func(j *Job) bool { return set(&j.Dialect.Skip, 0) },
	func(j *Job) bool { return set(&j.Dialect.Sparse, false) },
	func(j *Job) bool { return set(&j.Dialect.Dates, isoDates) },
	func(j *Job) bool { return set(&j.Dialect.Delimiter, ",") },
	func(j *Job) bool { return set(&j.Dialect.Escape, j.Dialect.Quote) },
	func(j *Job) bool {
		changed := set(&j.Dialect.Quote, `"`)
		j.Dialect.Escape = `"`
		return changed
	},
	func(j *Job) bool { return set(&j.Dialect.RowGroup, 1000) },
}

func set[T comparable](field *T, to T) bool {
	changed := *field != to
	*field = to
	return changed
}

func (j *Job) fewerSteps() []func(*Job) bool {
	var changes []func(*Job) bool
	for i := len(j.Steps) - 1; i >= 0 && len(j.Steps) > 1; i-- {
		changes = append(changes, func(next *Job) bool {
			next.Steps = slices.Delete(slices.Clone(j.Steps), i, i+1)
			return true
		})
	}
	return changes
}

// smallerTables returns changes that halve the rows of a named table, or make the table a single Parquet file.
func (j *Job) smallerTables() []func(*Job) bool {
	var changes []func(*Job) bool
	for i, t := range j.Tables {
		halved := t
		plain := t
		halved.Rows = max(t.Rows/2, min(t.Rows, t.Files))
		plain.Format = "parquet"
		plain.Files = 1
		for _, smaller := range []NamedTable{halved, plain} {
			changes = append(changes, func(next *Job) bool {
				next.Tables = slices.Clone(j.Tables)
				return set(&next.Tables[i], smaller)
			})
		}
	}
	return changes
}

// lessData returns changes that drop some of the files or records (see halves), drop a column, or shorten long
// texts.
func (j *Job) lessData() []func(*Job) bool {
	var changes []func(*Job) bool
	for _, half := range halves(len(j.Data.Files)) {
		changes = append(changes, func(next *Job) bool {
			next.Data.Files = slices.Delete(slices.Clone(j.Data.Files), half[0], half[1])
			return len(next.Data.Files) > 0
		})
	}
	for _, half := range halves(j.Data.records()) {
		changes = append(changes, func(next *Job) bool {
			next.Data.Files = j.Data.withoutRecords(half[0], half[1])
			return true
		})
	}
	for i := range j.Data.Columns {
		changes = append(changes, func(next *Job) bool { return next.Data.dropColumn(i) })
	}
	return append(changes, func(next *Job) bool { return next.Data.shorten() })
}

// halves returns the index ranges that shrinking tries to drop from a list of n elements: each half, each quarter,
// and each single element if n is small.
func halves(n int) [][2]int {
	var all [][2]int
	for _, size := range []int{n / 2, n / 4, 1} {
		for from := 0; size > 0 && from+size <= n && n/size <= 12; from += size {
			all = append(all, [2]int{from, from + size})
		}
	}
	return all
}

// withoutRecords returns the files without the records in the range [from, to).
func (d Data) withoutRecords(from, to int) []File {
	files := slices.Clone(d.Files)
	n := 0
	for i, f := range files {
		first := min(max(from-n, 0), len(f.Rows))
		last := min(max(to-n, 0), len(f.Rows))
		files[i].Rows = slices.Delete(slices.Clone(f.Rows), first, last)
		n += len(f.Rows)
	}
	return files
}

func (d *Data) dropColumn(at int) bool {
	if len(d.Columns) == 1 {
		return false
	}
	d.Columns = slices.Delete(slices.Clone(d.Columns), at, at+1)
	return d.change(func(row []value) []value { return slices.Delete(row, at, at+1) })
}

// shorten replaces long texts with a short text, and reports whether there were any.
func (d *Data) shorten() bool {
	const most = 1000
	found := false
	d.change(func(row []value) []value {
		for i, v := range row {
			if v != nil && len(*v) > most {
				row[i] = text("long")
				found = true
			}
		}
		return row
	})
	return found
}

// change replaces each row with the result of calling a function on a copy of the row.
func (d *Data) change(to func([]value) []value) bool {
	d.Files = slices.Clone(d.Files)
	for i, f := range d.Files {
		rows := make([][]value, len(f.Rows))
		for n, row := range f.Rows {
			rows[n] = to(slices.Clone(row))
		}
		d.Files[i].Rows = rows
	}
	return true
}

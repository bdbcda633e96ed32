package differential

import (
	"context"
	"errors"
	"iter"
	"slices"
)

// This file shrinks a failing job greedily. Each candidate differs from the job by one reduction, such as dropping half
// of its records. The first candidate that fails in the same way replaces the job, and the search starts again.
//
// A reduction is a function that changes a shallow copy of the job, and reports whether the copy is worth trying. It
// must clone any slice that it changes, because the copy shares its slices with the original.

// maxShrinkAttempts limits how many smaller jobs are tried for one failing job.
const maxShrinkAttempts = 150

// shrinkFailingJob makes a job smaller for as long as it fails in the same way, and saves the smallest job in the
// folder.
func (c *jobChecker) shrinkFailingJob(ctx context.Context, job *RandomJob, failure error, dir string) (*RandomJob, error) {
	for tries, hasShrunk := 0, true; hasShrunk; {
		hasShrunk = false
		for smaller := range job.shrinkCandidates() {
			tries++
			if tries > maxShrinkAttempts || ctx.Err() != nil {
				break
			}
			if err := c.rerunAndCompare(ctx, smaller, dir); c.isSameFailure(err, failure) {
				job = smaller
				hasShrunk = true
				break
			}
		}
	}

	// Run the smallest job again, so that its files and its expected result are the ones that are saved.
	if err := c.rerunAndCompare(ctx, job, dir); err != nil {
		failure = err
	}
	return job, errors.Join(failure, c.saveReproduction(ctx, job, dir))
}

// isSameFailure reports whether a smaller job's error is a JobFailure with the same signature as the original error.
// Other errors, such as a step that DuckDB itself rejects, never match.
func (c *jobChecker) isSameFailure(err, original error) bool {
	var f *JobFailure
	return errors.As(err, &f) && errorSignature(err) == errorSignature(original)
}

// shrinkCandidates returns reduced copies of the job, the smallest first.
func (j *RandomJob) shrinkCandidates() iter.Seq[*RandomJob] {
	return func(yield func(*RandomJob) bool) {
		for _, change := range slices.Concat(j.inputReductions(), j.stepRemovals(), j.joinTableReductions(), settingSimplifications) {
			next := *j
			if change(&next) && !yield(&next) {
				return
			}
		}
	}
}

// settingSimplifications lists changes that each reset one setting of a job to its most common value. A function
// reports whether it has changed the job.
var settingSimplifications = []func(*RandomJob) bool{
	func(j *RandomJob) bool { return setIfDifferent(&j.Slots, 1) },
	func(j *RandomJob) bool { return setIfDifferent(&j.ShufflePartitions, 0) },
	func(j *RandomJob) bool { return j.ShufflePartitions > 2 && setIfDifferent(&j.ShufflePartitions, 2) },
	func(j *RandomJob) bool { return setIfDifferent(&j.TimeZone, "UTC") },
	func(j *RandomJob) bool { changed := len(j.BatchOptions) > 0; j.BatchOptions = nil; return changed },

	// Parquet and the default format are used only for a folder.
	func(j *RandomJob) bool {
		return setIfDifferent(&j.Sink.WritesToFolder, false) && j.Sink.Format != "parquet" && j.Sink.Format != ""
	},
	func(j *RandomJob) bool { return setIfDifferent(&j.Sink.IsSingleFile, false) },
	func(j *RandomJob) bool { return j.Sink.Format != "" && setIfDifferent(&j.Sink.Format, "json") },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.Compression, "none") },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.PathStyle, "list") },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.LineEnding, "\n") },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.OmitsFinalNewline, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.QuotesAllFields, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.UnionByName, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.UsesRelativePaths, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.OmitsHeaderIfEmpty, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.PreambleLines, 0) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.OmitsNullFields, false) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.DateLayout, isoDateLayout) },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.Delimiter, ",") },
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.Escape, j.Dialect.Quote) },
	func(j *RandomJob) bool {
		changed := setIfDifferent(&j.Dialect.Quote, `"`)
		j.Dialect.Escape = `"`
		return changed
	},
	func(j *RandomJob) bool { return setIfDifferent(&j.Dialect.RowGroupRows, 1000) },
}

func setIfDifferent[T comparable](field *T, to T) bool {
	changed := *field != to
	*field = to
	return changed
}

// stepRemovals returns changes that each remove one step, the last step first. A job keeps at least one.
func (j *RandomJob) stepRemovals() []func(*RandomJob) bool {
	var changes []func(*RandomJob) bool
	for i := len(j.Steps) - 1; i >= 0 && len(j.Steps) > 1; i-- {
		changes = append(changes, func(next *RandomJob) bool {
			next.Steps = slices.Delete(slices.Clone(j.Steps), i, i+1)
			return true
		})
	}
	return changes
}

// joinTableReductions returns changes that halve the rows of a join table, or make the table a single Parquet file.
func (j *RandomJob) joinTableReductions() []func(*RandomJob) bool {
	var changes []func(*RandomJob) bool
	for i, t := range j.JoinTables {
		halved := t
		plain := t
		halved.RowCount = max(t.RowCount/2, min(t.RowCount, t.FileCount))
		plain.Format = "parquet"
		plain.FileCount = 1
		for _, smaller := range []JoinTable{halved, plain} {
			changes = append(changes, func(next *RandomJob) bool {
				next.JoinTables = slices.Clone(j.JoinTables)
				return setIfDifferent(&next.JoinTables[i], smaller)
			})
		}
	}
	return changes
}

// inputReductions returns changes that drop some of the files or records (see rangesToDrop), drop a column, or shorten
// long texts.
func (j *RandomJob) inputReductions() []func(*RandomJob) bool {
	var changes []func(*RandomJob) bool
	for _, dropped := range rangesToDrop(len(j.Data.Files)) {
		changes = append(changes, func(next *RandomJob) bool {
			next.Data.Files = slices.Delete(slices.Clone(j.Data.Files), dropped[0], dropped[1])
			return len(next.Data.Files) > 0
		})
	}

	for _, dropped := range rangesToDrop(j.Data.recordCount()) {
		changes = append(changes, func(next *RandomJob) bool {
			next.Data.Files = j.Data.withoutRecords(dropped[0], dropped[1])
			return true
		})
	}

	for i := range j.Data.Columns {
		changes = append(changes, func(next *RandomJob) bool { return next.Data.dropColumn(i) })
	}
	return append(changes, func(next *RandomJob) bool { return next.Data.shortenLongValues() })
}

// rangesToDrop returns the index ranges that shrinking tries to drop from a list of n elements: each half, each
// quarter, and each single element if there are at most 12.
func rangesToDrop(n int) [][2]int {
	var all [][2]int
	for _, size := range []int{n / 2, n / 4, 1} {
		for from := 0; size > 0 && from+size <= n && n/size <= 12; from += size {
			all = append(all, [2]int{from, from + size})
		}
	}
	return all
}

// withoutRecords returns the files without the records in the range [from, to).
func (d InputData) withoutRecords(from, to int) []InputFile {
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

func (d *InputData) dropColumn(at int) bool {
	if len(d.Columns) == 1 {
		return false
	}
	d.Columns = slices.Delete(slices.Clone(d.Columns), at, at+1)
	return d.mapRows(func(row []nullableText) []nullableText { return slices.Delete(row, at, at+1) })
}

// shortenLongValues replaces long texts with a short text, and reports whether there were any.
func (d *InputData) shortenLongValues() bool {
	const maxBytes = 1000
	found := false
	d.mapRows(func(row []nullableText) []nullableText {
		for i, v := range row {
			if v != nil && len(*v) > maxBytes {
				row[i] = textValue("long")
				found = true
			}
		}
		return row
	})
	return found
}

// mapRows replaces each row with the result of calling a function on a copy of the row.
func (d *InputData) mapRows(to func([]nullableText) []nullableText) bool {
	d.Files = slices.Clone(d.Files)
	for i, f := range d.Files {
		rows := make([][]nullableText, len(f.Rows))
		for n, row := range f.Rows {
			rows[n] = to(slices.Clone(row))
		}
		d.Files[i].Rows = rows
	}
	return true
}

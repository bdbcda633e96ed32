package differential

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file compares a job's result with DuckDB's. Both results are reduced to one string for each row, so that the
// same comparison serves every output format. The rows are compared as multisets, and also by position if their order
// is defined.

// compareResult compares a job's result with the expected result, which is in the DuckDB table `input`.
func (o *duckDBOracle) compareResult(job *RandomJob, files resultFiles, want []sqlColumn) error {
	var got []string
	var err error
	if job.Steps[0].CopiesInputBytes {
		return files.checkBytesMatchInput(job)
	}

	// Only a job that consists entirely of programs passes on JSON objects without their null fields.
	files.mayOmitNullFields = job.Dialect.OmitsNullFields &&
		!slices.ContainsFunc(job.Steps, func(s Step) bool { return s.Stages[0]["command"] == nil })
	if files.format == "lines" {
		got, err = files.readLines(job.Dialect.LineEnding)
	} else if err = o.loadResult(files, want); err == nil {
		got, err = o.rowsAsStrings("got", want, files.format)
	}
	if err != nil {
		return err
	}

	wantRows, err := o.rowsAsStrings("input", want, files.format)
	if err != nil {
		return err
	}
	return compareRows(got, wantRows, job.hasDefinedOrder())
}

// rowsAsStrings returns the records of a table, each encoded as one string with all its values.
func (o *duckDBOracle) rowsAsStrings(name string, want []sqlColumn, format string) ([]string, error) {
	list := make([]string, len(want))
	for i, c := range want {
		list[i] = fmt.Sprintf("CAST(%s AS VARCHAR)", duckdb.QuoteName(c.name))
		if format == "csv" {
			list[i] = fmt.Sprintf("nullif(%s, '')", list[i]) // CSV can't tell an empty string from NULL
		}
	}

	query := fmt.Sprintf("SELECT to_json([%s])::VARCHAR FROM %s", strings.Join(list, ", "), name)
	if format == "lines" {
		query = fmt.Sprintf("SELECT coalesce(line, '') FROM %s", name)
	}

	rows, err := o.db.Rows(o.ctx, query)
	if err != nil {
		return nil, err
	}
	return slices.Concat(rows...), nil // each row has one column
}

// readLines returns the result's lines without their line endings. lineEnding is the input's line ending, which
// programs pass through to the result.
func (files resultFiles) readLines(lineEnding string) ([]string, error) {
	s, err := files.readAllText()
	if s == "" {
		return nil, err
	}
	s = strings.ReplaceAll(s, lineEnding, "\n")
	return strings.Split(strings.TrimSuffix(s, "\n"), "\n"), nil
}

// readAllText returns the concatenated contents of all files.
func (files resultFiles) readAllText() (string, error) {
	var b strings.Builder
	for _, path := range files.paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return "", err
		}
		b.Write(data)
	}
	return b.String(), nil
}

// checkBytesMatchInput checks that the result has the same bytes as the job's input files.
func (files resultFiles) checkBytesMatchInput(job *RandomJob) error {
	got, err := files.readAllText()
	if err != nil {
		return err
	}

	want := ""
	isOneFile := !job.Sink.WritesToFolder || job.Sink.IsSingleFile
	for i := range job.Data.Files {
		text := job.inputFileText(i)
		if lacksEnd := want != "" && !strings.HasSuffix(want, "\n"); isOneFile && lacksEnd && text != "" {
			want += "\n" // a single output file gets a newline between two texts
		}
		want += text
	}

	if got != want {
		return newJobFailure("bytes", "%d, want %d:\n  %q, not\n  %q", len(got), len(want), truncateMiddle(got), truncateMiddle(want))
	}
	return nil
}

// compareRows returns a JobFailure if rows are missing or extra, or if ordered is set and they are out of order.
func compareRows(got, want []string, ordered bool) error {
	if slices.Equal(got, want) {
		return nil
	}

	lost := multisetDifference(want, got)
	extra := multisetDifference(got, want)
	if len(lost)+len(extra) > 0 {
		return newJobFailure("records", "%d, want %d\n  lost %d: %s\n  more %d: %s", len(got), len(want), len(lost),
			formatFirstRows(lost), len(extra), formatFirstRows(extra))
	}

	if !ordered {
		return nil
	}
	at := 0
	for got[at] == want[at] {
		at++
	}
	return newJobFailure("order", "record %d is %s, want %s", at, truncateMiddle(got[at]), truncateMiddle(want[at]))
}

func formatFirstRows(rows []string) string {
	return truncateMiddle(strings.Join(rows[:min(3, len(rows))], " "))
}

// multisetDifference returns the multiset difference of a and b: each element of b removes one equal element of a.
func multisetDifference(a, b []string) []string {
	count := map[string]int{}
	for _, s := range b {
		count[s]++
	}
	var left []string
	for _, s := range a {
		count[s]--
		if count[s] < 0 {
			left = append(left, s)
		}
	}
	return left
}

package combos

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// compare compares a job's result with the expected answer, which is in the DuckDB table `input`.
func (o *oracle) compare(job *Job, p parts, want []column) error {
	var got []string
	var err error
	if job.Steps[0].Bytes {
		return p.sameBytes(job)
	}
	p.sparse = job.Dialect.Sparse && !slices.ContainsFunc(job.Steps, func(s Step) bool { return s.Stages[0]["command"] == nil })
	if p.format == "lines" {
		got, err = p.lines(job.Dialect.Ends)
	} else if err = o.take(p, want); err == nil {
		got, err = o.rows("got", want, p.format)
	}
	if err != nil {
		return err
	}
	right, err := o.rows("input", want, p.format)
	if err != nil {
		return err
	}
	return difference(got, right, job.ordered())
}

// rows returns the records of a table, each encoded as one string with all its values.
func (o *oracle) rows(name string, want []column, format string) ([]string, error) {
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

// lines returns the result's lines without their line endings. The parameter ends is the input's line ending,
// which programs pass through to the result.
func (p parts) lines(ends string) ([]string, error) {
	s, err := p.text()
	if s == "" {
		return nil, err
	}
	s = strings.ReplaceAll(s, ends, "\n")
	return strings.Split(strings.TrimSuffix(s, "\n"), "\n"), nil
}

// text returns the concatenated contents of all files.
func (p parts) text() (string, error) {
	var b strings.Builder
	for _, path := range p.paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return "", err
		}
		b.Write(data)
	}
	return b.String(), nil
}

// sameBytes checks that the result has the same bytes as the job's input files.
func (p parts) sameBytes(job *Job) error {
	got, err := p.text()
	if err != nil {
		return err
	}
	want := ""
	isOneFile := !job.Sink.Folder || job.Sink.Single
	for i := range job.Data.Files {
		text := job.text(i)
		if lacksEnd := want != "" && !strings.HasSuffix(want, "\n"); isOneFile && lacksEnd && text != "" {
			want += "\n" // a single output file gets a newline between two texts
		}
		want += text
	}
	if got != want {
		return fault("bytes", "%d, want %d:\n  %q, not\n  %q", len(got), len(want), clip(got), clip(want))
	}
	return nil
}

func difference(got, want []string, ordered bool) error {
	if slices.Equal(got, want) {
		return nil
	}
	lost := without(want, got)
	more := without(got, want)
	if len(lost)+len(more) > 0 {
		return fault("records", "%d, want %d\n  lost %d: %s\n  more %d: %s", len(got), len(want), len(lost), some(lost), len(more), some(more))
	}
	if !ordered {
		return nil
	}
	at := 0
	for got[at] == want[at] {
		at++
	}
	return fault("order", "record %d is %s, want %s", at, clip(got[at]), clip(want[at]))
}

func some(rows []string) string {
	return clip(strings.Join(rows[:min(3, len(rows))], " "))
}

// without returns the multiset difference of a and b: each element of b removes one equal element of a.
func without(a, b []string) []string {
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

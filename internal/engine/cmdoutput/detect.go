package cmdoutput

import (
	"bytes"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sampleBytes is how many leading bytes of a program invocation's output are used to detect its format.
const sampleBytes = 64 << 10

// maxHeaderBytes limits the total size of the distinct headers that are remembered.
const maxHeaderBytes = 16 << 20

// layout describes the format of the output of one invocation of a program.
type layout struct {
	reader.Dialect
	// first is the output's first CSV record. If that record looks like a header, header holds the same text.
	// Otherwise header is empty.
	first, header string
	// hasRows means that more records follow the first one. proven means that those records show that the first
	// record is a header, for example because only they contain numbers.
	hasRows, proven bool
}

// isGuessed reports whether the job says nothing about the format or the columns of the outputs.
func isGuessed(step *workpb.Printed) bool {
	return step.GetFrom() == pb.Format_FORMAT_UNSPECIFIED && len(step.GetColumns()) == 0
}

// layoutOf detects the layout of one invocation's output, without considering other invocations.
func layoutOf(step *workpb.Printed, sample reader.Sample) layout {
	switch step.GetFrom() {
	case pb.Format_FORMAT_LINES:
		return layout{}
	case pb.Format_FORMAT_JSON:
		return layout{Dialect: reader.Dialect{Format: reader.JSON, Documents: reader.IsDocuments(sample.Text)}}
	case pb.Format_FORMAT_CSV:
		return csvLayout(step, sample)
	}
	return guessedLayout(sample.Text)
}

func csvDialect(delimiter string) reader.Dialect {
	return reader.Dialect{Format: reader.CSV, Quote: '"', Delimiter: delimiter, MaxRecord: sampleBytes}
}

// objectStart matches JSON that has objects. Only those make rows, so other text stays lines, such as the "[1] 5"
// that R prints.
var objectStart = regexp.MustCompile(`^\s*(\[\s*)?\{\s*["}]|^\s*\[\s*\]`)

// guessedLayout guesses an output's layout like that of a file without an extension. Plain text gets a layout of CSV
// without a header, because another invocation may show that its first line is one.
func guessedLayout(sample []byte) layout {
	guess := source.GuessText(sample)
	if guess.Format == pb.Format_FORMAT_JSON && objectStart.Match(sample) {
		return layout{Dialect: reader.Dialect{Format: reader.JSON, Documents: true}}
	}
	l := layout{Dialect: csvDialect(","), first: string(firstLine(sample))}
	if guess.Format == pb.Format_FORMAT_CSV {
		l.Delimiter = string(guess.Delimiter)
		l.header = l.first
		l.hasRows = true
		l.proven = guess.AboveNumbers
	}
	return l
}

// csvLayout finds the delimiter and the header of an output that the job declares to be CSV.
func csvLayout(step *workpb.Printed, sample reader.Sample) layout {
	l := layout{Dialect: csvDialect(delimiterOf(sample.Text))}
	records := l.firstRecords(sample)
	if len(records) == 0 {
		return l
	}
	l.first = strings.Join(records[0], l.Delimiter)
	l.hasRows = len(records) > 1
	if !hasNumber(records[0]) {
		l.header = l.first
		// Any further row proves that the first record is a header. But if the output may be copied as text instead
		// of becoming a table, only a row with a number proves it.
		l.proven = slices.ContainsFunc(records, hasNumber) || l.hasRows && !step.GetKeepsText()
	}
	return l
}

// firstLine returns the first line that isn't empty, without its end.
func firstLine(sample []byte) []byte {
	line, _, _ := bytes.Cut(bytes.TrimLeft(sample, "\r\n"), []byte("\n"))
	return bytes.TrimSuffix(line, []byte("\r"))
}

// delimiterOf returns the delimiter that occurs most often in the first line.
func delimiterOf(sample []byte) string {
	line := firstLine(sample)
	return slices.MaxFunc([]string{",", "\t", ";", "|"}, func(a, b string) int { return bytes.Count(line, []byte(a)) - bytes.Count(line, []byte(b)) })
}

// firstRecords parses the first CSV records of a sample. It stops after a record that is malformed, or has another
// number of fields.
func (l *layout) firstRecords(s reader.Sample) (records [][]string) {
	const enough = 100
	for sample := s.Text; len(records) < enough; {
		size := l.End(sample, s.Whole)
		if size < 0 {
			break
		}
		record := sample[:size]
		sample = sample[size:]
		if len(reader.TrimLineEnd(record)) == 0 {
			continue
		}
		fields, err := l.Fields(record)
		records = append(records, fields)
		if err != nil || len(fields) != len(records[0]) {
			break
		}
	}
	return records
}

func hasNumber(fields []string) bool {
	return slices.ContainsFunc(fields, new(reader.Dialect).IsNumber)
}

// headers decides whether the first line of an invocation's output is a header. If the output itself is inconclusive, the
// other invocations decide: the line is a header if another invocation's output proves it, or if all outputs begin with it.
type headers struct {
	proven      map[string]string // the delimiter of each proven header
	provenBytes int

	invocations int    // the number of invocations that didn't print JSON
	common      string // the line that all these invocations begin with; empty if they differ
	delimiter   string // the delimiter of an invocation whose first line looks like a header; empty if there is no such invocation
	hasRows     bool
}

func (h *headers) add(l layout) {
	if l.Format == reader.JSON {
		return
	}
	if l.proven && h.proven[l.header] == "" && h.provenBytes < maxHeaderBytes {
		h.proven[l.header] = l.Delimiter
		h.provenBytes += len(l.header)
	}
	h.invocations++
	if h.invocations == 1 {
		h.common = l.first
	} else if h.common != l.first {
		h.common = ""
	}
	if l.header != "" {
		h.delimiter = l.Delimiter
	}
	h.hasRows = h.hasRows || l.hasRows
}

// shared returns the header that all non-JSON outputs begin with, or "" if there is none.
func (h *headers) shared() string {
	if h.delimiter == "" {
		return ""
	}
	return h.common
}

// settle returns the dialect of an invocation's output, including whether it has a header. An output without a header is
// plain lines, unless the job asks for CSV.
func (h *headers) settle(step *workpb.Printed, l layout) reader.Dialect {
	d := l.Dialect
	isCSV := step.GetFrom() == pb.Format_FORMAT_CSV
	needsTable := isCSV && !step.GetKeepsText()
	switch {
	case d.Format != reader.CSV:
	case len(step.GetColumns()) > 0:
		d.Delimiter = ","
	case l.proven:
		d.Header = true
	case h.proven[l.first] != "":
		d.Header = true
		d.Delimiter = h.proven[l.first]
	case h.shared() != "" && (h.hasRows || needsTable):
		d.Header = true
		d.Delimiter = h.delimiter
	case !isCSV:
		return reader.Dialect{Format: reader.Lines}
	}
	return d
}

// inDoubt returns a header that is only a guess, so that the user can be told. That is a line with several names
// that counts as a header only because all outputs begin with it. If there is no such line, inDoubt returns "".
func (h *headers) inDoubt() string {
	header := h.shared()
	if !h.hasRows || h.proven[header] != "" || !strings.Contains(header, h.delimiter) {
		return ""
	}
	return header
}

// namesAll reports whether the fields of a record include the name of every declared column.
func namesAll(fields []string, columns []*workpb.Column) bool {
	return len(columns) > 0 && !slices.ContainsFunc(columns, func(c *workpb.Column) bool {
		return !slices.ContainsFunc(fields, func(f string) bool { return sqlname.Equal(strings.TrimSpace(f), c.GetName()) })
	})
}

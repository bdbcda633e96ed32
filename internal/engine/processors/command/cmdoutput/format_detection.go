package cmdoutput

import (
	"bytes"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file determines the format of a program's outputs. The hard question is whether an output's first line is a CSV
// header, because a short output often doesn't show it. Detection therefore has two steps:
//
//  1. detectLayout examines each output alone. A header is proven if the rows below it differ from it, for example by
//     containing numbers.
//  2. A headerDetector observes all layouts, and resolveDialect then uses that evidence for each output.
//
// For example, one invocation prints "name,size" followed by "a,5", and another prints only "name,size". The first
// proves that the line is a header, so the second is an empty table rather than a line of text.

// formatSampleBytes is how many leading bytes of a program invocation's output are used to detect its format.
const formatSampleBytes = 64 << 10

// maxProvenHeaderBytes limits the total size of the distinct headers that are remembered.
const maxProvenHeaderBytes = 16 << 20

// outputLayout describes the format of the output of one invocation of a program.
type outputLayout struct {
	textreader.Dialect
	// firstRecord is the output's first CSV record. If that record looks like a header, headerCandidate holds the same
	// text. Otherwise headerCandidate is empty.
	firstRecord, headerCandidate string
	// hasMoreRecords means that more records follow the first one. isHeaderProven means that those records show that
	// the first record is a header, for example because only they contain numbers.
	hasMoreRecords, isHeaderProven bool
}

// isFormatInferred reports whether the job says nothing about the format or the columns of the outputs.
func isFormatInferred(step *workpb.Printed) bool {
	return step.GetFrom() == pb.Format_FORMAT_UNSPECIFIED && len(step.GetColumns()) == 0
}

// detectLayout detects the layout of one invocation's output, without considering other invocations.
func detectLayout(step *workpb.Printed, sample textreader.Sample) outputLayout {
	switch step.GetFrom() {
	case pb.Format_FORMAT_LINES:
		return outputLayout{}
	case pb.Format_FORMAT_JSON:
		return outputLayout{Dialect: textreader.Dialect{Format: textreader.JSON, MultilineJSON: textreader.IsMultilineJSON(sample.Text)}}
	case pb.Format_FORMAT_CSV:
		return detectCSVLayout(step, sample)
	}
	return inferLayout(sample.Text)
}

func csvDialect(delimiter string) textreader.Dialect {
	return textreader.Dialect{Format: textreader.CSV, Quote: '"', Delimiter: delimiter, MaxRecordBytes: formatSampleBytes}
}

// jsonObjectStart matches JSON that has objects. Only those make rows, so other text stays lines, such as the "[1] 5"
// that R prints.
var jsonObjectStart = regexp.MustCompile(`^\s*(\[\s*)?\{\s*["}]|^\s*\[\s*\]`)

// inferLayout guesses an output's layout like that of a file without an extension. Plain text gets a layout of CSV
// without a header, because another invocation may show that its first line is one.
func inferLayout(sample []byte) outputLayout {
	guess := source.GuessTextFormat(sample)
	if guess.Format == pb.Format_FORMAT_JSON && jsonObjectStart.Match(sample) {
		return outputLayout{Dialect: textreader.Dialect{Format: textreader.JSON, MultilineJSON: true}}
	}
	l := outputLayout{Dialect: csvDialect(","), firstRecord: string(firstLine(sample))}
	if guess.Format == pb.Format_FORMAT_CSV {
		l.Delimiter = string(guess.Delimiter)
		l.headerCandidate = l.firstRecord
		l.hasMoreRecords = true
		l.isHeaderProven = guess.HasNumbersBelowHeader
	}
	return l
}

// detectCSVLayout finds the delimiter and the header of an output that the job declares to be CSV.
func detectCSVLayout(step *workpb.Printed, sample textreader.Sample) outputLayout {
	l := outputLayout{Dialect: csvDialect(detectDelimiter(sample.Text))}
	records := l.parseSampleRecords(sample)
	if len(records) == 0 {
		return l
	}

	l.firstRecord = strings.Join(records[0], l.Delimiter)
	l.hasMoreRecords = len(records) > 1
	if !hasNumericField(records[0]) {
		l.headerCandidate = l.firstRecord
		// Any further row proves that the first record is a header. But if the output may be copied as text instead
		// of becoming a table, only a row with a number proves it.
		l.isHeaderProven = slices.ContainsFunc(records, hasNumericField) || l.hasMoreRecords && !step.GetKeepsText()
	}
	return l
}

// firstLine returns the first line that isn't empty, without its end.
func firstLine(sample []byte) []byte {
	line, _, _ := bytes.Cut(bytes.TrimLeft(sample, "\r\n"), []byte("\n"))
	return bytes.TrimSuffix(line, []byte("\r"))
}

// detectDelimiter returns the delimiter that occurs most often in the first line.
func detectDelimiter(sample []byte) string {
	line := firstLine(sample)
	return slices.MaxFunc([]string{",", "\t", ";", "|"}, func(a, b string) int {
		return bytes.Count(line, []byte(a)) - bytes.Count(line, []byte(b))
	})
}

// parseSampleRecords parses the first CSV records of a sample. It stops after a record that is malformed, or has
// another number of fields.
func (l *outputLayout) parseSampleRecords(s textreader.Sample) (records [][]string) {
	const enough = 100
	for sample := s.Text; len(records) < enough; {
		size := l.FirstRecordEnd(sample, s.IsWholeFile)
		if size < 0 {
			break
		}
		record := sample[:size]
		sample = sample[size:]
		if len(textreader.TrimLineEnd(record)) == 0 {
			continue
		}

		fields, err := l.SplitFields(record)
		records = append(records, fields)
		if err != nil || len(fields) != len(records[0]) {
			break
		}
	}
	return records
}

func hasNumericField(fields []string) bool {
	return slices.ContainsFunc(fields, new(textreader.Dialect).IsNumber)
}

// headerDetector decides whether the first line of an invocation's output is a header. If the output itself is
// inconclusive, the other invocations decide: the line is a header if another invocation's output proves it, or if all
// outputs begin with it.
type headerDetector struct {
	delimitersByProvenHeader map[string]string // the delimiter of each proven header
	provenHeaderBytes        int

	nonJSONOutputCount int    // the number of invocations that didn't print JSON
	commonFirstLine    string // the line that all these invocations begin with; empty if they differ
	headerDelimiter    string // the delimiter of an invocation whose first line looks like a header; empty if there is no such invocation
	hasDataRows        bool
}

// observeLayout adds the evidence of one output. All outputs must be observed before resolveDialect is called.
func (h *headerDetector) observeLayout(l outputLayout) {
	if l.Format == textreader.JSON {
		return
	}

	if l.isHeaderProven && h.delimitersByProvenHeader[l.headerCandidate] == "" && h.provenHeaderBytes < maxProvenHeaderBytes {
		h.delimitersByProvenHeader[l.headerCandidate] = l.Delimiter
		h.provenHeaderBytes += len(l.headerCandidate)
	}

	h.nonJSONOutputCount++
	if h.nonJSONOutputCount == 1 {
		h.commonFirstLine = l.firstRecord
	} else if h.commonFirstLine != l.firstRecord {
		h.commonFirstLine = ""
	}

	if l.headerCandidate != "" {
		h.headerDelimiter = l.Delimiter
	}
	h.hasDataRows = h.hasDataRows || l.hasMoreRecords
}

// sharedHeader returns the header that all non-JSON outputs begin with, or "" if there is none.
func (h *headerDetector) sharedHeader() string {
	if h.headerDelimiter == "" {
		return ""
	}
	return h.commonFirstLine
}

// resolveDialect returns the dialect of an invocation's output, including whether it has a header. An output without a
// header is plain lines, unless the job asks for CSV.
func (h *headerDetector) resolveDialect(step *workpb.Printed, l outputLayout) textreader.Dialect {
	d := l.Dialect
	isCSV := step.GetFrom() == pb.Format_FORMAT_CSV
	needsTable := isCSV && !step.GetKeepsText()

	switch {
	case d.Format != textreader.CSV: // only CSV can have a header
	case len(step.GetColumns()) > 0:
		d.Delimiter = ","
	case l.isHeaderProven:
		d.Header = true
	case h.delimitersByProvenHeader[l.firstRecord] != "": // another output has proven this header
		d.Header = true
		d.Delimiter = h.delimitersByProvenHeader[l.firstRecord]
	case h.sharedHeader() != "" && (h.hasDataRows || needsTable): // all outputs begin with this line
		d.Header = true
		d.Delimiter = h.headerDelimiter
	case !isCSV:
		return textreader.Dialect{Format: textreader.Lines}
	}
	return d
}

// unprovenHeader returns a header that is only a guess, so that the user can be told. That is a line with several names
// that counts as a header only because all outputs begin with it. If there is no such line, unprovenHeader returns "".
func (h *headerDetector) unprovenHeader() string {
	header := h.sharedHeader()
	if !h.hasDataRows || h.delimitersByProvenHeader[header] != "" || !strings.Contains(header, h.headerDelimiter) {
		return ""
	}
	return header
}

// containsAllColumnNames reports whether the fields of a record include the name of every declared column.
func containsAllColumnNames(fields []string, columns []*workpb.Column) bool {
	return len(columns) > 0 && !slices.ContainsFunc(columns, func(c *workpb.Column) bool {
		return !slices.ContainsFunc(fields, func(f string) bool { return sqlname.Equal(strings.TrimSpace(f), c.GetName()) })
	})
}

package printed

import (
	"bytes"
	"io"
	"regexp"
	"slices"
	"strings"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sampleBytes is how many leading bytes of a program run's output are used to detect its format.
const sampleBytes = 64 << 10

// maxHeaderBytes limits the total size of the distinct headers that are remembered.
const maxHeaderBytes = 16 << 20

// layout describes the format of the output of one run of a program.
type layout struct {
	reader.Dialect
	// first is the output's first CSV record. If that record looks like a header, header holds the same text.
	// Otherwise header is empty.
	first, header string
	// hasRows means that more records follow the first one. proven means that those records show that the first
	// record is a header, for example because only they contain numbers.
	hasRows, proven bool
}

// layoutOf detects the layout of one run's output, without considering other runs.
func layoutOf(step *workpb.Printed, sample reader.Sample) layout {
	from := step.GetFrom()
	guesses := from == pb.Format_FORMAT_UNSPECIFIED
	switch {
	case from == pb.Format_FORMAT_LINES:
		return layout{}
	case from == pb.Format_FORMAT_JSON, guesses && isJSON(sample):
		spansLines := guesses || reader.IsDocuments(sample.Text)
		return layout{Dialect: reader.Dialect{Format: reader.JSON, Documents: spansLines}}
	}
	l := layout{Dialect: reader.Dialect{Format: reader.CSV, Quote: '"', Delimiter: delimiterOf(sample.Text), MaxRecord: sampleBytes}}
	records, isEven := l.firstRecords(sample)
	if len(records) == 0 {
		return l
	}
	names := records[0]
	rows := records[1:]
	l.first = strings.Join(names, l.Delimiter)
	l.hasRows = len(rows) > 0
	switch hasNumbers := slices.ContainsFunc(rows, hasNumber); {
	case hasNumber(names), guesses && !isEven, guesses && !areNames(names):
		return l
	// The job asked for CSV, so any further row proves that the first record is a header. But if the output may be
	// copied as text instead of becoming a table, only a row with a number proves it.
	case !guesses:
		l.proven = hasNumbers || l.hasRows && !step.GetKeepsText()
	case len(names) > 1 && hasNumbers:
		l.proven = true
	case !mayBeTable(names, rows):
		return l
	}
	l.header = l.first
	return l
}

var (
	objectStart = regexp.MustCompile(`^\s*(\[\s*)?\{\s*["}]|^\s*\[\s*\]`)
	// These two patterns are compiled lazily, because compiling them would add 3 ms to the start of every command.
	columnName = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^ *[\pL_%#][\pL\pN_ .%#@/()\[\]-]{0,63}$`) })
	oneWord    = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[\pL_][\pL\pN_]*$`) })
)

// isJSON reports whether a sample has only JSON objects, or arrays of them.
func isJSON(s reader.Sample) bool {
	sample := s.Text
	if !objectStart.Match(sample) {
		return false
	}
	d := &reader.Dialect{Format: reader.JSON, Documents: true, MaxRecord: sampleBytes}
	isCut := !s.Whole
	scanner := reader.NewScanner(d, bytes.NewReader(sample), -1)
	buffer := make([]byte, len(sample)+1)
	for {
		block, err := scanner.Next(buffer)
		if err != nil {
			return err == io.EOF || isCut
		}
		for len(bytes.TrimSpace(block.Text)) > 0 {
			if record, _ := block.Next(d); reader.Members(record, func(_, _ string) {}) != nil {
				return isCut && len(block.Text) == 0
			}
		}
	}
}

// delimiterOf returns the delimiter that occurs most often in the first line.
func delimiterOf(sample []byte) string {
	line, _, _ := bytes.Cut(bytes.TrimLeft(sample, "\r\n"), []byte("\n"))
	return slices.MaxFunc([]string{",", "\t", ";"}, func(a, b string) int { return bytes.Count(line, []byte(a)) - bytes.Count(line, []byte(b)) })
}

// firstRecords parses the first CSV records of a sample. It also reports whether they are all well-formed and have
// the same number of fields.
func (l *layout) firstRecords(s reader.Sample) (records [][]string, isEven bool) {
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
			return records, false
		}
	}
	return records, true
}

func hasNumber(fields []string) bool {
	return slices.ContainsFunc(fields, new(reader.Dialect).IsNumber)
}

// areNames reports whether the fields look like column names. The first field may be empty, as in the headers that
// pandas and R write.
func areNames(fields []string) bool {
	if len(fields) > 1 && fields[0] == "" {
		fields = fields[1:]
	}
	return !slices.ContainsFunc(fields, func(f string) bool {
		return !columnName().MatchString(f) || reader.MeansNull(f) || slices.Contains([]string{"nan", "inf"}, sqlname.Fold(f))
	})
}

// mayBeTable reports whether the records could be a table, rather than prose or a list of words.
func mayBeTable(names []string, rows [][]string) bool {
	if len(names) == 1 {
		return oneWord().MatchString(names[0]) && !slices.ContainsFunc(rows, func(row []string) bool { return !hasNumber(row) })
	}
	return !slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, " ") })
}

// headers decides whether the first line of a run's output is a header. If the output itself is inconclusive, the
// other runs decide: the line is a header if another run's output proves it, or if all outputs begin with it.
type headers struct {
	proven      map[string]bool
	provenBytes int

	runs    int    // the number of runs that didn't print JSON
	common  string // the header that all non-JSON outputs begin with; empty if they differ
	hasRows bool
}

func (h *headers) add(l layout) {
	if l.Format == reader.JSON {
		return
	}
	if l.proven && !h.proven[l.header] && h.provenBytes < maxHeaderBytes {
		h.proven[l.header] = true
		h.provenBytes += len(l.header)
	}
	h.runs++
	if h.runs == 1 {
		h.common = l.header
	} else if h.common != l.header {
		h.common = ""
	}
	h.hasRows = h.hasRows || l.hasRows
}

// settle returns the final dialect of a run's output, including whether it has a header. An output without a
// header is read as plain lines, unless the job asks for CSV.
func (h *headers) settle(step *workpb.Printed, l layout) reader.Dialect {
	d := l.Dialect
	isCSV := step.GetFrom() == pb.Format_FORMAT_CSV
	needsTable := isCSV && !step.GetKeepsText()
	isCommon := h.common != "" && (h.hasRows || needsTable)
	switch {
	case d.Format != reader.CSV:
	case len(step.GetColumns()) > 0:
		d.Delimiter = ","
	case l.proven, h.proven[l.first], isCommon:
		d.Header = true
	case !isCSV:
		return reader.Dialect{Format: reader.Lines}
	}
	return d
}

// inDoubt returns a header that is only a guess, so that the user can be told. That is a line with several names
// that counts as a header only because all outputs begin with it. If there is no such line, inDoubt returns "".
func (h *headers) inDoubt() string {
	if !h.hasRows || h.proven[h.common] || oneWord().MatchString(h.common) {
		return ""
	}
	return h.common
}

// namesAll reports whether the fields of a record include the name of every declared column.
func namesAll(fields []string, columns []*workpb.Column) bool {
	return len(columns) > 0 && !slices.ContainsFunc(columns, func(c *workpb.Column) bool {
		return !slices.ContainsFunc(fields, func(f string) bool { return sqlname.Equal(strings.TrimSpace(f), c.GetName()) })
	})
}

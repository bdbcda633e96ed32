package cmdoutput

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"math"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// table holds the state for combining one batch's outputs into a table.
type table struct {
	step    *workpb.Printed
	attempt *processor.Attempt
	in      processor.Input
	buffer  []byte

	headers headers
	hasJSON bool
	// allLines means that the format is guessed, and that an invocation has printed plain text. All invocations are then lines.
	allLines bool

	columns []*column // in the order of their first appearance
	byKey   map[columnKey]*column
	titles  map[string]int // counts the uses of each lower-case title
	parsed  int64          // the number of records parsed so far
}

// Unite returns the step that converts framed outputs to one table. The step reads the outputs several times: to
// find their format and headers, to find their columns and types, and to convert their rows. The types are thus based
// on all values, so every value fits its column.
func Unite(step *workpb.Printed) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		t := &table{
			step: step, attempt: a, in: in, buffer: make([]byte, sampleBytes),
			headers: headers{proven: map[string]string{}}, byKey: map[columnKey]*column{}, titles: map[string]int{},
		}
		release, err := t.holdPipe(ctx)
		defer release()
		if err != nil {
			return err
		}
		return t.unite(ctx, out)
	})
}

func (t *table) unite(ctx context.Context, out processor.Output) error {
	err := t.eachInvocation(ctx, func(r invocation) error {
		if !r.isBlank {
			t.headers.add(r.layout)
			t.hasJSON = t.hasJSON || r.Format == reader.JSON
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.findPlainText(ctx); err != nil {
		return err
	}
	if keeps, err := t.keepsText(ctx); err != nil {
		return err
	} else if keeps {
		return t.copyText(ctx, out)
	}
	if len(t.step.GetColumns()) == 0 {
		t.noteHeader()
	}
	if err := t.findColumns(ctx); err != nil {
		return err
	}
	switch t.step.GetTo() {
	case pb.Format_FORMAT_CSV:
		return t.writeCSV(ctx, out)
	case pb.Format_FORMAT_JSON:
		return t.writeRows(ctx, out, appendJSON)
	}
	if len(t.step.GetColumns()) == 0 && !t.step.GetAllText() {
		t.noteTypes()
	}
	return t.writeRecords(ctx, out)
}

func (t *table) noteHeader() {
	if header := t.headers.inDoubt(); header != "" {
		t.note(note.GuessedOutputHeader.New("header", protocol.Clip(header, shownBytes)))
	}
}

func (t *table) note(n *pb.Note) {
	if t.attempt.Note != nil {
		t.attempt.Note(n)
	}
}

// findPlainText sets t.allLines. If other invocations print tables, it emits a note about the first invocation of plain text.
func (t *table) findPlainText(ctx context.Context) error {
	switch {
	case !isGuessed(t.step), t.headers.invocations == 0, t.headers.shared() != "":
		return nil
	case !t.hasTables():
		t.allLines = true
		return nil
	}
	return t.eachInvocation(ctx, func(r invocation) error {
		if !t.allLines && t.dialectOf(r).Format == reader.Lines {
			start, _ := r.text.Peek(shownBytes)
			t.note(note.MixedOutputs.New("output", r.describe(), "start", strconv.Quote(string(start))))
			t.allLines = true
		}
		return nil
	})
}

// noteTypes emits a note about the first column whose type is uncertain.
func (t *table) noteTypes() {
	for _, c := range t.columns {
		if has := c.values.Ambiguity().Has; has != "" {
			t.note(note.GuessedOutputType.New("type", c.values.Type(), "column", protocol.Clip(c.title, shownBytes), "has", has))
			return
		}
	}
}

func (t *table) hasTables() bool {
	return t.hasJSON || len(t.headers.proven) > 0 || t.headers.shared() != "" && t.headers.hasRows
}

func (t *table) dialectOf(r invocation) reader.Dialect {
	d := t.headers.settle(t.step, r.layout)
	if t.allLines {
		d = reader.Dialect{Format: reader.Lines}
	} else if r.isBlank && t.hasTables() {
		d.Format = reader.JSON // read a blank output as JSON, which skips blank lines
	}
	d.MaxRecord = t.in.MaxRecordBytes
	return d
}

func (t *table) delimiter() string { return string(rune(cmp.Or(t.step.GetDelimiter(), ','))) }

// keepsText reports whether the outputs can be copied as text, without converting them. The step must allow that.
// In addition, either some output isn't a table, or all outputs already have the wanted format.
func (t *table) keepsText(ctx context.Context) (bool, error) {
	toCSV := t.step.GetTo() == pb.Format_FORMAT_CSV
	if !t.step.GetKeepsText() || toCSV && t.hasJSON && !t.allLines {
		return false, nil
	}
	hasText := false
	fits := t.headers.invocations == 0 || toCSV && t.headers.shared() != ""
	err := t.eachInvocation(ctx, func(r invocation) error {
		if d := t.dialectOf(r); !r.isBlank && d.Format != reader.JSON {
			hasText = hasText || !d.Header
			// The delimiters must match, unless the wanted delimiter is a comma: a .csv file may have any
			// delimiter.
			fits = fits && (d.Delimiter == t.delimiter() || t.delimiter() == ",")
		}
		return nil
	})
	return hasText || fits, err
}

// copyText concatenates the outputs unchanged, except that a common header is written only once.
func (t *table) copyText(ctx context.Context, out io.Writer) error {
	joined := &protocol.Joiner{To: out}
	hasHeader := false
	return t.eachInvocation(ctx, func(r invocation) error {
		if d := t.dialectOf(r); d.Header && t.headers.shared() != "" && !r.isBlank {
			if hasHeader {
				t.noteHeader()
				sample, _ := r.text.Peek(sampleBytes)
				size, _ := d.Head(sample, true)
				_, _ = r.text.Discard(size) // can't fail, because Peek has buffered these bytes
			}
			hasHeader = true
		}
		joined.Next()
		_, err := io.Copy(joined, r.text)
		return err
	})
}

// findColumns finds the columns, and the types of their values.
func (t *table) findColumns(ctx context.Context) error {
	observe := func(row []cell) error {
		for _, c := range row {
			switch {
			case c.isNull(), t.step.GetTo() == pb.Format_FORMAT_CSV:
			case c.format == reader.CSV:
				c.values.AddField(c.text)
			case c.format == reader.JSON:
				c.values.AddJSON(c.text)
			default:
				c.values.AddJSON(`""`) // a plain line is always text, so record it as a JSON string
			}
		}
		return nil
	}
	// Ignore bad records in this pass. writeRows reports them later.
	ignore := func(*processor.BadRecord) error { return nil }
	err := t.eachInvocation(ctx, func(r invocation) error { return t.readRows(r, observe, ignore) })
	for _, c := range t.columns {
		c.isNumeric = c.values.Type() != "VARCHAR"
	}
	return err
}

// writeRows writes all rows as text.
func (t *table) writeRows(ctx context.Context, out io.Writer, appendRow func([]byte, []cell) []byte) error {
	to := bufio.NewWriterSize(out, sampleBytes)
	write := func(row []cell) error {
		t.attempt.Read(1, 0)
		_, err := to.Write(appendRow(to.AvailableBuffer(), row))
		return err
	}
	if err := t.eachInvocation(ctx, func(r invocation) error { return t.readRows(r, write, t.attempt.Skip) }); err != nil {
		return err
	}
	return to.Flush()
}

func (t *table) writeCSV(ctx context.Context, out io.Writer) error {
	d := reader.Dialect{Format: reader.CSV, Delimiter: t.delimiter(), Quote: '"'}
	fields := make([]string, len(t.columns))
	for i, c := range t.columns {
		fields[i] = c.title
	}
	if len(fields) == 0 {
		// There is nothing to write, but the rows must still be read to report bad records.
		out = io.Discard
	}
	if _, err := out.Write(d.AppendRecord(nil, fields)); err != nil {
		return err
	}
	return t.writeRows(ctx, out, func(to []byte, row []cell) []byte {
		fillFields(fields, row)
		if slices.Equal(fields, []string{""}) {
			return append(to, "\"\"\n"...) // quote the field, because an empty line isn't a record
		}
		return d.AppendRecord(to, fields)
	})
}

// writeRecords writes the rows as Arrow records, using the JSON reader to convert them.
func (t *table) writeRecords(ctx context.Context, out processor.Output) error {
	a, columns := t.attempt, t.typedColumns()
	from, to := io.Pipe()
	written := make(chan struct{})
	go func() { defer close(written); to.CloseWithError(t.writeRows(ctx, to, appendJSON)) }()
	defer func() { from.Close(); <-written }()
	lines := processor.Part{Offset: -1, Open: func(context.Context) (io.ReadCloser, error) { return from, nil }}
	request := format.Request{Columns: columns, TimeZone: a.TimeZone, Threads: a.Threads, Note: a.Note}
	request.Skip = func(bad *processor.BadRecord) error {
		// Rebuild the reason without the reader's hints. They suggest flags that apply only to the job's source,
		// not to a program's output.
		bad.Reason = "in " + invocation{}.describe() + ": " + bad.Cause.Error()
		return a.Skip(bad)
	}
	return request.Copy(ctx, processor.Input{
		Format:         pb.Format_FORMAT_JSON,
		Columns:        columns,
		MaxRecordBytes: math.MaxInt32,
		Parts:          []processor.Part{lines},
	}, out)
}

// typedColumns returns the columns of the records. A table needs at least one column, so if there are none, it
// returns the column `line`.
func (t *table) typedColumns() (columns []*workpb.Column) {
	for _, c := range t.columns {
		typ := c.values.Type()
		if t.step.GetAllText() {
			typ = "VARCHAR"
		}
		if c.isTag || len(t.step.GetColumns()) == 0 {
			columns = append(columns, &workpb.Column{Name: c.title, Type: typ})
		}
	}
	for _, c := range t.step.GetColumns() {
		columns = append(columns, &workpb.Column{Name: t.columnOf(columnKey{name: c.GetName()}).title, Type: c.GetType()})
	}
	if len(columns) == 0 {
		return format.LineColumns()[:1]
	}
	return columns
}

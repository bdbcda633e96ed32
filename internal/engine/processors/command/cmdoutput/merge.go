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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file merges the outputs of many invocations into one table. It passes over the outputs several times, and each
// pass depends on the state that the earlier ones have left in the tableBuilder:
//
//  1. The layouts of all outputs are observed, to find out which first lines are headers.
//  2. detectPlainText checks whether an output is plain text, in which case all outputs are read as lines.
//  3. If no conversion is needed, copyVerbatim concatenates the outputs, and the merge is done.
//  4. inferColumns parses all rows to find the columns and their types.
//  5. The rows are parsed again, and written as CSV, JSON or Arrow records.

// tableBuilder holds the state for combining one batch's outputs into a table.
type tableBuilder struct {
	step       *workpb.Printed
	attempt    *processor.Attempt
	in         processor.Input
	scanBuffer []byte

	resolveDoubts DoubtResolver

	headers       headerDetector
	hasJSONOutput bool
	// treatsAllAsLines means that the format is guessed, and that an invocation has printed plain text. All invocations
	// are then lines.
	treatsAllAsLines bool

	columns           []*column // in the order of their first appearance
	columnsByKey      map[columnKey]*column
	columnNameCounts  map[string]int // counts the uses of each lower-case column name
	parsedRecordCount int64          // the number of records parsed so far
}

// DoubtResolver fails if a chain of queries computes with one of the given columns whose text has two readings. It may
// change the type of such a column instead.
type DoubtResolver func(_ context.Context, queries []string, _ []textreader.Column) error

// NewMergeStep returns the step that converts framed outputs to one table. The step reads the outputs several times: to
// find their format and headers, to find their columns and types, and to convert their rows. The types are thus based
// on all values, so every value fits its column.
func NewMergeStep(step *workpb.Printed, resolveDoubts DoubtResolver) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		t := &tableBuilder{
			step:             step,
			resolveDoubts:    resolveDoubts,
			attempt:          a,
			in:               in,
			scanBuffer:       make([]byte, formatSampleBytes),
			headers:          headerDetector{delimitersByProvenHeader: map[string]string{}},
			columnsByKey:     map[columnKey]*column{},
			columnNameCounts: map[string]int{},
		}
		release, err := t.makeInputRereadable(ctx)
		defer release()
		if err != nil {
			return err
		}
		return t.mergeOutputs(ctx, out)
	})
}

func (t *tableBuilder) mergeOutputs(ctx context.Context, out processor.Output) error {
	err := t.forEachInvocation(ctx, func(output invocationOutput) error {
		if !output.isBlank {
			t.headers.observeLayout(output.outputLayout)
			t.hasJSONOutput = t.hasJSONOutput || output.Format == textreader.JSON
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.detectPlainText(ctx); err != nil {
		return err
	}

	canCopy, err := t.canCopyVerbatim(ctx)
	if err != nil {
		return err
	}
	if canCopy {
		return t.copyVerbatim(ctx, out)
	}

	if len(t.step.GetColumns()) == 0 {
		t.warnIfHeaderUnproven()
	}
	if err := t.inferColumns(ctx); err != nil {
		return err
	}

	switch t.step.GetTo() {
	case pb.Format_FORMAT_CSV:
		return t.writeCSV(ctx, out)
	case pb.Format_FORMAT_JSON:
		return t.writeTextRows(ctx, out, appendJSONRow)
	}
	return t.writeArrowRecords(ctx, out)
}

func (t *tableBuilder) warnIfHeaderUnproven() {
	if header := t.headers.unprovenHeader(); header != "" {
		t.emitNote(note.GuessedOutputHeader.New("header", protocol.Truncate(header, maxExcerptBytes)))
	}
}

func (t *tableBuilder) emitNote(n *pb.Note) {
	if t.attempt.EmitNote != nil {
		t.attempt.EmitNote(n)
	}
}

// detectPlainText sets treatsAllAsLines if the format is inferred and any output is plain text. If other invocations
// print tables, it emits a note about the first invocation of plain text.
func (t *tableBuilder) detectPlainText(ctx context.Context) error {
	switch {
	case !isFormatInferred(t.step), t.headers.nonJSONOutputCount == 0, t.headers.sharedHeader() != "":
		return nil
	case !t.hasTabularOutput():
		t.treatsAllAsLines = true
		return nil
	}
	return t.forEachInvocation(ctx, func(output invocationOutput) error {
		if !t.treatsAllAsLines && t.resolveDialect(output).Format == textreader.Lines {
			start, _ := output.text.Peek(maxExcerptBytes)
			t.emitNote(note.MixedOutputs.New("output", output.displayName(), "start", strconv.Quote(string(start))))
			t.treatsAllAsLines = true
		}
		return nil
	})
}

func (t *tableBuilder) hasTabularOutput() bool {
	hasProvenHeader := len(t.headers.delimitersByProvenHeader) > 0
	hasRowsUnderSharedHeader := t.headers.sharedHeader() != "" && t.headers.hasDataRows
	return t.hasJSONOutput || hasProvenHeader || hasRowsUnderSharedHeader
}

func (t *tableBuilder) resolveDialect(output invocationOutput) textreader.Dialect {
	d := t.headers.resolveDialect(t.step, output.outputLayout)
	if t.treatsAllAsLines {
		d = textreader.Dialect{Format: textreader.Lines}
	} else if output.isBlank && t.hasTabularOutput() {
		d.Format = textreader.JSON // read a blank output as JSON, which skips blank lines
	}
	d.MaxRecordBytes = t.in.MaxRecordBytes
	return d
}

func (t *tableBuilder) outputDelimiter() string {
	return string(rune(cmp.Or(t.step.GetDelimiter(), ',')))
}

// canCopyVerbatim reports whether the outputs can be copied as text, without converting them. The step must allow that.
// In addition, either some output isn't a table, or all outputs already have the wanted format.
func (t *tableBuilder) canCopyVerbatim(ctx context.Context) (bool, error) {
	toCSV := t.step.GetTo() == pb.Format_FORMAT_CSV
	mustConvertJSON := toCSV && t.hasJSONOutput && !t.treatsAllAsLines
	if !t.step.GetKeepsText() || mustConvertJSON {
		return false, nil
	}

	hasText := false
	hasWantedFormat := t.headers.nonJSONOutputCount == 0 || toCSV && t.headers.sharedHeader() != ""
	err := t.forEachInvocation(ctx, func(output invocationOutput) error {
		if d := t.resolveDialect(output); !output.isBlank && d.Format != textreader.JSON {
			hasText = hasText || !d.Header
			// The delimiters must match, unless the wanted delimiter is a comma: a .csv file may have any
			// delimiter.
			hasWantedFormat = hasWantedFormat && (d.Delimiter == t.outputDelimiter() || t.outputDelimiter() == ",")
		}
		return nil
	})
	return hasText || hasWantedFormat, err
}

// copyVerbatim concatenates the outputs unchanged, except that a common header is written only once.
func (t *tableBuilder) copyVerbatim(ctx context.Context, out io.Writer) error {
	joined := &protocol.OutputJoiner{Writer: out}
	hasHeader := false
	return t.forEachInvocation(ctx, func(output invocationOutput) error {
		if d := t.resolveDialect(output); d.Header && t.headers.sharedHeader() != "" && !output.isBlank {
			if hasHeader {
				t.warnIfHeaderUnproven()
				sample, _ := output.text.Peek(formatSampleBytes)
				size, _ := d.ScanHeader(sample, true)
				_, _ = output.text.Discard(size) // can't fail, because Peek has buffered these bytes
			}
			hasHeader = true
		}
		joined.BeginOutput()
		_, err := io.Copy(joined, output.text)
		return err
	})
}

// inferColumns finds the columns, and the types of their values.
func (t *tableBuilder) inferColumns(ctx context.Context) error {
	observe := func(row []cell) error {
		for _, c := range row {
			switch {
			case c.isNull(), t.step.GetTo() == pb.Format_FORMAT_CSV: // a null has no type, and CSV output needs none
			case c.format == textreader.CSV:
				c.typeInference.AddCSVField(c.text)
			case c.format == textreader.JSON:
				c.typeInference.AddJSON(c.text)
			default:
				c.typeInference.AddJSON(`""`) // a plain line is always text, so record it as a JSON string
			}
		}
		return nil
	}

	// Ignore bad records in this pass. writeTextRows reports them later.
	ignore := func(*processor.BadRecord) error { return nil }
	err := t.forEachInvocation(ctx, func(output invocationOutput) error { return t.readRows(output, observe, ignore) })
	for _, c := range t.columns {
		c.isNumeric = c.typeInference.Column().Type != "VARCHAR"
	}
	return err
}

// writeTextRows writes all rows as text.
func (t *tableBuilder) writeTextRows(ctx context.Context, out io.Writer, appendRow func([]byte, []cell) []byte) error {
	to := bufio.NewWriterSize(out, formatSampleBytes)
	write := func(row []cell) error {
		t.attempt.ReportRead(1, 0)
		_, err := to.Write(appendRow(to.AvailableBuffer(), row))
		return err
	}
	err := t.forEachInvocation(ctx, func(output invocationOutput) error { return t.readRows(output, write, t.attempt.SkipBadRecord) })
	if err != nil {
		return err
	}
	return to.Flush()
}

func (t *tableBuilder) writeCSV(ctx context.Context, out io.Writer) error {
	d := textreader.Dialect{Format: textreader.CSV, Delimiter: t.outputDelimiter(), Quote: '"'}
	fields := make([]string, len(t.columns))
	for i, c := range t.columns {
		fields[i] = c.uniqueName
	}
	if len(fields) == 0 {
		// There is nothing to write, but the rows must still be read to report bad records.
		out = io.Discard
	}
	if _, err := out.Write(d.AppendRecord(nil, fields)); err != nil {
		return err
	}

	return t.writeTextRows(ctx, out, func(to []byte, row []cell) []byte {
		fillCSVFields(fields, row)
		if slices.Equal(fields, []string{""}) {
			return append(to, "\"\"\n"...) // quote the field, because an empty line isn't a record
		}
		return d.AppendRecord(to, fields)
	})
}

// writeArrowRecords writes the rows as Arrow records, using the JSON reader to convert them.
func (t *tableBuilder) writeArrowRecords(ctx context.Context, out processor.Output) error {
	a := t.attempt
	columns, err := t.typedColumns(ctx)
	if err != nil {
		return err
	}

	from, to := io.Pipe()
	written := make(chan struct{})
	go func() { defer close(written); to.CloseWithError(t.writeTextRows(ctx, to, appendJSONRow)) }()
	defer func() { from.Close(); <-written }()

	lines := processor.Part{Offset: -1, OpenText: func(context.Context) (io.ReadCloser, error) { return from, nil }}
	request := format.ReadRequest{Columns: columns, TimeZone: a.TimeZone, Threads: a.Threads, OnNote: a.EmitNote}
	request.OnBadRecord = func(bad *processor.BadRecord) error {
		// Rebuild the reason without the reader's hints. They suggest flags that apply only to the job's source,
		// not to a program's output.
		bad.Reason = "in " + invocationOutput{}.displayName() + ": " + bad.Cause.Error()
		return a.SkipBadRecord(bad)
	}
	return request.DecodeTo(ctx, processor.Input{
		Format:         pb.Format_FORMAT_JSON,
		Columns:        columns,
		MaxRecordBytes: math.MaxInt32,
		Parts:          []processor.Part{lines},
	}, out)
}

// typedColumns returns the columns of the records. A table needs at least one column, so if there are none, it
// returns the column `line`.
func (t *tableBuilder) typedColumns(ctx context.Context) (columns []*workpb.Column, _ error) {
	var all []textreader.Column
	for _, c := range t.columns {
		detected := textreader.Column{Type: "VARCHAR"}
		if !t.step.GetAllText() {
			detected = c.typeInference.Column()
		}
		detected.Name = c.uniqueName
		if c.isTag || len(t.step.GetColumns()) == 0 {
			all = append(all, detected)
		}
	}
	for _, c := range t.step.GetColumns() {
		all = append(all, textreader.Column{Name: t.findOrAddColumn(columnKey{name: c.GetName()}).uniqueName, Type: c.GetType()})
	}
	if len(all) == 0 {
		return format.LineColumns()[:1], nil
	}

	if len(t.step.GetQueries()) > 0 && slices.ContainsFunc(all, func(c textreader.Column) bool { return c.Doubt.Exists() }) {
		if err := t.resolveDoubts(ctx, t.step.GetQueries(), all); err != nil {
			return nil, err
		}
	}
	for _, c := range all {
		columns = append(columns, &workpb.Column{Name: c.Name, Type: c.Type})
	}
	return columns, nil
}

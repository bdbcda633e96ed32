package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A program's output stays text until a step or the sink needs records. If one does, the program's step notes
// where each invocation's output begins and ends. A UniteStep then parses these outputs and gives them one schema, as it
// does for the undeclared results of a Python function.

// printing describes a program whose text output may still have to be converted to records.
type printing struct {
	step *workpb.CommandStep
	// format and columns are as the job declares them.
	format  pb.Format
	columns []*workpb.Column
}

func (p *printing) isTagged() bool { return p != nil && p.step.GetOptions().GetTag() }

// hasColumns reports whether the job declares all columns of the records.
func (p *printing) hasColumns() bool { return p != nil && len(p.columns) > 0 && !p.isTagged() }

// suitsInvocations reports whether the next program should run once for each parsed record of this program's text, rather
// than once for each line. The argument is the text with the next program's placeholders.
func (p *printing) suitsInvocations(placeholders string) bool {
	if p == nil {
		return false
	}
	isDeclared := p.format != pb.Format_FORMAT_UNSPECIFIED || len(p.columns) > 0
	return isDeclared || p.isTagged() || len(placeholder.Named(placeholders)) > 0
}

// programFlow describes the output of a program. The job may have left its format and columns undeclared.
func (b *builder) programFlow(step *workpb.CommandStep, declared pb.Format, columns []*workpb.Column) flow {
	out := flow{format: step.GetOptions().GetOutputFormat(), columns: columns}
	p := &printing{step, declared, columns}
	if declared == pb.Format_FORMAT_UNSPECIFIED && slices.Equal(format.NamesOf(columns), []string{"line"}) {
		p.format = pb.Format_FORMAT_LINES
	}
	out.undeclared = declared == pb.Format_FORMAT_UNSPECIFIED && len(columns) == 0
	switch {
	case p.isTagged():
		return flow{format: pb.Format_FORMAT_LINES, printed: p, undeclared: out.undeclared}
	case !out.isText(), p.format == pb.Format_FORMAT_LINES:
	// The columns are declared, so a ReadStep can convert the text as it arrives.
	case len(columns) > 0 && out.isProgramTable():
	case len(columns) > 0, b.spec.GetFollow() == nil:
		out.printed = p
	}
	return out
}

// frame makes a program's step mark where each invocation's output begins and ends, so that a UniteStep can parse the
// outputs. It returns the settings for that UniteStep.
func (b *builder) frame() *workpb.Printed {
	p := b.flow.printed
	p.step.Framed = true
	b.flow = flow{format: pb.Format_FORMAT_ARROW, framed: &workpb.Printed{From: p.format, To: pb.Format_FORMAT_ARROW, Columns: p.columns}}
	return b.flow.framed
}

// printedTable is like builder.table, but converts a program's text to records. If allText is set, undeclared
// columns are read as text, so that their values keep their spelling.
func (b *builder) printedTable(ctx context.Context, allText bool) error {
	p := b.flow.printed
	if p.isTagged() && b.spec.GetFollow() != nil {
		return errTagsUnknown()
	}
	b.frame().AllText = allText
	if !p.hasColumns() {
		b.collectInvocations()
		b.unite()
		return nil
	}
	b.unite()
	b.flow = records(p.columns)
	if readsExactly(pb.Format_FORMAT_JSON, p.columns) {
		return nil
	}
	return b.selectAll(ctx, p.columns)
}

// collectInvocations brings the outputs of all invocations into one batch, unless each input has its own output file.
func (b *builder) collectInvocations() {
	if !b.hasOutputNames {
		b.collect(protocol.OneBatchLabel + "the outputs of all invocations become one table")
	}
}

// collectGuessed is like collectInvocations, but only if the format of the program's text must be guessed: all invocations decide
// that together. A stream or an incremental job never sees all invocations.
func (b *builder) collectGuessed() {
	if b.flow.undeclared && b.spec.GetFollow() == nil && !b.spec.GetIncremental() {
		b.collectInvocations()
	}
}

// printAs converts a program's text to CSV or JSON in each batch of the current stage.
func (b *builder) printAs(to pb.Format) *workpb.Printed {
	how := b.frame()
	how.To = to
	b.add(uniteStep(how), "", flow{format: to})
	return how
}

// mayPrintAs reports whether printAs can convert the flow to a format. It can't if columns are declared, because
// their types require a conversion to records.
func (b *builder) mayPrintAs(to pb.Format) bool {
	p := b.flow.printed
	if p == nil || len(p.columns) > 0 {
		return false
	}
	return to == pb.Format_FORMAT_JSON || to == pb.Format_FORMAT_CSV && b.spec.GetFollow() == nil
}

// offerPrinted arranges for a query to read a program's text as records. It does so only if the job allows the
// records' columns to stay unknown until the query runs.
func (b *builder) offerPrinted() {
	p := b.flow.printed
	if p == nil || p.hasColumns() {
		return
	}
	repeats := b.spec.GetFollow() != nil || b.increment != nil || b.inRound
	staysText := p.format == pb.Format_FORMAT_LINES && !p.isTagged()
	if !repeats && !staysText && b.next != asTable {
		b.frame()
	}
}

// addRowByRow adds a query whose input columns are unknown, if the job has a program and the query processes each
// row independently. The query may still wait for all invocations of the program, to learn the columns. But none of its
// results depends on several invocations, so it doesn't count as combining them.
func (b *builder) addRowByRow(ctx context.Context, d *derive.Derivation) (added bool, err error) {
	if len(b.flow.columns) > 0 || d.Kind != derive.One || !jobspec.HasProgram(b.spec) {
		return false, nil
	}
	query, err := derive.RowByRow(ctx, b.queries, d.Whole)
	if query == "" || err != nil {
		return false, err
	}
	b.last.derived = &derive.Derivation{Kind: derive.Direct, Whole: query, Traits: d.Traits}
	b.collectInvocations()
	return true, b.answer(query, nil, b.last.derived, "")
}

// checkLines warns if a program's text is treated as lines, where an ordinary job would guess its format. It refuses
// the job if only --incremental prevents the guess, because the result would differ from a plain run's. The note
// suggests the given flags.
func (b *builder) checkLines(flags string) error {
	switch {
	case !b.flow.undeclared:
	case b.spec.GetFollow() != nil:
		b.addNote(note.OutputStaysLines.New("reader", "a stream", "flags", flags))
	case b.inRound, b.next == asTable:
		b.addNote(note.OutputStaysLines.New("reader", "an iteration or a kept table", "flags", flags))
	case b.spec.GetIncremental():
		return processor.Refuse(note.OutputNeedsFormat.New("flags", flags))
	}
	return nil
}

// settlePrinted converts a program's text to records with columns that are known at planning time. These are the
// declared columns, or else the single column "line".
func (b *builder) settlePrinted(ctx context.Context) error {
	switch p := b.flow.printed; {
	case p.isTagged():
		return errTagsUnknown()
	case p.hasColumns():
		return b.printedTable(ctx, false)
	}
	b.flow.printed = nil
	return b.queryable(ctx)
}

// readsProgramLines reports whether the current stage gets a program's output as the column line.
func (b *builder) readsProgramLines() bool {
	return b.flow.format == pb.Format_FORMAT_LINES && b.input.stage.GetCommand() != ""
}

func errTagsUnknown() error {
	return processor.Fatal("with --tag, the columns are known only after the last invocation, which is too late for a stream, an incremental job's query "+
		"and a kept table: write the result as JSON, and read that in a second job; or let the program print its values, and declare the columns, %s", columnsHint)
}

// fitPrinted converts a program's text for a CSV or JSON output. The values keep their spelling.
func (b *builder) fitPrinted(ctx context.Context) error {
	p := b.flow.printed
	to := b.spec.GetSink()
	if p == nil {
		if source.FormatCalled(cmp.Or(to.GetExtension(), to.GetFiles().GetExtension())) == pb.Format_FORMAT_CSV {
			return b.checkLines("--columns")
		}
		return nil
	}
	want, name := b.formatForPrinted()
	isJoined := to.GetFiles() == nil || to.GetFiles().GetSingle()
	fitsFiles := len(to.GetFiles().GetPartitionBy()) > 0 || b.held != nil && to.GetFormat() != pb.Format_FORMAT_UNSPECIFIED
	switch {
	case want == b.flow.format && (want != pb.Format_FORMAT_CSV || !isJoined):
		return nil
	case b.mayPrintAs(want) && !fitsFiles:
		return b.printForSink(want, name, isJoined)
	case formats.Of(want).HasColumns() && (p.isTagged() || p.hasColumns()):
		return b.printedTable(ctx, want == pb.Format_FORMAT_CSV && b.held == nil)
	}
	return nil
}

// printForSink is like printAs, but for the job's result. The argument name is the name of the result's files. The
// argument isJoined says whether all batches go to one file.
func (b *builder) printForSink(want pb.Format, name string, isJoined bool) error {
	p := b.flow.printed
	to := b.spec.GetSink()
	delimiter := format.OptionsCalled(name).Delimiter
	keepsText := !p.isTagged() && cmp.Or(to.GetFormat(), p.format) == pb.Format_FORMAT_UNSPECIFIED
	grows := b.spec.GetIncremental() && to.GetExtension() != "" && want == pb.Format_FORMAT_CSV
	switch {
	// Text of an unknown format can't be appended to a CSV file, because the client couldn't tell whether the new text
	// begins with a header.
	case grows && keepsText:
		return b.checkLines("--output-format csv")
	case grows && delimiter != 0:
		return processor.Fatal("an incremental job can't add a program's table to a %s file: use .csv, .json or a folder", name)
	case b.spec.GetFollow() != nil, keepsText && !isJoined:
	// Convert all invocations in one batch, because the header for one invocation's output may depend on the other invocations.
	case want == pb.Format_FORMAT_CSV, p.step.GetEach() && p.format != pb.Format_FORMAT_JSON:
		b.collectInvocations()
	default:
		b.collectGuessed()
	}
	onlyJoins := want == b.flow.format && delimiter == 0 && !b.spec.GetIncremental()
	how := b.printAs(want)
	how.KeepsText = keepsText || onlyJoins
	how.Delimiter = uint32(delimiter)
	if keepsText || delimiter != 0 && to.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		b.flow.format = pb.Format_FORMAT_LINES // call it lines, so that the sink writes it unchanged
	}
	return nil
}

// formatForPrinted returns the format to which a program's text must be converted for the job's output. It also
// returns an example name of the output's files.
func (b *builder) formatForPrinted() (want pb.Format, name string) {
	to := b.spec.GetSink()
	isTagged := b.flow.printed.isTagged()
	name = cmp.Or(to.GetExtension(), to.GetFiles().GetExtension(), to.GetFiles().GetName())
	if isTagged && name == "" && b.held != nil {
		name = b.held.Files[0].GetName()
	}
	want = cmp.Or(jobspec.TableFormat(to), to.GetFormat(), source.FormatWritten(name))
	if isTagged && len(to.GetFiles().GetPartitionBy()) > 0 {
		want = cmp.Or(want, pb.Format_FORMAT_CSV)
	} else if isTagged && b.writes.Commit == endpoint.Messages {
		want = cmp.Or(want, pb.Format_FORMAT_JSON)
	}
	return cmp.Or(want, b.flow.printed.format, b.flow.format), name
}

// tagsBatches reports whether a step tags its output with the name of the file on its standard input.
func tagsBatches(s *workpb.Step) bool {
	return s.GetCommand().GetOptions().GetTag() && !s.GetCommand().GetEach()
}

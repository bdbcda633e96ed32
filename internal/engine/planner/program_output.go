package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A program's output stays text until a step or the sink needs records. If one does, the program's step frames its
// output, which means that it marks where each invocation's text begins and ends. A UniteStep then parses the frames
// and unifies their schemas, as it does for the undeclared results of a Python function. With --tag, the output is
// tagged: each record also gets the values of the item that produced it, so the text always has to be parsed.

// programOutput describes a program whose text output may still have to be converted to records.
type programOutput struct {
	step *workpb.CommandStep
	// declaredFormat and declaredColumns are as the job specifies them, and may be unset.
	declaredFormat  pb.Format
	declaredColumns []*workpb.Column
}

func (o *programOutput) isTagged() bool { return o != nil && o.step.GetOptions().GetTag() }

// declaresAllColumns reports whether the job declares all columns of the records.
func (o *programOutput) declaresAllColumns() bool {
	return o != nil && len(o.declaredColumns) > 0 && !o.isTagged()
}

// needsParsingForPlaceholders reports whether the next program should run once for each parsed record of this program's
// text, rather than once for each line. The argument is the text with the next program's placeholders.
func (o *programOutput) needsParsingForPlaceholders(placeholders string) bool {
	if o == nil {
		return false
	}
	isDeclared := o.declaredFormat != pb.Format_FORMAT_UNSPECIFIED || len(o.declaredColumns) > 0
	return isDeclared || o.isTagged() || len(placeholder.CandidateColumnNames(placeholders)) > 0
}

// programStepOutput describes the output of a program. The job may have left its format and columns undeclared.
func (b *stageBuilder) programStepOutput(step *workpb.CommandStep, declared pb.Format, columns []*workpb.Column) stepOutput {
	out := stepOutput{format: step.GetOptions().GetOutputFormat(), columns: columns}
	program := &programOutput{step, declared, columns}
	if declared == pb.Format_FORMAT_UNSPECIFIED && slices.Equal(format.ColumnNames(columns), []string{"line"}) {
		program.declaredFormat = pb.Format_FORMAT_LINES
	}
	out.isFormatUndeclared = declared == pb.Format_FORMAT_UNSPECIFIED && len(columns) == 0
	switch {
	case program.isTagged():
		return stepOutput{format: pb.Format_FORMAT_LINES, programText: program, isFormatUndeclared: out.isFormatUndeclared}
	case !out.isText(), program.declaredFormat == pb.Format_FORMAT_LINES: // there is nothing to parse
	case len(columns) > 0 && out.isProgramCSVOrJSON(): // a ReadStep can convert the text as it arrives
	case len(columns) > 0, b.spec.GetFollow() == nil:
		out.programText = program
	}
	return out
}

// frameProgramOutput makes a program's step mark where each invocation's output begins and ends, so that a UniteStep
// can parse the outputs. It returns the settings for that UniteStep.
func (b *stageBuilder) frameProgramOutput() *workpb.Printed {
	program := b.lastOutput.programText
	program.step.Framed = true
	settings := &workpb.Printed{From: program.declaredFormat, To: pb.Format_FORMAT_ARROW, Columns: program.declaredColumns}
	b.lastOutput = stepOutput{format: pb.Format_FORMAT_ARROW, framedOutput: settings}
	return settings
}

// parseProgramOutput is like stageBuilder.convertToRecords, but converts a program's text to records. If allText is
// set, undeclared columns are read as text, so that their values keep their spelling.
func (b *stageBuilder) parseProgramOutput(ctx context.Context, allText bool) error {
	program := b.lastOutput.programText
	if program.isTagged() && b.spec.GetFollow() != nil {
		return errTaggedColumnsUnknown()
	}

	b.frameProgramOutput().AllText = allText
	if !program.declaresAllColumns() {
		b.collectInvocationOutputs()
		b.unifySchemaPerBatch()
		return nil
	}
	b.unifySchemaPerBatch()
	b.lastOutput = arrowOutput(program.declaredColumns)
	if textReaderSupportsTypes(pb.Format_FORMAT_JSON, program.declaredColumns) {
		return nil
	}
	return b.addConversionQuery(ctx, program.declaredColumns, noQueryTraits)
}

// collectInvocationOutputs brings the outputs of all invocations into one batch, unless each input has its own output
// file.
func (b *stageBuilder) collectInvocationOutputs() {
	if !b.hasOutputFilePerBatch {
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the outputs of all invocations become one table")
	}
}

// collectIfFormatUndeclared is like collectInvocationOutputs, but only if the format of the program's text must be
// guessed: all invocations decide that together. A stream or an incremental job never sees all invocations.
func (b *stageBuilder) collectIfFormatUndeclared() {
	if b.lastOutput.isFormatUndeclared && b.spec.GetFollow() == nil && !b.spec.GetIncremental() {
		b.collectInvocationOutputs()
	}
}

// convertProgramOutput converts a program's text to CSV or JSON in each batch of the current stage.
func (b *stageBuilder) convertProgramOutput(to pb.Format) *workpb.Printed {
	how := b.frameProgramOutput()
	how.To = to
	b.addStep(newUnifySchemaStep(how), "", stepOutput{format: to})
	return how
}

// canConvertProgramOutput reports whether convertProgramOutput can convert the output to a format. It can't if columns
// are declared, because their types require a conversion to records.
func (b *stageBuilder) canConvertProgramOutput(to pb.Format) bool {
	program := b.lastOutput.programText
	if program == nil || len(program.declaredColumns) > 0 {
		return false
	}
	return to == pb.Format_FORMAT_JSON || to == pb.Format_FORMAT_CSV && b.spec.GetFollow() == nil
}

// frameOutputForQuery arranges for a query to read a program's text as records. It does so only if the job allows the
// records' columns to stay unknown until the query runs.
func (b *stageBuilder) frameOutputForQuery() {
	program := b.lastOutput.programText
	if program == nil || program.declaresAllColumns() {
		return
	}
	repeats := b.spec.GetFollow() != nil || b.incremental != nil || b.node.isInLoop
	staysText := program.declaredFormat == pb.Format_FORMAT_LINES && !program.isTagged()
	if !repeats && !staysText && b.nextUserStage != storedTableReader {
		b.frameProgramOutput()
	}
}

// tryAddRowWiseQuery adds a query whose input columns are unknown, if the job has a program and the query processes
// each row independently. The query may still wait for all invocations of the program, to learn the columns. But none
// of its results depends on several invocations, so it doesn't count as combining them.
func (b *stageBuilder) tryAddRowWiseQuery(ctx context.Context, split *sqlsplit.SplitPlan) (added bool, err error) {
	if len(b.lastOutput.columns) > 0 || split.Kind != sqlsplit.OneBatch || !jobspec.HasProgram(b.spec) {
		return false, nil
	}
	query, err := sqlsplit.RewriteIfRowWise(ctx, b.sqlEngine, split.WholeQuery)
	if query == "" || err != nil {
		return false, err
	}
	b.node.queryAnalysis = &sqlsplit.SplitPlan{Kind: sqlsplit.PerBatch, WholeQuery: query, Traits: split.Traits}
	b.collectInvocationOutputs()
	return true, b.addResultQuery(query, nil, b.node.queryAnalysis, "")
}

// checkUndeclaredOutputFormat warns if a program's text is treated as lines, where an ordinary job would guess its
// format. It refuses the job if only --incremental prevents the guess, because the result would differ from a plain
// run's. The note suggests the given flags.
func (b *stageBuilder) checkUndeclaredOutputFormat(flags string) error {
	switch {
	case !b.lastOutput.isFormatUndeclared:
	case b.spec.GetFollow() != nil:
		b.addNote(note.OutputStaysLines.New("reader", "a stream", "flags", flags))
	case b.node.isInLoop, b.nextUserStage == storedTableReader:
		b.addNote(note.OutputStaysLines.New("reader", "an iteration or a kept table", "flags", flags))
	case b.spec.GetIncremental():
		return processor.FatalWithNote(note.OutputNeedsFormat.New("flags", flags))
	}
	return nil
}

// resolveProgramColumns converts a program's text to records with columns that are known at planning time. These are
// the declared columns, or else the single column "line".
func (b *stageBuilder) resolveProgramColumns(ctx context.Context) error {
	switch program := b.lastOutput.programText; {
	case program.isTagged():
		return errTaggedColumnsUnknown()
	case program.declaresAllColumns():
		return b.parseProgramOutput(ctx, false)
	}
	b.lastOutput.programText = nil
	return b.resolveColumns(ctx)
}

// readsProgramLines reports whether the current stage gets a program's output as the column line.
func (b *stageBuilder) readsProgramLines() bool {
	return b.lastOutput.format == pb.Format_FORMAT_LINES && b.inputNode.stage.GetCommand() != ""
}

func errTaggedColumnsUnknown() error {
	return processor.Fatal("with --tag, the columns are known only after the last invocation, which is too late for a stream, an incremental job's query "+
		"and a kept table: write the result as JSON, and read that in a second job; or let the program print its values, and declare the columns, %s", declareColumnsHint)
}

// adaptProgramOutputToSink converts a program's text for a CSV or JSON output. The values keep their spelling.
func (b *stageBuilder) adaptProgramOutputToSink(ctx context.Context) error {
	program := b.lastOutput.programText
	sinkSpec := b.spec.GetSink()
	if program == nil {
		if source.FormatByExtension(cmp.Or(sinkSpec.GetExtension(), sinkSpec.GetFiles().GetExtension())) == pb.Format_FORMAT_CSV {
			return b.checkUndeclaredOutputFormat("--columns")
		}
		return nil
	}

	want, name := b.sinkFormatForProgramOutput()
	isJoined := sinkSpec.GetFiles() == nil || sinkSpec.GetFiles().GetSingle()
	// Only records can be partitioned, or be made to match existing files.
	needsRecords := len(sinkSpec.GetFiles().GetPartitionBy()) > 0 ||
		b.existingOutput != nil && sinkSpec.GetFormat() != pb.Format_FORMAT_UNSPECIFIED
	switch {
	case want == b.lastOutput.format && (want != pb.Format_FORMAT_CSV || !isJoined): // joined CSV would repeat its header
		return nil
	case b.canConvertProgramOutput(want) && !needsRecords:
		return b.transcodeTextForSink(want, name, isJoined)
	case formats.Lookup(want).HasColumns() && (program.isTagged() || program.declaresAllColumns()):
		return b.parseProgramOutput(ctx, want == pb.Format_FORMAT_CSV && b.existingOutput == nil)
	}
	return nil
}

// transcodeTextForSink is like convertProgramOutput, but for the job's result. The argument name is the name of the
// result's files. The argument isJoined says whether all batches go to one file.
func (b *stageBuilder) transcodeTextForSink(want pb.Format, name string, isJoined bool) error {
	program := b.lastOutput.programText
	sinkSpec := b.spec.GetSink()
	delimiter := format.OptionsForFileName(name).Delimiter
	keepsText := !program.isTagged() && cmp.Or(sinkSpec.GetFormat(), program.declaredFormat) == pb.Format_FORMAT_UNSPECIFIED
	appendsToCSV := b.spec.GetIncremental() && sinkSpec.GetExtension() != "" && want == pb.Format_FORMAT_CSV

	switch {
	// Text of an unknown format can't be appended to a CSV file, because the client couldn't tell whether the new text
	// begins with a header.
	case appendsToCSV && keepsText:
		return b.checkUndeclaredOutputFormat("--output-format csv")
	case appendsToCSV && delimiter != 0:
		return processor.Fatal("an incremental job can't add a program's table to a %s file: use .csv, .json or a folder", name)
	case b.spec.GetFollow() != nil, keepsText && !isJoined: // each batch is converted separately
	// Convert all invocations in one batch, because the header for one invocation's output may depend on the other
	// invocations.
	case want == pb.Format_FORMAT_CSV, program.step.GetEach() && program.declaredFormat != pb.Format_FORMAT_JSON:
		b.collectInvocationOutputs()
	default:
		b.collectIfFormatUndeclared()
	}

	onlyJoins := want == b.lastOutput.format && delimiter == 0 && !b.spec.GetIncremental()
	how := b.convertProgramOutput(want)
	how.KeepsText = keepsText || onlyJoins
	how.Delimiter = uint32(delimiter)
	if keepsText || delimiter != 0 && sinkSpec.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		b.lastOutput.format = pb.Format_FORMAT_LINES // call it lines, so that the sink writes it unchanged
	}
	return nil
}

// sinkFormatForProgramOutput returns the format to which a program's text must be converted for the job's output. It
// also returns an example name of the output's files.
func (b *stageBuilder) sinkFormatForProgramOutput() (want pb.Format, name string) {
	sinkSpec := b.spec.GetSink()
	isTagged := b.lastOutput.programText.isTagged()
	name = cmp.Or(sinkSpec.GetExtension(), sinkSpec.GetFiles().GetExtension(), sinkSpec.GetFiles().GetName())
	if isTagged && name == "" && b.existingOutput != nil {
		name = b.existingOutput.SampledFiles[0].GetName()
	}
	want = cmp.Or(jobspec.OutputTableFormat(sinkSpec), sinkSpec.GetFormat(), source.OutputFormatByExtension(name))
	if isTagged && len(sinkSpec.GetFiles().GetPartitionBy()) > 0 {
		want = cmp.Or(want, pb.Format_FORMAT_CSV)
	} else if isTagged && b.sinkTraits.CommitMode == connectorspec.SendMessages {
		want = cmp.Or(want, pb.Format_FORMAT_JSON)
	}
	return cmp.Or(want, b.lastOutput.programText.declaredFormat, b.lastOutput.format), name
}

// tagsOutputWithFileName reports whether a step tags its output with the name of the file on its standard input.
func tagsOutputWithFileName(s *workpb.Step) bool {
	return s.GetCommand().GetOptions().GetTag() && !s.GetCommand().GetEach()
}

package planner

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addCommand adds a program to the current stage.
func (b *builder) addCommand(ctx context.Context, s *pb.Stage) (err error) {
	if b.flow.made != nil {
		return b.addFileInvocations(ctx, s)
	}
	if jobspec.InvocationsOf(b.spec, s) != jobspec.InvocationsPerBatch {
		return b.addInvocations(ctx, s)
	}
	if b.spreadAnswer && !b.isOneBatch() && b.input.stage.GetCommand() != "" {
		b.addNote(note.JoinedInvocations.New("stage", b.name))
	}
	b.gather()
	b.noteArchive(s)
	options := commandOptions(s.GetCommandOptions(), b.flow.format)
	want := options.GetInputFormat()
	asItIs := want == pb.Format_FORMAT_LINES || want == b.flow.format && want != pb.Format_FORMAT_ARROW
	switch {
	case !asItIs && b.mayPrintAs(want):
		b.collectGuessed()
		b.printAs(want)
	case !asItIs:
		err = b.table(ctx, nil)
	case b.flow.source && (len(b.plan.GetHeaders()) > 0 || b.spec.GetSource().GetCsv().GetSkip() > 0):
		err = b.rewriteCSV(ctx)
	}
	if err != nil {
		return err
	}
	if err := b.separateNeeds(); err != nil {
		return err
	}
	if err := b.addProgram(ctx, s, options); err != nil {
		return err
	}
	b.current.ByItem = b.current.ByItem || b.flow.made != nil
	if calls := b.current.GetCalls(); calls != nil {
		// Don't limit the time of each call. This program is limited only by its batch's timeout.
		calls.Timed = false
	}
	// Only a program in the stage that scans the source can see where the source's batches begin and end.
	if !b.isOneBatch() && scansInput(b.current) {
		b.reveal(boundsMatter)
	}
	return b.addSideTables(ctx, false)
}

// noteArchive warns if an archive reaches a program's standard input still packed. Users may not expect that,
// because a .gz file is decompressed. It also warns if a program that wants a file's own bytes gets them decompressed.
func (b *builder) noteArchive(s *pb.Stage) {
	if !b.flow.source {
		return
	}
	if a := b.source.described.Archive(); a != nil && !a.UnpackedBy(s.GetCommand()) {
		b.addNote(note.PackedInput.New("file", a.File, "kind", a.Kind))
	}
	fragments := b.plan.GetFragments()
	compressed := slices.IndexFunc(fragments, func(f *workpb.Fragment) bool { return jobspec.Compresses(f.GetCompression()) })
	if words := strings.Fields(s.GetCommand()); compressed >= 0 && wantsOwnBytes(words) {
		b.addNote(note.UnpackedInput.New("program", words[0], "file", fragments[compressed].GetName()))
	}
}

// wantsOwnBytes reports whether a command's first program computes a checksum, decompresses, or identifies a file.
func wantsOwnBytes(words []string) bool {
	const (
		always      = "md5sum sha1sum sha224sum sha256sum sha384sum sha512sum shasum b2sum b3sum cksum xxhsum file zcat bzcat xzcat zstdcat gunzip bunzip2 unxz unzstd unpigz"
		compressors = "gzip pigz bzip2 xz zstd"
	)
	if len(words) == 0 {
		return false
	}
	isOneOf := func(names string) bool { return slices.Contains(strings.Fields(names), path.Base(words[0])) }
	decompresses := func(word string) bool {
		return slices.Contains([]string{"-d", "-dc", "-cd", "-t", "--decompress", "--test"}, word)
	}
	return isOneOf(always) || isOneOf(compressors) && slices.ContainsFunc(words, decompresses)
}

// addProgram adds the step that runs a stage's program.
func (b *builder) addProgram(ctx context.Context, s *pb.Stage, options *pb.CommandOptions) error {
	columns, err := b.declared(ctx, s)
	if err != nil {
		return err
	}
	step, err := commandStep(b.spec, s, b.flow.made != nil)
	if err != nil {
		return processor.Fatal("stage %s: %v", b.name, err)
	}
	step.Options = options
	step.NamesOutput = jobspec.NamingStage(b.spec) == s
	if b.deps.DryRunOf != nil {
		b.makeDry(s, step)
	}
	out, err := b.planPlaceholders(s, step, columns)
	if err != nil {
		return err
	}
	if step.GetEach() && out.format == pb.Format_FORMAT_CSV {
		step.Header = format.NamesOf(columns)
	}
	program := command.Program(step)
	if b.deps.Uploads.HasPrograms() {
		// Require a worker that allows every program, because the program may be an uploaded file, or may run one.
		program = command.Any
		b.notePackageData()
	}
	b.add(&workpb.Step{JobStage: b.numberOf(s), Needs: needs.OfSpec(s), Processor: &workpb.Step_Command{Command: step}}, "command:"+program, out)
	return nil
}

// commandStep returns the step for a stage's program, without its options. Set getsFiles if the program runs once
// for each file that the previous program has written.
func commandStep(spec *pb.JobSpec, s *pb.Stage, getsFiles bool) (_ *workpb.CommandStep, err error) {
	line := s.GetCommand()
	hasArguments := jobspec.InvocationsOf(spec, s) != jobspec.InvocationsPerBatch
	step := &workpb.CommandStep{Each: hasArguments || getsFiles, GetsFiles: getsFiles}
	switch {
	case hasArguments:
	case getsFiles, placeholder.Any(line):
		step.ReadsStdin = true
	default:
		line = placeholder.Unescape(line)
	}
	step.Argv, err = jobspec.CommandArgv(line, s.GetCommandOptions())
	return step, err
}

// rewriteCSV adds steps that convert files with different columns, or with a preamble, to uniform CSV. The values
// keep their spelling.
func (b *builder) rewriteCSV(ctx context.Context) error {
	err := b.table(ctx, func(*workpb.Column) string { return "VARCHAR" })
	if err == nil {
		b.encode(flow{format: pb.Format_FORMAT_CSV}, b.plan.GetCsv().GetHeader())
	}
	return err
}

// commandOptions returns a program's options, with defaults filled in for the input and output formats. A warm
// program, which stays running between batches, reads and writes Arrow.
func commandOptions(given *pb.CommandOptions, input pb.Format) *pb.CommandOptions {
	if formats.Of(input).Binary() {
		input = pb.Format_FORMAT_CSV
	}
	o := &pb.CommandOptions{
		InputFormat: cmp.Or(given.GetInputFormat(), input), OutputFormat: cmp.Or(given.GetOutputFormat(), pb.Format_FORMAT_LINES),
		OkExit: given.GetOkExit(), Shell: given.GetShell(), Warm: given.GetWarm(), Tag: given.GetTag(),
	}
	if o.GetWarm() {
		o.InputFormat = pb.Format_FORMAT_ARROW
		o.OutputFormat = pb.Format_FORMAT_ARROW
	}
	return o
}

// pythonOptions returns a stage's options for its step. It leaves out environment variables, which plans never
// contain; see WithCurrentCode.
func pythonOptions(s *pb.Stage) *pb.PythonOptions {
	o := proto.CloneOf(cmp.Or(s.GetPythonOptions(), &pb.PythonOptions{}))
	o.Env = nil
	return o
}

// numberOf returns the number by which Step.job_stage refers to one of the user's stages.
func (b *builder) numberOf(s *pb.Stage) uint32 {
	return uint32(slices.Index(jobspec.Stages(b.spec), s) + 1)
}

// WithCurrentCode returns a step with the job's current environment variables, its parameters and its Python module.
func WithCurrentCode(step *workpb.Step, spec *pb.JobSpec) *workpb.Step {
	s := jobStageOf(step, spec)
	if s == nil {
		return step
	}
	step = proto.CloneOf(step)
	if function := step.GetPython(); function != nil {
		function.Options = jobspec.PythonOptionsOf(spec, s)
	} else if options := step.GetCommand().GetOptions(); options != nil {
		options.Env = jobspec.Environment(spec, s)
	}
	return step
}

// jobStageOf returns the stage that Step.job_stage names, or nil.
func jobStageOf(step *workpb.Step, spec *pb.JobSpec) *pb.Stage {
	if stages, n := jobspec.Stages(spec), int(step.GetJobStage()); n > 0 && n <= len(stages) {
		return stages[n-1]
	}
	return nil
}

// askPython finds out whether a step's function is async. It skips generated modules, because the code that
// generates them already knows the answer, and has set the option threads to match.
func (b *builder) askPython(ctx context.Context, s *pb.Stage, step *workpb.PythonStep) (err error) {
	if path, _, _ := jobspec.SplitPython(s.GetPython()); step.GetOptions().GetModule() == "" {
		return processor.Fatal("stage %s: the text of %s is missing or empty: the job's client puts it into python_options.module", b.name, path)
	}
	if b.deps.IsAsync != nil && !jobspec.IsGenerated(s.GetPython()) {
		step.Async, err = b.deps.IsAsync(ctx, b.job, s)
	}
	return err
}

// addPython adds a Python function to the current stage.
func (b *builder) addPython(ctx context.Context, s *pb.Stage) error {
	step := &workpb.PythonStep{Function: s.GetPython(), Options: pythonOptions(s), AfterProgram: b.hasLines()}
	if err := b.askPython(ctx, s, step); err != nil {
		return err
	}
	hasState := jobspec.HasState(step.GetOptions())
	if err := b.prepareArguments(ctx, step); err != nil {
		return err
	}
	how := caller{records: jobspec.CallRecords(step.GetOptions()), shared: jobspec.SharesProcess(step), timed: true, hasState: hasState}
	splits := step.GetOptions().GetSplits()
	how.oneCall = splits
	how.numbered = splits
	if err := b.prepareCalls(how); err != nil {
		return err
	}
	columns, err := b.declared(ctx, s)
	if err != nil {
		return err
	}
	if splits {
		step.Unused = b.unusedColumns(ctx, columns)
	}
	out := records(columns)
	batches := s.GetPythonOptions().GetBatches()
	out.raw = len(columns) == 0
	out.varies = len(columns) == 0
	step.Columns = columns
	getsUsersBatches := batches && how.records == 0 && b.cut().GetRule() != workpb.CutRule_CUT_RULE_LATE
	if getsUsersBatches && !b.isOneBatch() {
		b.reveal(boundsSeen)
	}
	writesTables := batches || splits || jobspec.KeepsRecords(step.GetOptions())
	if jobspec.KeepsRecords(step.GetOptions()) {
		if out, err = b.keptFlow(step.GetOptions(), columns); err != nil {
			return err
		}
		// Only a client may get a column whose type is unknown. A query would take it for an INTEGER, and in a table
		// or a folder, later jobs would have to fit it.
		isForClient := b.next == nil && jobspec.GoesToClient(b.spec.GetSink())
		step.KeepsEmptyColumns = out.raw && isForClient && b.spec.GetFollow() == nil
	}
	// The driver passes only records from a function with state to later steps.
	needsRecords := writesTables || hasState && b.next != nil
	asText := !needsRecords && b.nextReadsJSON()
	if out.raw && asText {
		step.Json = true
		out = flow{format: pb.Format_FORMAT_JSON}
	}
	b.notePackageData()
	arguments := b.flow.shownColumns()
	b.add(
		&workpb.Step{JobStage: b.numberOf(s), Needs: needs.OfSpec(s), Processor: &workpb.Step_Python{Python: step}},
		jobspec.PythonProcessor(step.GetOptions()),
		out,
	)
	if jobspec.KeepsRecords(step.GetOptions()) {
		b.addPassage(keptPassage(step.GetOptions(), arguments))
	}
	if err := b.addSideTables(ctx, true); err != nil {
		return err
	}
	// Give each batch one schema, because the function's calls within a batch may return different types.
	needsSchema := writesTables || b.printsArrow()
	nextTakesAny := b.next.GetPython() != "" || b.nextIsQuery()
	if needsSchema && out.raw && !nextTakesAny {
		b.add(uniteStep(nil), "", flow{format: pb.Format_FORMAT_ARROW, varies: b.spec.GetFollow() == nil})
	}
	if !python.Converts(columns) {
		b.addSQL(&workpb.SqlStep{Query: sql.Table, Columns: out.columns, Result: out.columns}, out)
	}
	declaresRecords := !writesTables && len(columns) > 0
	if declaresRecords && b.next != nil && b.nextReadsJSON() {
		out.format = pb.Format_FORMAT_JSON
		b.encode(out, false)
	}
	return nil
}

// nextReadsJSON reports whether the results of a Python function are passed on as JSON lines. That is the case if
// they go to a program or a Go function. It is also the case for the sink of a stream, which can't wait for all
// batches to learn the columns.
func (b *builder) nextReadsJSON() bool {
	if b.next.GetExchange() == pb.Exchange_EXCHANGE_SORT {
		return false // sorting by key needs lines with tabs between the columns
	}
	if b.next.GetCommandOptions().GetEachLine() {
		return false // the next program's placeholders need separate columns
	}
	if b.next.GetCommand() != "" {
		want := commandOptions(b.next.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
		return want == pb.Format_FORMAT_JSON || want == pb.Format_FORMAT_LINES
	}
	endsStream := b.next == nil && b.spec.GetFollow() != nil && !b.isOneBatch()
	return b.next.GetFunction() != "" || endsStream && !b.printsArrow()
}

// printsArrow reports whether the current stage is the last of a stream that writes Arrow to standard output. That
// output takes other columns in each batch.
func (b *builder) printsArrow() bool {
	to := b.spec.GetSink()
	isLast := b.next == nil && b.spec.GetFollow() != nil
	return isLast && jobspec.GoesToClient(to) && to.GetFormat() == pb.Format_FORMAT_ARROW
}

// ununited reports whether the flow is the undeclared results of a Python function or a program, which don't have
// a common schema yet.
func (f flow) ununited() bool { return f.framed != nil || f.raw }

// unite gives undeclared results one schema in each batch of the current stage.
func (b *builder) unite() {
	if b.flow.ununited() || b.flow.varies && len(b.current.GetSteps()) == 0 {
		b.add(uniteStep(b.flow.framed), "", records(nil))
	}
}

// uniteAll gives the undeclared results of a Python function one schema for the whole job. If the output files are
// named after their inputs, each file gets its own schema instead.
func (b *builder) uniteAll() {
	if steps := b.current.GetSteps(); b.flow.varies && len(steps) > 0 && lastOf(steps).GetUnite() != nil {
		// Remove the UniteStep that unites each batch by itself. The UniteStep that is added below makes it
		// redundant.
		b.current.Steps = steps[:len(steps)-1]
		b.flow.raw = true
	}
	if !b.hasOutputNames {
		b.collect(protocol.OneBatchLabel + "the columns of all batches are united (`columns` declares them)")
	}
	b.unite()
}

func uniteStep(how *workpb.Printed) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Unite{Unite: &workpb.UniteStep{Printed: how}}}
}

// declared returns the columns that a stage declares; nil if there are none.
func (b *builder) declared(ctx context.Context, s *pb.Stage) ([]*workpb.Column, error) {
	return b.declaring(ctx, "stage "+b.name+": its columns", s.GetColumns())
}

// declaring parses column definitions as in CREATE TABLE. The second argument names their setting in error messages.
func (p *planner) declaring(ctx context.Context, what, text string) ([]*workpb.Column, error) {
	return describe.Declared(ctx, what, text, p.engine)
}

// function finds a function of the worker's binary.
func (p *planner) function(name string) (function.Info, error) {
	var known []string
	if p.deps.Functions != nil {
		if info, ok := p.deps.Functions.Lookup(name); ok {
			return info, nil
		}
		known = p.deps.Functions.Names()
	}
	if len(known) == 0 {
		return function.Info{}, processor.Fatal("there is no function %q: this binary has no functions of its own, run the job with the one that has it", name)
	}
	return function.Info{}, processor.Fatal("there is no function %q: this binary has %s", name, strings.Join(known, ", "))
}

// addFunction adds a Go function. A keyed function also gets a stage that merges its values.
func (b *builder) addFunction(ctx context.Context, s *pb.Stage) error {
	info, err := b.function(s.GetFunction())
	if err != nil {
		return err
	}
	if info.Record != nil && b.mayPrintAs(pb.Format_FORMAT_JSON) {
		b.collectGuessed()
		b.printAs(pb.Format_FORMAT_JSON)
	}
	needsRecords := info.Record != nil && b.flow.format != pb.Format_FORMAT_JSON
	needsReader := b.flow.source && (b.plan.GetDocuments() || len(b.plan.GetHeaders()) > 0)
	if needsRecords || needsReader {
		if err := b.table(ctx, info.Wants); err != nil {
			return err
		}
	}
	result := flow{format: pb.Format_FORMAT_LINES}
	if len(info.Columns) > 0 {
		result = records(info.Columns)
	}
	if err := b.prepareCalls(caller{wholeBatch: info.Batches}); err != nil {
		return err
	}
	if info.Batches && !b.isOneBatch() {
		b.reveal(boundsSeen)
	}
	requires := "function:" + s.GetFunction()
	if !info.Keyed {
		b.add(b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_MAP), requires, result)
		if info.Batches { // only a function that takes whole batches can ask for a side table
			return b.addSideTables(ctx, true)
		}
		return nil
	}
	if b.exchangesValues() {
		scatter := b.add(b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_SCATTER), requires, records(nil))
		scatter.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		explain(scatter, fmt.Sprintf("the values that %s emits are sorted and combined in each batch", s.GetFunction()))
		b.begin(b.partitioned(&workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_RANGE, Key: "key"}), b.flow)
		explain(b.add(b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_GATHER), requires, result), "each batch combines the values of a range of keys")
		b.spreadAnswer = true
		return nil
	}
	mapping := b.add(b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_MAP), requires, flow{format: pb.Format_FORMAT_ARROW, sorted: true})
	if !b.isOneBatch() {
		explain(mapping, fmt.Sprintf("the values that %s emits are sorted and combined in each batch, and merged once", s.GetFunction()))
		mapping.Combine = b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_COMBINE)
		b.collect(protocol.OneBatchLabel + "the sorted outputs are merged")
	}
	b.add(b.phase(s, workpb.FunctionPhase_FUNCTION_PHASE_REDUCE), requires, result)
	return nil
}

// exchangesValues reports whether a keyed function's values go through an exchange. On one machine, a single
// merge uses all cores, and costs less.
func (b *builder) exchangesValues() bool {
	if b.isOneBatch() || b.spec.GetFollow() != nil {
		return false
	}
	return b.large() == 0 || b.deps.FleetSlots > 1 && b.sizeOf(b.input) > b.large()
}

func (b *builder) phase(s *pb.Stage, p workpb.FunctionPhase) *workpb.Step {
	return &workpb.Step{
		JobStage:  b.numberOf(s),
		Needs:     needs.OfSpec(s),
		Processor: &workpb.Step_Function{Function: &workpb.FunctionStep{Name: s.GetFunction(), Phase: p}},
	}
}

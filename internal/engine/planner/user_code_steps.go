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
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file adds the steps that run the user's code: programs, Python functions and Go functions. Each is added in the
// same order: convert the current output to the input that the code expects, begin a new stage if the code needs one
// (user_code_calls.go), add the step, and attach its side tables.

// addCommand adds a program to the current stage.
func (b *stageBuilder) addCommand(ctx context.Context, s *pb.Stage) (err error) {
	if b.lastOutput.localFiles != nil {
		return b.addProgramOverOutFiles(ctx, s)
	}
	if jobspec.StageInvocationMode(b.spec, s) != jobspec.InvokePerBatch {
		return b.addPerItemProgram(ctx, s)
	}

	if b.hidesBatchBoundaries && !b.isSingleBatchStage() && b.inputNode.stage.GetCommand() != "" {
		b.addNote(note.JoinedInvocations.New("stage", b.stageName))
	}
	b.collectDistributedResult()
	b.warnOfCompressedStdin(s)

	options := commandOptionsWithDefaults(s.GetCommandOptions(), b.lastOutput.format)
	want := options.GetInputFormat()
	passesUnchanged := want == pb.Format_FORMAT_LINES || want == b.lastOutput.format && want != pb.Format_FORMAT_ARROW
	switch {
	case !passesUnchanged && b.canConvertProgramOutput(want):
		b.collectIfFormatUndeclared()
		b.convertProgramOutput(want)
	case !passesUnchanged:
		err = b.convertToRecords(ctx, nil)
	case b.lastOutput.isUnreadSource && (len(b.plan.GetHeaders()) > 0 || b.spec.GetSource().GetCsv().GetSkip() > 0):
		err = b.normalizeCSV(ctx)
	}
	if err != nil {
		return err
	}

	if err := b.splitStageIfIncompatible(); err != nil {
		return err
	}
	if err := b.addCommandStep(ctx, s, options); err != nil {
		return err
	}

	b.currentStage.ByItem = b.currentStage.ByItem || b.lastOutput.localFiles != nil
	if calls := b.currentStage.GetCalls(); calls != nil {
		// Don't limit the time of each call. This program is limited only by its batch's timeout.
		calls.Timed = false
	}
	// Only a program in the stage that scans the source can see where the source's batches begin and end.
	if !b.isSingleBatchStage() && scansJobSource(b.currentStage) {
		b.exposeBatchBoundaries(boundariesAffectResult)
	}
	return b.addSideTables(ctx, false)
}

// warnOfCompressedStdin warns if an archive reaches a program's standard input still packed. Users may not expect that,
// because a .gz file is decompressed. It also warns if a program that wants a file's own bytes gets them decompressed.
func (b *stageBuilder) warnOfCompressedStdin(s *pb.Stage) {
	if !b.lastOutput.isUnreadSource {
		return
	}
	if a := b.source.inferred.UnreadableArchive(); a != nil && !a.IsUnpackedBy(s.GetCommand()) {
		b.addNote(note.PackedInput.New("file", a.File, "kind", a.FormatDescription))
	}
	fragments := b.plan.GetFragments()
	compressed := slices.IndexFunc(fragments, func(f *workpb.Fragment) bool { return jobspec.IsCompressed(f.GetCompression()) })
	if words := strings.Fields(s.GetCommand()); compressed >= 0 && expectsRawFileBytes(words) {
		b.addNote(note.UnpackedInput.New("program", words[0], "file", fragments[compressed].GetName()))
	}
}

// expectsRawFileBytes reports whether a command's first program computes a checksum, decompresses, or identifies a
// file.
func expectsRawFileBytes(words []string) bool {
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

// addCommandStep adds the step that runs a stage's program.
func (b *stageBuilder) addCommandStep(ctx context.Context, s *pb.Stage, options *pb.CommandOptions) error {
	columns, err := b.parseDeclaredColumns(ctx, s)
	if err != nil {
		return err
	}

	step, err := newCommandStep(b.spec, s, b.lastOutput.localFiles != nil)
	if err != nil {
		return processor.Fatal("stage %s: %v", b.stageName, err)
	}
	step.Options = options
	step.NamesOutput = jobspec.FilePerInvocationStage(b.spec) == s
	if b.deps.DryRunSpec != nil {
		b.configureDryRunStep(s, step)
	}

	out, err := b.planPlaceholders(s, step, columns)
	if err != nil {
		return err
	}
	if step.GetEach() && out.format == pb.Format_FORMAT_CSV {
		step.Header = format.ColumnNames(columns)
	}

	program := command.ProgramName(step)
	if b.deps.Uploads.HasWorkDirFiles() {
		// Require a worker that allows every program, because the program may be an uploaded file, or may run one.
		program = command.AnyProgram
		b.reportUploadedDataFiles()
	}
	b.addStep(&workpb.Step{
		JobStage: b.jobStageNumber(s), Needs: resources.FromStageSpec(s), Processor: &workpb.Step_Command{Command: step},
	}, "command:"+program, out)
	return nil
}

// newCommandStep returns the step for a stage's program, without its options. Set getsFiles if the program runs once
// for each file that the previous program has written.
func newCommandStep(spec *pb.JobSpec, s *pb.Stage, getsFiles bool) (_ *workpb.CommandStep, err error) {
	line := s.GetCommand()
	hasArguments := jobspec.StageInvocationMode(spec, s) != jobspec.InvokePerBatch
	step := &workpb.CommandStep{Each: hasArguments || getsFiles, GetsFiles: getsFiles}
	switch {
	case hasArguments:
	case getsFiles, placeholder.ContainsBuiltIn(line):
		step.ReadsStdin = true
	default:
		line = placeholder.Unescape(line)
	}
	step.Argv, err = jobspec.CommandArgv(line, s.GetCommandOptions())
	return step, err
}

// normalizeCSV adds steps that convert files with different columns, or with a preamble, to uniform CSV. The values
// keep their spelling.
func (b *stageBuilder) normalizeCSV(ctx context.Context) error {
	if err := b.convertToRecords(ctx, func(*workpb.Column) string { return "VARCHAR" }); err != nil {
		return err
	}
	b.addEncodeStep(stepOutput{format: pb.Format_FORMAT_CSV}, b.plan.GetCsv().GetHeader())
	return nil
}

// commandOptionsWithDefaults returns a program's options, with defaults filled in for the input and output formats. A
// warm program, which stays running between batches, reads and writes Arrow.
func commandOptionsWithDefaults(specified *pb.CommandOptions, input pb.Format) *pb.CommandOptions {
	if formats.Lookup(input).IsBinary() {
		input = pb.Format_FORMAT_CSV
	}
	o := &pb.CommandOptions{
		InputFormat: cmp.Or(specified.GetInputFormat(), input), OutputFormat: cmp.Or(specified.GetOutputFormat(), pb.Format_FORMAT_LINES),
		OkExit: specified.GetOkExit(), Shell: specified.GetShell(), Warm: specified.GetWarm(), Tag: specified.GetTag(),
	}
	if o.GetWarm() {
		o.InputFormat = pb.Format_FORMAT_ARROW
		o.OutputFormat = pb.Format_FORMAT_ARROW
	}
	return o
}

// pythonOptionsWithoutEnv returns a stage's options for its step. It leaves out environment variables, which plans
// never contain; see WithCurrentEnvAndCode.
func pythonOptionsWithoutEnv(s *pb.Stage) *pb.PythonOptions {
	o := proto.CloneOf(cmp.Or(s.GetPythonOptions(), &pb.PythonOptions{}))
	o.Env = nil
	return o
}

// jobStageNumber returns the number by which Step.job_stage refers to one of the user's stages.
func (b *stageBuilder) jobStageNumber(s *pb.Stage) uint32 {
	return uint32(slices.Index(jobspec.FlattenedStages(b.spec), s) + 1)
}

// WithCurrentEnvAndCode returns a step with the job's current environment variables, its parameters and its Python
// module.
func WithCurrentEnvAndCode(step *workpb.Step, spec *pb.JobSpec) *workpb.Step {
	s := jobStageForStep(step, spec)
	if s == nil {
		return step
	}
	step = proto.CloneOf(step)
	if function := step.GetPython(); function != nil {
		function.Options = jobspec.PythonOptionsWithParams(spec, s)
	} else if options := step.GetCommand().GetOptions(); options != nil {
		options.Env = jobspec.StageEnvWithParams(spec, s)
	}
	return step
}

// jobStageForStep returns the stage that Step.job_stage names, or nil.
func jobStageForStep(step *workpb.Step, spec *pb.JobSpec) *pb.Stage {
	if stages, n := jobspec.FlattenedStages(spec), int(step.GetJobStage()); n > 0 && n <= len(stages) {
		return stages[n-1]
	}
	return nil
}

// detectAsyncPython finds out whether a step's function is async. It skips generated modules, because the code that
// generates them already knows the answer, and has set the option threads to match.
func (b *stageBuilder) detectAsyncPython(ctx context.Context, s *pb.Stage, step *workpb.PythonStep) (err error) {
	if deployed, ok := b.deps.DeployedFunctions[s.GetPython()]; ok {
		step.Async = deployed.IsAsync
		return nil
	}
	if path, _, _ := jobspec.ParsePythonReference(s.GetPython()); step.GetOptions().GetModule() == "" {
		return processor.Fatal("stage %s: the text of %s is missing or empty: the job's client puts it into python_options.module", b.stageName, path)
	}
	if b.deps.IsPythonAsync != nil && !jobspec.HasGeneratedModule(s.GetPython()) {
		step.Async, err = b.deps.IsPythonAsync(ctx, b.job, s)
	}
	return err
}

// addPythonFunction adds a Python function to the current stage.
func (b *stageBuilder) addPythonFunction(ctx context.Context, s *pb.Stage) error {
	step := &workpb.PythonStep{Function: s.GetPython(), Options: pythonOptionsWithoutEnv(s), AfterProgram: b.passesLinesAsStrings()}
	if err := b.detectAsyncPython(ctx, s, step); err != nil {
		return err
	}

	hasState := jobspec.HasKeyedState(step.GetOptions())
	if err := b.preparePythonInput(ctx, step); err != nil {
		return err
	}
	splits := step.GetOptions().GetSplits()
	options := callOptions{
		recordsPerCall:     jobspec.RecordsPerCall(step.GetOptions()),
		sharesProcess:      jobspec.CallsShareProcess(step),
		hasCallTimeout:     true,
		hasState:           hasState,
		isOneCallPerBatch:  splits,
		needsRecordNumbers: splits,
	}
	if err := b.prepareStageForCalls(options); err != nil {
		return err
	}

	// Describe the function's output. Without declared columns, each call may return a different schema.
	columns, err := b.parseDeclaredColumns(ctx, s)
	if err != nil {
		return err
	}
	if splits {
		step.Unused = b.unusedDeclaredColumns(ctx, columns)
	}
	out := arrowOutput(columns)
	batches := s.GetPythonOptions().GetBatches()
	out.hasPerCallSchema = len(columns) == 0
	out.hasPerBatchSchema = len(columns) == 0
	step.Columns = columns
	getsUsersBatches := batches && options.recordsPerCall == 0 && b.batchingPolicy().GetRule() != workpb.CutRule_CUT_RULE_LATE
	if getsUsersBatches && !b.isSingleBatchStage() {
		b.exposeBatchBoundaries(boundariesVisible)
	}

	writesTables := batches || splits || jobspec.PassesRecordsThrough(step.GetOptions())
	if jobspec.PassesRecordsThrough(step.GetOptions()) {
		if out, err = b.filterOrSetColumnOutput(step.GetOptions(), columns); err != nil {
			return err
		}
		// Only a client may get a column whose type is unknown. A query would take it for an INTEGER, and in a table
		// or a folder, later jobs would have to fit it.
		isForClient := b.nextUserStage == nil && jobspec.ResultGoesToClient(b.spec.GetSink())
		step.KeepsEmptyColumns = out.hasPerCallSchema && isForClient && b.spec.GetFollow() == nil
	}

	// The driver passes only records from a function with state to later steps.
	needsRecords := writesTables || hasState && b.nextUserStage != nil
	asText := !needsRecords && b.nextReadsJSON()
	if out.hasPerCallSchema && asText {
		step.Json = true
		out = stepOutput{format: pb.Format_FORMAT_JSON}
	}

	isDeployed := jobspec.IsDeployedFunction(step.GetFunction())
	requires := jobspec.PythonProcessor(step.GetOptions())
	if isDeployed {
		requires = protocol.FunctionRequirement(step.GetFunction(), protocol.PythonFunctionSignature)
	}
	b.reportUploadedDataFiles()
	arguments := b.lastOutput.visibleColumns()
	b.addStep(
		&workpb.Step{JobStage: b.jobStageNumber(s), Needs: resources.FromStageSpec(s), Processor: &workpb.Step_Python{Python: step}},
		requires,
		out,
	)
	if jobspec.PassesRecordsThrough(step.GetOptions()) {
		b.recordPassThrough(pythonPassThrough(step.GetOptions(), arguments))
	}
	if !isDeployed { // its processes serve many jobs, and so get the tables of none
		if err := b.addSideTables(ctx, true); err != nil {
			return err
		}
	}

	// Give each batch one schema, because the function's calls within a batch may return different types.
	needsSchema := writesTables || b.streamsArrowToClient()
	nextTakesAny := b.nextUserStage.GetPython() != "" || b.nextIsQuery()
	if needsSchema && out.hasPerCallSchema && !nextTakesAny {
		b.addStep(newUnifySchemaStep(nil), "", stepOutput{format: pb.Format_FORMAT_ARROW, hasPerBatchSchema: b.spec.GetFollow() == nil})
	}
	if !python.CanConvertResultsTo(columns) {
		b.addSQLStep(&workpb.SqlStep{Query: sql.IdentityQuery, Columns: out.columns, Result: out.columns}, noQueryTraits, out)
	}
	declaresRecords := !writesTables && len(columns) > 0
	if declaresRecords && b.nextUserStage != nil && b.nextReadsJSON() {
		out.format = pb.Format_FORMAT_JSON
		b.addEncodeStep(out, false)
	}
	return nil
}

// nextReadsJSON reports whether the results of a Python function are passed on as JSON lines. That is the case if
// they go to a program or a Go function. It is also the case for the sink of a stream, which can't wait for all
// batches to learn the columns.
func (b *stageBuilder) nextReadsJSON() bool {
	if b.nextUserStage.GetExchange() == pb.Exchange_EXCHANGE_SORT {
		return false // sorting by key needs lines with tabs between the columns
	}
	if b.nextUserStage.GetCommandOptions().GetEachLine() {
		return false // the next program's placeholders need separate columns
	}
	if b.nextUserStage.GetCommand() != "" {
		want := commandOptionsWithDefaults(b.nextUserStage.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
		return want == pb.Format_FORMAT_JSON || want == pb.Format_FORMAT_LINES
	}
	endsStream := b.nextUserStage == nil && b.spec.GetFollow() != nil && !b.isSingleBatchStage()
	return b.nextUserStage.GetFunction() != "" || endsStream && !b.streamsArrowToClient()
}

// streamsArrowToClient reports whether the current stage is the last of a stream that writes Arrow to standard output.
// That output takes other columns in each batch.
func (b *stageBuilder) streamsArrowToClient() bool {
	sinkSpec := b.spec.GetSink()
	isLast := b.nextUserStage == nil && b.spec.GetFollow() != nil
	return isLast && jobspec.ResultGoesToClient(sinkSpec) && sinkSpec.GetFormat() == pb.Format_FORMAT_ARROW
}

// needsSchemaUnification reports whether the output is the undeclared results of a Python function or a program, which
// don't have a common schema yet.
func (o stepOutput) needsSchemaUnification() bool { return o.framedOutput != nil || o.hasPerCallSchema }

// unifySchemaPerBatch gives undeclared results one schema in each batch of the current stage.
func (b *stageBuilder) unifySchemaPerBatch() {
	if b.lastOutput.needsSchemaUnification() || b.lastOutput.hasPerBatchSchema && len(b.currentStage.GetSteps()) == 0 {
		b.addStep(newUnifySchemaStep(b.lastOutput.framedOutput), "", arrowOutput(nil))
	}
}

// unifySchemaAcrossBatches gives the undeclared results of a Python function one schema for the whole job. If the
// output files are named after their inputs, each file gets its own schema instead.
func (b *stageBuilder) unifySchemaAcrossBatches() {
	if steps := b.currentStage.GetSteps(); b.lastOutput.hasPerBatchSchema && len(steps) > 0 && lastOf(steps).GetUnite() != nil {
		// Remove the UniteStep that unifies each batch by itself, because the one added below makes it redundant.
		b.currentStage.Steps = steps[:len(steps)-1]
		b.lastOutput.hasPerCallSchema = true
	}
	if !b.hasOutputFilePerBatch {
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the columns of all batches are united (`columns` declares them)")
	}
	b.unifySchemaPerBatch()
}

func newUnifySchemaStep(how *workpb.Printed) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Unite{Unite: &workpb.UniteStep{Printed: how}}}
}

// parseDeclaredColumns returns the columns that a stage declares; nil if there are none.
func (b *stageBuilder) parseDeclaredColumns(ctx context.Context, s *pb.Stage) ([]*workpb.Column, error) {
	return b.parseColumnDefinitions(ctx, "stage "+b.stageName+": its columns", s.GetColumns())
}

// parseColumnDefinitions parses column definitions as in CREATE TABLE. The second argument names their setting in error
// messages.
func (p *planner) parseColumnDefinitions(ctx context.Context, what, text string) ([]*workpb.Column, error) {
	return infer.ParseDeclaredColumns(ctx, what, text, p.openSQLEngine)
}

// lookupGoFunction finds a function of the worker's binary.
func (p *planner) lookupGoFunction(name string) (function.Info, error) {
	var known []string
	if p.deps.GoFunctions != nil {
		if info, ok := p.deps.GoFunctions.Lookup(name); ok {
			return info, nil
		}
		known = p.deps.GoFunctions.Names()
	}
	if len(known) == 0 {
		return function.Info{}, processor.Fatal("there is no function %q: this binary has no functions of its own, run the job with the one that has it", name)
	}
	return function.Info{}, processor.Fatal("there is no function %q: this binary has %s", name, strings.Join(known, ", "))
}

// addGoFunction adds a Go function. A keyed function also gets a stage that merges its values.
func (b *stageBuilder) addGoFunction(ctx context.Context, s *pb.Stage) error {
	info, err := b.lookupGoFunction(s.GetFunction())
	if err != nil {
		return err
	}
	if info.IsKeyed && b.spec.GetFollow() != nil {
		return processor.Fatal("function %s combines the values of all input, which never ends in a stream: "+
			"emit them with a worker.Map, and add a query with GROUP BY", s.GetFunction())
	}
	info = b.goFunctionForOutput(info)

	if info.InputColumns != nil && b.canConvertProgramOutput(pb.Format_FORMAT_JSON) {
		b.collectIfFormatUndeclared()
		b.convertProgramOutput(pb.Format_FORMAT_JSON)
	}
	if err := cmp.Or(b.checkInterfaceColumns(s.GetFunction(), info), b.checkBytesColumns(s.GetFunction(), info)); err != nil {
		return err
	}
	needsRecords := info.InputColumns != nil && b.lastOutput.format != pb.Format_FORMAT_JSON && !b.needsOwnParquetDecoder(info)
	needsReader := b.lastOutput.isUnreadSource && (b.plan.GetDocuments() || len(b.plan.GetHeaders()) > 0 || b.jsonLacksPathColumn(info))
	readsBase64 := needsReader && b.plan.GetFormat() == pb.Format_FORMAT_JSON && b.plan.GetFollowsGoJson()
	if needsRecords || needsReader {
		if err := b.convertToRecords(ctx, info.ReadTypeForColumn); err != nil {
			return err
		}
	}
	if err := b.checkDoubtsFit(b.inputNode, info.InputColumns); err != nil {
		return err
	}

	passesContent := b.passesFileContent(info)
	if err := b.prepareStageForCalls(callOptions{needsWholeBatch: info.TakesWholeBatch}); err != nil {
		return err
	}
	if info.TakesWholeBatch && !b.isSingleBatchStage() {
		b.exposeBatchBoundaries(boundariesVisible)
	}

	phases := &goResult{info: info}
	b.addGoFunctionSteps(s, phases)
	phases.steps[0].PassesContent = passesContent
	phases.steps[0].ReadsBase64 = readsBase64
	b.adaptGoResultToNextStage()
	if info.TakesWholeBatch { // only a function that takes whole batches can ask for a side table
		return b.addSideTables(ctx, true)
	}
	return nil
}

// addGoFunctionSteps adds a step for each phase of a Go function, and records the steps in phases.
func (b *stageBuilder) addGoFunctionSteps(s *pb.Stage, phases *goResult) {
	info := phases.info
	result := stepOutput{format: pb.Format_FORMAT_LINES}
	if len(info.ResultColumns) > 0 {
		result = arrowOutput(info.ResultColumns)
		result.goResult = phases
	}
	newStep := func(phase workpb.FunctionPhase) *workpb.Step {
		step := &workpb.FunctionStep{Name: s.GetFunction(), Phase: phase, ChecksUtf8: result.goResult != nil}
		phases.steps = append(phases.steps, step)
		return &workpb.Step{
			JobStage: b.jobStageNumber(s), Needs: resources.FromStageSpec(s), Processor: &workpb.Step_Function{Function: step},
		}
	}

	requires := protocol.FunctionRequirement(s.GetFunction(), info.Signature)
	if !info.IsKeyed {
		b.addStep(newStep(workpb.FunctionPhase_FUNCTION_PHASE_MAP), requires, result)
		return
	}

	if b.shouldShuffleInput() {
		scatter := b.addStep(newStep(workpb.FunctionPhase_FUNCTION_PHASE_SCATTER), requires, arrowOutput(nil))
		scatter.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		appendStageReason(scatter, fmt.Sprintf("the values that %s emits are sorted and combined in each batch", s.GetFunction()))
		ranges := &workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_RANGE, Key: "key"}
		b.beginStage(b.newPartitionedStage(ranges), b.lastOutput)
		gather := b.addStep(newStep(workpb.FunctionPhase_FUNCTION_PHASE_GATHER), requires, result)
		appendStageReason(gather, "each batch combines the values of a range of keys")
		b.hidesBatchBoundaries = true
		return
	}

	// Without a shuffle, each batch sorts its values, and one batch merges them.
	sorted := stepOutput{format: pb.Format_FORMAT_ARROW, isSortedKeyValues: true}
	mapping := b.addStep(newStep(workpb.FunctionPhase_FUNCTION_PHASE_MAP), requires, sorted)
	if !b.isSingleBatchStage() {
		appendStageReason(mapping, fmt.Sprintf("the values that %s emits are sorted and combined in each batch, and merged once", s.GetFunction()))
		mapping.Combine = newStep(workpb.FunctionPhase_FUNCTION_PHASE_COMBINE)
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the sorted outputs are merged")
	}
	b.addStep(newStep(workpb.FunctionPhase_FUNCTION_PHASE_REDUCE), requires, result)
}

// checkInterfaceColumns refuses to pass an earlier stage's VARCHAR column to a field that is an interface. The field is
// decoded from JSON, so the text 123 would silently become a number.
func (b *stageBuilder) checkInterfaceColumns(name string, info function.Info) error {
	if b.lastOutput.isUnreadSource || b.lastOutput.format != pb.Format_FORMAT_ARROW {
		return nil
	}
	for _, c := range b.lastOutput.columns {
		isInterface := slices.ContainsFunc(info.InterfaceColumns, func(field string) bool { return sqlname.Equal(field, c.GetName()) })
		if isInterface && c.GetType() == "VARCHAR" {
			return processor.Fatal("function %s: the column %s is VARCHAR, so its field, an interface, could receive either the text or the JSON in it: "+
				"select to_json(%[2]s) for the text or %[2]s::JSON for the JSON, or make the field a string", name, jobspec.QuoteIdentifierIfNeeded(c.GetName()))
		}
	}
	return nil
}

// shouldShuffleInput reports whether the current stage's input is large enough to shuffle. On one machine, a single
// merge uses all cores, and costs less.
func (b *stageBuilder) shouldShuffleInput() bool {
	if b.isSingleBatchStage() || b.spec.GetFollow() != nil {
		return false
	}
	return b.shuffleThresholdBytes() == 0 || b.deps.ClusterSlots > 1 && b.estimateNodeBytes(b.inputNode) > b.shuffleThresholdBytes()
}

package view

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file formats the output of --explain: the job's source, each stage with its input and its steps, and the result.
// A plan that isn't a simple chain of stages is also drawn as a tree; see plan_tree.go.

// FormatPlan returns a job's execution plan as text. If the job has not ended, the text also says how batches
// are sized and why the job waits.
func FormatPlan(explained *workpb.ExplainJobResponse, job *pb.Job) string {
	var b strings.Builder
	if explained.GetPlan() != nil {
		writePlan(&b, explained)
	}
	writeSection(&b, "notes", note.Texts(job.GetNotes()))
	writeSection(&b, "slow", slowFindingsAndAdvice(job))

	if !api.Ended(job.GetState()) {
		writeSection(&b, "cut", explained.GetCutting())
		writeSection(&b, "waits", explained.GetWaiting())
		if explained.GetPlan() == nil && len(explained.GetWaiting()) == 0 {
			b.WriteString("the job is still being planned\n")
		}
	}
	return SanitizeLines(b.String())
}

// writeSection writes a heading with sentences under it, or nothing if there are no sentences.
func writeSection(to io.Writer, heading string, sentences []string) {
	if len(sentences) == 0 {
		return
	}
	fmt.Fprintln(to, heading)
	for _, sentence := range sentences {
		fmt.Fprintf(to, "%s\n", Indent(SanitizeNote(sentence), "  "))
	}
}

func writePlan(to io.Writer, explained *workpb.ExplainJobResponse) {
	plan := explained.GetPlan()
	writeSource(to, plan, explained.GetFragments())
	isLinear := isLinearPlan(plan)
	if !isLinear {
		writePlanTree(to, plan)
	}

	for i, stage := range plan.GetStages() {
		fmt.Fprintf(to, "stage %d%s:", i+1, stageNameSuffix(stage.GetName()))
		if isLinear {
			writeLinearStageInput(to, stage)
		} else {
			writeStageInputs(to, stage)
		}
		writeSteps(to, stage)
		writeStepLimits(to, stage, explained.GetStepLimits())
	}

	fmt.Fprintf(to, "result: %s\n", cmp.Or(jobspec.EnumShortName(plan.GetResultFormat()), "in the last stage's format"))
	writeColumns(to, plan.GetResultColumns())
}

// writeSource describes the job's main input. It writes nothing if the plan has stages and none of them
// reads that input. The parameter fragments is the total number of input files, including the files of
// tables.
func writeSource(to io.Writer, plan *workpb.Plan, fragments int64) {
	isRead := len(plan.GetStages()) == 0
	if len(plan.GetScans()) > 0 {
		fragments = int64(plan.GetScans()[0].GetCount())
	}
	for _, stage := range plan.GetStages() {
		isRead = isRead || readsSource(stage) && stage.GetScan().GetTable() == nil
	}
	shown := plan.GetFragments()[:min(int64(len(plan.GetFragments())), fragments)]

	switch {
	// Write nothing if no stage reads the source, or if the source is the empty placeholder of a query such as
	// SELECT 42.
	case !isRead, plan.GetTable().GetSource().GetRange() != nil:
		return
	case len(plan.GetStages()) > 0 && plan.GetStages()[0].GetCut().GetSerial():
		fmt.Fprintln(to, "source: a stream of", formatStreamSource(plan, shown, fragments))
	case len(plan.GetPartitions()) > 0:
		fmt.Fprintln(to, "source: messages of", formatStreamSource(plan, shown, fragments))
	case len(shown) > 0 && shown[0].IsPrivate():
		fmt.Fprintln(to, "source:", Sanitize(shown[0].GetName()))
	case len(shown) > 0 && shown[0].GetPath() == "":
		fmt.Fprintln(to, "source: inline records")
	case plan.GetTable() != nil:
		fmt.Fprintf(to, "source: table %s: %s\n", Sanitize(plan.GetTable().GetName()), formatFileSet(plan, shown, fragments))
	default:
		fmt.Fprintln(to, "source:", formatFileSet(plan, shown, fragments))
	}
	writeColumns(to, plan.GetColumns())
}

// formatStreamSource describes a stream by its format and the names of its inputs. If the stream has more inputs
// than len(listed), the line ends with "and N more".
func formatStreamSource(plan *workpb.Plan, listed []*workpb.Fragment, total int64) string {
	line := jobspec.EnumShortName(plan.GetFormat())
	before := " from "
	for _, input := range listed {
		if input.GetName() != "" {
			line = line + before + Sanitize(input.GetName())
			before = ", "
		}
	}
	if more := total - int64(len(listed)); more > 0 {
		line += fmt.Sprintf(", and %d more", more)
	}
	return line
}

// maxColumns limits how many columns writeColumns lists by name.
const maxColumns = 50

func writeColumns(to io.Writer, columns []*workpb.Column) {
	if len(columns) == 0 {
		return
	}
	var names []string
	for _, column := range columns[:min(len(columns), maxColumns)] {
		names = append(names, Sanitize(strings.TrimSpace(column.GetName()+" "+column.GetType())))
	}
	if more := len(columns) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	fmt.Fprintf(to, "  columns: %s\n", strings.Join(names, ", "))
}

// writeLinearStageInput describes the input of a stage in a linear plan (see isLinearPlan). The text follows the
// heading "stage N:". If the planner gave a reason for the stage, a second line shows that reason.
func writeLinearStageInput(to io.Writer, stage *workpb.StagePlan) {
	input := "reads the source, " + formatBatchSizing(stage)
	if stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT {
		input = "collects all outputs of the previous stage in one batch"
	}
	fmt.Fprintf(to, " %s\n", input)
	if stage.GetReason() != "" {
		fmt.Fprintf(to, "  why: %s\n", Sanitize(stage.GetReason()))
	}
}

// writeStageInputs lists the tables that a stage reads and their origins, such as "users is from stage 2". The
// text follows the heading "stage N:". Linear plans use writeLinearStageInput instead.
func writeStageInputs(to io.Writer, stage *workpb.StagePlan) {
	var names []string
	if table := stage.GetScan().GetTable(); table != nil {
		names = append(names, "batch is a part of table "+Sanitize(table.GetName()))
	}

	for _, read := range stage.GetReads() {
		var numbers []string
		for _, n := range read.GetStages() {
			numbers = append(numbers, fmt.Sprint(n))
		}
		names = append(names, cmp.Or(Sanitize(read.GetTable()), "batch")+" is from stage "+strings.Join(numbers, " and "))
	}
	fmt.Fprintln(to, strings.TrimRight(" "+strings.Join(names, ", "), " "))
}

func writeSteps(to io.Writer, stage *workpb.StagePlan) {
	for _, step := range stage.GetSteps() {
		writeStep(to, "step", step)
	}
	if stage.GetCombine() != nil {
		writeStep(to, "merges adjacent outputs with", stage.GetCombine())
	}

	// Leave out what every `millrace worker` has.
	isBuiltIn := func(name string) bool {
		return strings.HasPrefix(name, protocol.PlanVersionPrefix) || strings.HasPrefix(name, protocol.DriverPrefix)
	}
	if needs := slices.DeleteFunc(slices.Clone(stage.GetRequires()), isBuiltIn); len(needs) > 0 {
		fmt.Fprintf(to, "  needs: %s\n", Sanitize(strings.Join(needs, ", ")))
	}
}

// writeStepLimits writes one line for each program or function of a stage that has limits.
func writeStepLimits(to io.Writer, stage *workpb.StagePlan, all jobspec.LimitsByStep) {
	if len(all) == 0 {
		return
	}

	sameFunction := func(a, b *workpb.Step) bool { return a.GetJobStage() == b.GetJobStage() }
	for _, step := range slices.CompactFunc(jobspec.UserCodeSteps(stage.GetSteps()), sameFunction) {
		var parts []string
		own := all.ForStep(step)
		if own.Concurrency > 0 {
			parts = append(parts, fmt.Sprint("concurrency ", own.Concurrency))
		}
		if own.Rate != nil {
			parts = append(parts, "rate "+jobspec.FormatScalarMessage(own.Rate))
		}
		if own.Retries != nil {
			parts = append(parts, fmt.Sprint("retries ", *own.Retries))
		}
		if own.Timeout != nil {
			parts = append(parts, "timeout "+jobspec.FormatDuration(own.Timeout.AsDuration()))
		}

		if len(parts) > 0 {
			fmt.Fprintf(to, "  limits of step %d: %s\n", step.GetJobStage(), strings.Join(parts, ", "))
		}
	}
}

// stageNameSuffix returns a stage's name in parentheses. It returns "" if the name is empty or a number,
// because a number is the default name.
func stageNameSuffix(name string) string {
	if _, err := strconv.Atoi(name); name == "" || err == nil {
		return ""
	}
	return " (" + Sanitize(name) + ")"
}

// formatBatchSizing describes how a stage's input is split into batches.
func formatBatchSizing(stage *workpb.StagePlan) string {
	cut := stage.GetCut()
	if cut.GetSerial() {
		return "continuously, on one worker"
	}

	var line string
	switch cut.GetRule() {
	case workpb.CutRule_CUT_RULE_ONE:
		return "in one batch"
	case workpb.CutRule_CUT_RULE_BATCHES:
		line = "in " + FormatCount(cut.GetSize(), "batch", "batches")
	case workpb.CutRule_CUT_RULE_RECORDS:
		line = "in batches of " + FormatCount(cut.GetSize(), "record", "records")
	case workpb.CutRule_CUT_RULE_BYTES:
		line = "in batches of about " + FormatBytes(cut.GetSize())
	default:
		line = "in batches sized by measured speed"
		if stage.GetCalls().GetOneCall() {
			line = "in batches of one call"
		}
	}

	if cut.GetWholeFiles() {
		line += ", whole files"
	}
	if cut.GetMaxFiles() > 0 {
		line += fmt.Sprintf(", at most %s per batch", FormatCount(int64(cut.GetMaxFiles()), "file", "files"))
	}
	return line
}

// writeStep writes the label and a description of a step. For a stream, it lists the steps within the stream.
func writeStep(to io.Writer, label string, step *workpb.Step) {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Sql:
		fmt.Fprintf(to, "  %s: sql\n%s\n", label, Indent(p.Sql.GetQuery(), "    "))
	case *workpb.Step_Command:
		fmt.Fprintf(to, "  %s: command %s\n", label, strings.ReplaceAll(formatCommandLine(p.Command), "\n", "\n    "))
	case *workpb.Step_Python:
		each := "record"
		if p.Python.GetOptions().GetBatches() {
			each = "batch"
		} else if key := p.Python.GetOptions().GetStateBy(); len(key) > 0 {
			each += ", with a state by " + Sanitize(strings.Join(key, ", "))
		}
		if size := p.Python.GetOptions().GetSize(); size > 0 && jobspec.IsDeployedFunction(p.Python.GetFunction()) {
			each = fmt.Sprintf("list of up to %d records", size)
		}
		fmt.Fprintf(to, "  %s: python %s, for each %s\n", label, Sanitize(p.Python.GetFunction()), each)
	case *workpb.Step_Stream:
		for _, s := range slices.Concat(p.Stream.GetRows(), p.Stream.GetStateful(), p.Stream.GetPartial()) {
			writeStep(to, label, s)
		}
		for _, s := range p.Stream.GetDistinct().GetRows() {
			writeStep(to, "drops repeated rows, and then runs", s)
		}
		if combine := p.Stream.GetCombine(); combine != nil {
			writeStep(to, "merges its state with", combine)
		}
		for _, s := range p.Stream.GetMerge() {
			writeStep(to, "makes results with", s)
		}
	case *workpb.Step_Repeat:
		fmt.Fprintf(to, "  %s: repeat stages %d to %d, with stage %d in place of stage %d\n", label,
			p.Repeat.GetFirst(), p.Repeat.GetLast(), p.Repeat.GetAfter(), p.Repeat.GetBefore())
	case *workpb.Step_Save:
		fmt.Fprintf(to, "  %s: store the records in the bookmark\n", label)
	case *workpb.Step_Unite:
		fmt.Fprintf(to, "  %s: unite the columns of the results\n", label)
	case *workpb.Step_Read:
		fmt.Fprintf(to, "  %s: read the input as records\n", label)
	case *workpb.Step_Function:
		fmt.Fprintf(to, "  %s: function %s (%s)\n", label, Sanitize(p.Function.GetName()), jobspec.EnumShortName(p.Function.GetPhase()))
	case *workpb.Step_Group:
		fmt.Fprintf(to, "  %s: make one record of each group\n", label)
	case *workpb.Step_Blank:
		fmt.Fprintf(to, "  %s: drop the values of unused columns\n", label)
	case *workpb.Step_Pair:
		if p.Pair.GetJoin() {
			fmt.Fprintf(to, "  %s: join keys and values to lines\n", label)
		} else {
			fmt.Fprintf(to, "  %s: split each line at its first tab\n", label)
		}
	case *workpb.Step_Encode:
		each := ""
		if columns := p.Encode.GetPartitionBy(); len(columns) > 0 {
			each = ", one file for each " + Sanitize(strings.Join(columns, ", "))
		}
		fmt.Fprintf(to, "  %s: write %s%s\n", label, jobspec.EnumShortName(p.Encode.GetFormat()), each)
	}
}

// formatCommandLine returns a program and its arguments, quoted as for a shell.
func formatCommandLine(c *workpb.CommandStep) string {
	words := make([]string, len(c.GetArgv()))
	for i, word := range c.GetArgv() {
		words[i] = word
		if split, err := jobspec.SplitCommand(word); err != nil || len(split) != 1 || split[0] != word {
			words[i] = shellword.Quote(word)
		}
	}
	return strings.Join(words, " ")
}

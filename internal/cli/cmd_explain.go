package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

func (a *app) explainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "explain ID", Short: "Show a job's plan and why it is waiting",
		Long: `Show a job's stages and queries, how its input is split into batches, and why it
is waiting. A plan with tables or exchanges is drawn as a tree. To see a plan
without running a job, use millrace run --explain or millrace submit --explain.`,
		Example: "  millrace explain k3x9a-7\n  millrace explain --json k3x9a-7 | jq .waiting",
		Args:    exactlyOne(whichJob),
	}
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		told, err := conn.Explain(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		return a.tellPlan(told, job)
	})
}

// explain tells the plan of a job that was only planned.
func (r *job) explain(last *pb.Job) error {
	told, err := r.client.Explain(r.alive, last.GetId())
	if err != nil {
		return failed(err)
	}
	return r.app.tellPlan(told, last)
}

func (a *app) tellPlan(told *pb.ExplainJobResponse, job *pb.Job) error {
	if a.json {
		data, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(told)
		if err != nil {
			return failed(err)
		}
		return a.printJSON(json.RawMessage(data))
	}
	return a.print("%s", planText(told, job))
}

// planText is the plan of a job for people, and why what waits of it is waiting.
func planText(told *pb.ExplainJobResponse, job *pb.Job) string {
	var b strings.Builder
	if told.GetPlan() != nil {
		writePlan(&b, told)
	}
	writeSentences(&b, "notes", unsaid(job.GetNotes(), told.GetPlan()))
	if !api.Ended(job.GetState()) {
		writeSentences(&b, "cut", told.GetCutting())
		writeSentences(&b, "waits", told.GetWaiting())
		if told.GetPlan() == nil && len(told.GetWaiting()) == 0 {
			b.WriteString("the job is still being planned\n")
		}
	}
	return view.PlainLines(b.String())
}

// writeSentences writes a heading with sentences under it; nothing for none.
func writeSentences(to io.Writer, heading string, sentences []string) {
	if len(sentences) == 0 {
		return
	}
	fmt.Fprintln(to, heading)
	for _, sentence := range sentences {
		fmt.Fprintf(to, "  %s\n", view.Plain(sentence))
	}
}

// unsaid are the notes that the plan does not hold already.
func unsaid(notes []string, plan *pb.Plan) []string {
	var left []string
	for _, note := range notes {
		said := slices.ContainsFunc(plan.GetStages(), func(s *pb.StagePlan) bool { return s.GetReason() == note })
		if !said && !slices.Contains(left, note) {
			left = append(left, note)
		}
	}
	return left
}

func writePlan(to io.Writer, told *pb.ExplainJobResponse) {
	plan := told.GetPlan()
	writeSource(to, plan, told.GetFragments())
	chain := isChain(plan)
	if !chain {
		writeTree(to, plan)
	}
	for i, stage := range plan.GetStages() {
		fmt.Fprintf(to, "stage %d%s:", i+1, called(stage.GetName()))
		if chain {
			writeLink(to, stage)
		} else {
			writeReads(to, stage)
		}
		writeSteps(to, stage)
	}
	fmt.Fprintf(to, "result: %s\n", cmp.Or(api.ShortName(plan.GetResultFormat()), "in the last stage's format"))
	writeColumns(to, plan.GetResultColumns())
}

// writeSource describes the job's source, if a stage reads it. The fragments of tables follow the source's.
func writeSource(to io.Writer, plan *pb.Plan, fragments int64) {
	read := len(plan.GetStages()) == 0
	if len(plan.GetScans()) > 0 {
		fragments = int64(plan.GetScans()[0].GetCount())
	}
	for _, stage := range plan.GetStages() {
		read = read || scans(stage) && stage.GetScan().GetTable() == nil
	}
	shown := plan.GetFragments()[:min(int64(len(plan.GetFragments())), fragments)]
	switch {
	case !read:
		return
	case len(plan.GetStages()) > 0 && plan.GetStages()[0].GetCut().GetSerial():
		fmt.Fprintln(to, "source: a stream of", streamLine(plan, shown, fragments))
	case len(shown) > 0 && shown[0].GetPath() == "":
		fmt.Fprintln(to, "source: inline records")
	case plan.GetTable() != nil:
		fmt.Fprintf(to, "source: table %s: %s\n", view.Plain(plan.GetTable().GetName()), filesLine(plan, shown, fragments))
	default:
		fmt.Fprintln(to, "source:", filesLine(plan, shown, fragments))
	}
	writeColumns(to, plan.GetColumns())
}

// streamLine returns a stream's format and the names of its inputs.
func streamLine(plan *pb.Plan, shown []*pb.Fragment, inputs int64) string {
	line, before := api.ShortName(plan.GetFormat()), " from "
	for _, input := range shown {
		if input.GetName() != "" {
			line, before = line+before+view.Plain(input.GetName()), ", "
		}
	}
	if more := inputs - int64(len(shown)); more > 0 {
		line += fmt.Sprintf(", and %d more", more)
	}
	return line
}

// maxColumns is how many columns are told.
const maxColumns = 50

func writeColumns(to io.Writer, columns []*pb.Column) {
	if len(columns) == 0 {
		return
	}
	var names []string
	for _, column := range columns[:min(len(columns), maxColumns)] {
		names = append(names, view.Plain(strings.TrimSpace(column.GetName()+" "+column.GetType())))
	}
	if more := len(columns) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	fmt.Fprintf(to, "  columns: %s\n", strings.Join(names, ", "))
}

// writeLink completes the heading of a stage in a chain with its input and its reason.
func writeLink(to io.Writer, stage *pb.StagePlan) {
	input := "reads the source, " + cutLine(stage.GetCut())
	if stage.GetInput() == pb.StageInput_STAGE_INPUT_COLLECT {
		input = "collects all outputs of the previous stage in one batch"
	}
	fmt.Fprintf(to, " %s\n", input)
	if stage.GetReason() != "" {
		fmt.Fprintf(to, "  why: %s\n", view.Plain(stage.GetReason()))
	}
}

// writeReads completes the heading of a stage in a tree with the names that its queries have for their inputs.
func writeReads(to io.Writer, stage *pb.StagePlan) {
	var names []string
	if table := stage.GetScan().GetTable(); table != nil {
		names = append(names, "batch is a part of table "+view.Plain(table.GetName()))
	}
	for _, read := range stage.GetReads() {
		var numbers []string
		for _, n := range read.GetStages() {
			numbers = append(numbers, fmt.Sprint(n))
		}
		names = append(names, cmp.Or(view.Plain(read.GetTable()), "batch")+" is from stage "+strings.Join(numbers, " and "))
	}
	fmt.Fprintln(to, strings.TrimRight(" "+strings.Join(names, ", "), " "))
}

func writeSteps(to io.Writer, stage *pb.StagePlan) {
	for _, step := range stage.GetSteps() {
		writeStep(to, "step", step)
	}
	if stage.GetCombine() != nil {
		writeStep(to, "merges adjacent outputs with", stage.GetCombine())
	}
	isVersion := func(name string) bool { return name == api.PlanVersion || name == api.GraphProcessor }
	if needs := slices.DeleteFunc(slices.Clone(stage.GetRequires()), isVersion); len(needs) > 0 {
		fmt.Fprintf(to, "  needs: %s\n", view.Plain(strings.Join(needs, ", ")))
	}
}

// called is the name of a stage that its user has named; others have a number.
func called(name string) string {
	if _, err := strconv.Atoi(name); name == "" || err == nil {
		return ""
	}
	return " (" + view.Plain(name) + ")"
}

// cutLine says how the source is cut.
func cutLine(cut *pb.Cut) string {
	if cut.GetSerial() {
		return "continuously, on one worker"
	}
	var line string
	switch cut.GetRule() {
	case pb.CutRule_CUT_RULE_ONE:
		return "in one batch"
	case pb.CutRule_CUT_RULE_BATCHES:
		line = "in " + view.Count(cut.GetSize(), "batch", "batches")
	case pb.CutRule_CUT_RULE_RECORDS:
		line = "in batches of " + view.Count(cut.GetSize(), "record", "records")
	case pb.CutRule_CUT_RULE_BYTES:
		line = "in batches of about " + view.Size(cut.GetSize())
	default:
		line = "in batches sized by measured speed"
	}
	if cut.GetWholeFiles() {
		line += ", whole files"
	}
	if cut.GetMaxFiles() > 0 {
		line += fmt.Sprintf(", at most %s per batch", view.Count(int64(cut.GetMaxFiles()), "file", "files"))
	}
	return line
}

func writeStep(to io.Writer, what string, step *pb.Step) {
	switch p := step.GetProcessor().(type) {
	case *pb.Step_Sql:
		fmt.Fprintf(to, "  %s: sql\n%s\n", what, view.Indent(p.Sql.GetQuery(), "    "))
	case *pb.Step_Command:
		fmt.Fprintf(to, "  %s: command %s\n", what, strings.ReplaceAll(commandLine(p.Command), "\n", "\n    "))
	case *pb.Step_Python:
		each := "record"
		if p.Python.GetOptions().GetBatches() {
			each = "batch"
		}
		fmt.Fprintf(to, "  %s: python %s, for each %s\n", what, view.Plain(p.Python.GetFunction()), each)
	case *pb.Step_Stream:
		for _, s := range slices.Concat(p.Stream.GetRows(), p.Stream.GetPartial()) {
			writeStep(to, what, s)
		}
		if combine := p.Stream.GetCombine(); combine != nil {
			writeStep(to, "merges its state with", combine)
		}
		for _, s := range p.Stream.GetMerge() {
			writeStep(to, "makes results with", s)
		}
	case *pb.Step_Repeat:
		fmt.Fprintf(to, "  %s: repeat stages %d to %d, with stage %d in place of stage %d\n", what,
			p.Repeat.GetFirst(), p.Repeat.GetLast(), p.Repeat.GetAfter(), p.Repeat.GetBefore())
	case *pb.Step_Unite:
		fmt.Fprintf(to, "  %s: unite the columns of the results\n", what)
	case *pb.Step_Read:
		fmt.Fprintf(to, "  %s: read the text as records\n", what)
	case *pb.Step_Function:
		fmt.Fprintf(to, "  %s: function %s (%s)\n", what, view.Plain(p.Function.GetName()), api.ShortName(p.Function.GetPhase()))
	case *pb.Step_Pair:
		if p.Pair.GetJoin() {
			fmt.Fprintf(to, "  %s: join keys and values to lines\n", what)
		} else {
			fmt.Fprintf(to, "  %s: split each line at its first tab\n", what)
		}
	case *pb.Step_Encode:
		each := ""
		if columns := p.Encode.GetPartitionBy(); len(columns) > 0 {
			each = ", one file for each " + view.Plain(strings.Join(columns, ", "))
		}
		fmt.Fprintf(to, "  %s: write %s%s\n", what, api.ShortName(p.Encode.GetFormat()), each)
	}
}

// commandLine is a program with its arguments, each as it would be typed.
func commandLine(c *pb.CommandStep) string {
	words := make([]string, len(c.GetArgv()))
	for i, word := range c.GetArgv() {
		words[i] = word
		if split, err := api.SplitCommand(word); err != nil || len(split) != 1 || split[0] != word {
			words[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}

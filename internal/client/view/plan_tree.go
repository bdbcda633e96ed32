package view

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file draws a plan in which stages have several inputs, such as a join, as a tree:
//
//	stage 3: in one batch
//	└─ collect ← stage 2: in batches sized by measured speed
//	   ├─ split ← the source
//	   └─ broadcast ← stage 1: in one batch
//	      └─ read whole ← table users: 1 file, 2.0 kB, csv
//
// Each branch says how the stage's batches receive that input. Stages are numbered from 1.

// isLinearPlan reports whether a plan is linear: each stage reads only the job's input or the previous stage.
// Other plans are drawn as a tree.
func isLinearPlan(plan *workpb.Plan) bool {
	return !slices.ContainsFunc(plan.GetStages(), func(s *workpb.StagePlan) bool {
		return len(s.GetReads()) > 0 || s.GetScan().GetTable() != nil || len(fullyReadTables(s)) > 0
	})
}

// fullyReadTables returns the tables that every batch of the stage reads in full. It includes only tables that come
// from files, not tables that earlier stages produce.
func fullyReadTables(stage *workpb.StagePlan) (tables []*workpb.Table) {
	for _, step := range stage.GetSteps() {
		for _, t := range step.GetSql().GetTables() {
			listed := slices.ContainsFunc(tables, func(other *workpb.Table) bool { return other.GetName() == t.GetName() })
			if !t.GetOfStages() && !listed {
				tables = append(tables, t)
			}
		}
	}
	return tables
}

func readsSource(stage *workpb.StagePlan) bool {
	return stage.GetInput().IsSource()
}

func isSingleBatch(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT || stage.GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE
}

// planTreeWriter draws a plan as a tree. The last stage is the root, and the input files are the leaves.
type planTreeWriter struct {
	out         io.Writer
	plan        *workpb.Plan
	drawnStages map[int]bool // the numbers of the stages that are already drawn
}

// stageInput is one input of a stage: files, or an earlier stage.
type stageInput struct {
	distribution string // how the stage receives the input, such as "split" or "broadcast"
	filesText    string // a description of the input files; empty if the input is a stage
	stageNumber  int    // the number of the earlier stage, from 1; 0 if the input is files
}

// writePlanTree draws a plan as a tree, and describes each stage once. If nothing reads a stage's output,
// that stage becomes the root of its own tree.
func writePlanTree(to io.Writer, plan *workpb.Plan) {
	t := planTreeWriter{to, plan, map[int]bool{}}
	fmt.Fprintln(to, "plan:")
	for n := len(plan.GetStages()); n > 0; n-- {
		if !t.drawnStages[n] {
			t.drawStage(n, "  ", "  ")
		}
	}
}

// drawStage writes stage number n, and then draws the stage's inputs recursively. The first line starts with
// firstPrefix. All later lines start with indent.
func (t planTreeWriter) drawStage(n int, firstPrefix, indent string) {
	if t.drawnStages[n] || n > len(t.plan.GetStages()) {
		fmt.Fprintf(t.out, "%sstage %d (see above)\n", firstPrefix, n)
		return
	}

	t.drawnStages[n] = true
	stage := t.plan.GetStages()[n-1]
	fmt.Fprintf(t.out, "%sstage %d%s: %s\n", firstPrefix, n, stageNameSuffix(stage.GetName()), formatStageBatching(stage))
	if stage.GetReason() != "" {
		fmt.Fprintf(t.out, "%s│  why: %s\n", indent, Sanitize(strings.TrimPrefix(stage.GetReason(), protocol.SingleBatchReasonPrefix)))
	}

	branches := t.stageInputs(n, stage)
	for i, b := range branches {
		fork := "├─ "
		below := "│  "
		if i == len(branches)-1 {
			fork = "└─ "
			below = "   "
		}
		if lead := indent + fork + b.distribution + " ← "; b.stageNumber > 0 {
			t.drawStage(b.stageNumber, lead, indent+below)
		} else {
			fmt.Fprintln(t.out, lead+b.filesText)
		}
	}
}

// formatStageBatching says how a stage's work is divided into batches.
func formatStageBatching(stage *workpb.StagePlan) string {
	switch {
	case finalRepeatStep(stage) != nil:
		return fmt.Sprintf("repeats the stages from %d on", finalRepeatStep(stage).GetFirst())
	case stage.GetReplans():
		return "plans the later stages when its inputs are done"
	case isSingleBatch(stage):
		return "in one batch"
	case stage.GetFeeds():
		return formatBatchSizing(stage) + ", at the same time as the next stage"
	case readsSource(stage) || stage.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS ||
		stage.GetCut().GetRule() == workpb.CutRule_CUT_RULE_BATCHES:
		return formatBatchSizing(stage)
	}
	return "in batches by size, of " + FormatCount(int64(stage.GetPartitions()), "partition", "partitions")
}

// stageInputs returns the inputs of stage number n: the files that it scans, the earlier stages that it reads, and the
// tables that each batch reads in full.
func (t planTreeWriter) stageInputs(n int, stage *workpb.StagePlan) (branches []stageInput) {
	scanned := "split"
	whole := "read whole by each batch"
	if isSingleBatch(stage) {
		scanned = "read whole"
		whole = "read whole"
	}

	reads := stage.GetReads()
	if readsSource(stage) {
		branches = append(branches, stageInput{distribution: scanned, filesText: t.formatScan(stage.GetScan())})
	} else if len(reads) == 0 && n > 1 {
		// A stage that names no input reads the previous stage.
		reads = []*workpb.StageRead{{Stages: []uint32{uint32(n - 1)}}}
	}
	for _, read := range reads {
		for _, from := range read.GetStages() {
			b := stageInput{distribution: exchangeName(read, stage), stageNumber: t.producerStage(int(from), n)}
			if !slices.Contains(branches, b) {
				branches = append(branches, b)
			}
		}
	}

	for _, table := range fullyReadTables(stage) {
		f := table.GetFiles()
		files := formatFileSet(f, f.GetFragments(), int64(len(f.GetFragments())))
		branches = append(branches, stageInput{distribution: whole, filesText: "table " + Sanitize(table.GetName()) + ": " + files})
	}
	return branches
}

// producerStage returns the number of the stage to draw as an input of readerStage. This is normally inputStage. The
// exception is an inputStage that computes the state of a loop: if the loop ends before readerStage, producerStage
// returns the loop's last stage.
func (t planTreeWriter) producerStage(inputStage, readerStage int) int {
	for i, stage := range t.plan.GetStages()[:readerStage-1] {
		if step := finalRepeatStep(stage); step != nil && int(step.GetAfter()) == inputStage {
			return i + 1
		}
	}
	return inputStage
}

// finalRepeatStep returns the stage's last step if it is a RepeatStep, which runs earlier stages in a loop.
// Otherwise it returns nil.
func finalRepeatStep(stage *workpb.StagePlan) *workpb.RepeatStep {
	if steps := stage.GetSteps(); len(steps) > 0 {
		return steps[len(steps)-1].GetRepeat()
	}
	return nil
}

// formatScan describes the files that a stage reads: the job's input, or one of its tables. The
// coordinator truncates a plan's list of files, so a table's size may be a lower bound, or missing.
func (t planTreeWriter) formatScan(scan *workpb.Scan) string {
	table := scan.GetTable()
	if table == nil {
		return sourceName(t.plan)
	}
	shown := t.plan.GetFragments()
	shown = shown[min(len(shown), int(scan.GetFirst())):]
	shown = shown[:min(len(shown), int(scan.GetCount()))]
	return "table " + Sanitize(table.GetName()) + ": " + formatFileSet(table.GetFiles(), shown, int64(scan.GetCount()))
}

// sourceName returns the label for the job's main input. If the job names no input files, one of its
// tables serves as the main input, and the label names that table.
func sourceName(plan *workpb.Plan) string {
	if plan.GetTable().GetName() == "" {
		return "the source"
	}
	return "table " + Sanitize(plan.GetTable().GetName()) + " (the source)"
}

// formatFileSet describes a set of files by their number, size and format. The parameter sample may list
// only some of the files. The size then starts with "at least", or is left out if the list is empty.
func formatFileSet(plan *workpb.Plan, sample []*workpb.Fragment, total int64) string {
	if len(sample) > 0 && sample[0].IsPrivate() {
		if total > 1 {
			return FormatCount(total, "part", "parts") + ", such as " + Sanitize(sample[0].GetName())
		}
		return "about " + FormatBytes(sample[0].GetSizeBytes()) + " in " + Sanitize(sample[0].GetName())
	}

	line := FormatCount(total, "file", "files") + ", "
	var bytes int64
	for _, fragment := range sample {
		bytes += fragment.GetSizeBytes()
	}
	if total == int64(len(sample)) {
		line += FormatBytes(bytes) + ", "
	} else if len(sample) > 0 {
		line += "at least " + FormatBytes(bytes) + ", "
	}

	line += jobspec.EnumShortName(plan.GetFormat())
	if csv := plan.GetCsv(); csv != nil {
		line += fmt.Sprintf(" (delimiter %q, quote %q, header %t)", csv.GetDelimiter(), csv.GetQuote(), csv.GetHeader())
	}
	return line
}

// exchangeName says how a stage's batches receive the records of an earlier stage. Examples are "hash
// exchange" and "broadcast".
func exchangeName(read *workpb.StageRead, stage *workpb.StagePlan) string {
	key := ""
	if read.GetKey() != "" {
		key = " on " + Sanitize(read.GetKey())
	}

	switch mode := read.GetMode(); {
	case mode == workpb.ReadMode_READ_MODE_HASH && read.GetMaySplit():
		return "hash exchange" + key + " (splits frequent keys)"
	case mode == workpb.ReadMode_READ_MODE_HASH:
		return "hash exchange" + key
	case mode == workpb.ReadMode_READ_MODE_RANGE:
		return "range exchange" + key
	case isSingleBatch(stage):
		return "collect"
	case mode == workpb.ReadMode_READ_MODE_FORWARD:
		return "forward"
	}
	return "broadcast"
}

package view

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// isChain reports whether each stage reads only the source or the previous stage. Such a plan needs no tree.
func isChain(plan *pb.Plan) bool {
	return !slices.ContainsFunc(plan.GetStages(), func(s *pb.StagePlan) bool {
		return len(s.GetReads()) > 0 || s.GetScan().GetTable() != nil || len(wholeTables(s)) > 0
	})
}

// wholeTables returns the tables whose files each batch of a stage reads completely.
func wholeTables(stage *pb.StagePlan) (tables []*pb.Table) {
	for _, step := range stage.GetSteps() {
		for _, t := range step.GetSql().GetTables() {
			listed := slices.ContainsFunc(tables, func(other *pb.Table) bool { return other.GetName() == t.GetName() })
			if !t.GetOfStages() && !listed {
				tables = append(tables, t)
			}
		}
	}
	return tables
}

func scans(stage *pb.StagePlan) bool { return stage.GetInput() <= pb.StageInput_STAGE_INPUT_SOURCE }

func isOneBatch(stage *pb.StagePlan) bool {
	return stage.GetInput() == pb.StageInput_STAGE_INPUT_COLLECT || stage.GetCut().GetRule() == pb.CutRule_CUT_RULE_ONE
}

// tree draws a plan from its last stage down to its files.
type tree struct {
	to    io.Writer
	plan  *pb.Plan
	drawn map[int]bool // by stage number
}

// branch is one input of a stage: files, or an earlier stage.
type branch struct {
	how   string
	files string
	stage int // from 1; 0 for files
}

// writeTree draws every stage once. A stage that no other stage reads starts a tree of its own.
func writeTree(to io.Writer, plan *pb.Plan) {
	t := tree{to, plan, map[int]bool{}}
	fmt.Fprintln(to, "plan:")
	for n := len(plan.GetStages()); n > 0; n-- {
		if !t.drawn[n] {
			t.draw(n, "  ", "  ")
		}
	}
}

// draw writes a stage after the text lead, and its reason and inputs after indent.
func (t tree) draw(n int, lead, indent string) {
	if t.drawn[n] || n > len(t.plan.GetStages()) {
		fmt.Fprintf(t.to, "%sstage %d (see above)\n", lead, n)
		return
	}
	t.drawn[n] = true
	stage := t.plan.GetStages()[n-1]
	fmt.Fprintf(t.to, "%sstage %d%s: %s\n", lead, n, nameSuffix(stage.GetName()), batchesLine(stage))
	if stage.GetReason() != "" {
		fmt.Fprintf(t.to, "%s│  why: %s\n", indent, Plain(strings.TrimPrefix(stage.GetReason(), "one batch: ")))
	}
	branches := t.branches(n, stage)
	for i, b := range branches {
		fork, below := "├─ ", "│  "
		if i == len(branches)-1 {
			fork, below = "└─ ", "   "
		}
		if lead := indent + fork + b.how + " ← "; b.stage > 0 {
			t.draw(b.stage, lead, indent+below)
		} else {
			fmt.Fprintln(t.to, lead+b.files)
		}
	}
}

// batchesLine says how a stage's work is divided.
func batchesLine(stage *pb.StagePlan) string {
	switch {
	case repeatOf(stage) != nil:
		return fmt.Sprintf("repeats the stages from %d on", repeatOf(stage).GetFirst())
	case stage.GetReplans():
		return "plans the later stages when its inputs are done"
	case isOneBatch(stage):
		return "in one batch"
	case scans(stage) || stage.GetCut().GetRule() == pb.CutRule_CUT_RULE_BATCHES:
		return cutLine(stage.GetCut())
	}
	return "in batches by size, of " + Count(int64(stage.GetPartitions()), "partition", "partitions")
}

func (t tree) branches(n int, stage *pb.StagePlan) (branches []branch) {
	scanned, whole := "split", "read whole by each batch"
	if isOneBatch(stage) {
		scanned, whole = "read whole", "read whole"
	}
	reads := stage.GetReads()
	if scans(stage) {
		branches = append(branches, branch{how: scanned, files: t.scanLine(stage.GetScan())})
	} else if len(reads) == 0 && n > 1 {
		reads = []*pb.Read{{Stages: []uint32{uint32(n - 1)}}}
	}
	for _, read := range reads {
		for _, from := range read.GetStages() {
			if b := (branch{how: exchangeName(read, stage), stage: t.producer(int(from), n)}); !slices.Contains(branches, b) {
				branches = append(branches, b)
			}
		}
	}
	for _, table := range wholeTables(stage) {
		f := table.GetFiles()
		files := filesLine(f, f.GetFragments(), int64(len(f.GetFragments())))
		branches = append(branches, branch{how: whole, files: "table " + Plain(table.GetName()) + ": " + files})
	}
	return branches
}

// producer returns the stage to draw for a reader's input. The final state of an iteration comes from
// the end of its round.
func (t tree) producer(from, reader int) int {
	for i, stage := range t.plan.GetStages()[:reader-1] {
		if step := repeatOf(stage); step != nil && int(step.GetAfter()) == from {
			return i + 1
		}
	}
	return from
}

// repeatOf returns the step with which a stage ends a round, or nil.
func repeatOf(stage *pb.StagePlan) *pb.RepeatStep {
	if steps := stage.GetSteps(); len(steps) > 0 {
		return steps[len(steps)-1].GetRepeat()
	}
	return nil
}

// scanLine names the files that a stage scans. An explained plan has only its first fragments, so
// the size of later tables is unknown.
func (t tree) scanLine(scan *pb.Scan) string {
	table := scan.GetTable()
	if table == nil {
		return sourceName(t.plan)
	}
	shown := t.plan.GetFragments()
	shown = shown[min(len(shown), int(scan.GetFirst())):]
	shown = shown[:min(len(shown), int(scan.GetCount()))]
	return "table " + Plain(table.GetName()) + ": " + filesLine(table.GetFiles(), shown, int64(scan.GetCount()))
}

// sourceName names the source, which is a table in a job without an input.
func sourceName(plan *pb.Plan) string {
	if plan.GetTable() == nil {
		return "the source"
	}
	return "table " + Plain(plan.GetTable().GetName()) + " (the source)"
}

// filesLine gives the number, size and format of files, of which only the first may be shown.
func filesLine(plan *pb.Plan, shown []*pb.Fragment, files int64) string {
	line := Count(files, "file", "files") + ", "
	var bytes int64
	for _, fragment := range shown {
		bytes += fragment.GetSizeBytes()
	}
	if files == int64(len(shown)) {
		line += Size(bytes) + ", "
	} else if len(shown) > 0 {
		line += "at least " + Size(bytes) + ", "
	}
	line += api.ShortName(plan.GetFormat())
	if csv := plan.GetCsv(); csv != nil {
		line += fmt.Sprintf(" (delimiter %q, quote %q, header %t)", csv.GetDelimiter(), csv.GetQuote(), csv.GetHeader())
	}
	return line
}

// exchangeName says how records get to the batches of a stage.
func exchangeName(read *pb.Read, stage *pb.StagePlan) string {
	key := ""
	if read.GetKey() != "" {
		key = " on " + Plain(read.GetKey())
	}
	switch mode := read.GetMode(); {
	case mode == pb.ReadMode_READ_MODE_HASH:
		return "hash exchange" + key
	case mode == pb.ReadMode_READ_MODE_RANGE:
		return "range exchange" + key
	case isOneBatch(stage):
		return "collect"
	case mode == pb.ReadMode_READ_MODE_FORWARD:
		return "forward"
	}
	return "broadcast"
}

package ledger_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// makePlan builds a plan from these arguments:
//
//	fragments=EXTENT[r|p][w][:CUT…]   r: records; p: rows of Parquet; w: whole
//	stages=RULE[^N][!][>][+]          ^N: LIMIT N; !: commits; >: serial; +: may be merged
//	keyed=STAGE                       these stages have keyed outputs
//	records=STAGE                     these stages call a function on the records of the stage that they read
//	feeds=STAGE                       these stages feed the next one, as in a pipeline
//	calls=[stop][,final][,shared]     the last stage makes calls
//
// RULE is late, one, batches:N, records:N, bytes:N, collect, replan or repeat:N, which runs the previous
// stage N times. See parseStageInputs for inputs.
func makePlan(a scriptCommand) *workpb.Plan {
	made := &workpb.Plan{}
	for _, word := range a.listArg("fragments") {
		parts := strings.Split(word, ":")
		size, whole := strings.CutSuffix(parts[0], "w")
		size, records := strings.CutSuffix(size, "r")
		size, rows := strings.CutSuffix(size, "p")
		extent, _ := strconv.ParseInt(size, 10, 64)
		f := &workpb.Fragment{Unit: workpb.Unit_UNIT_BYTES, Extent: extent, SizeBytes: extent, Whole: whole, Path: word}
		if records {
			f.Unit = workpb.Unit_UNIT_RECORDS
		}
		if rows {
			f.Unit = workpb.Unit_UNIT_ROWS
		}
		for _, c := range parts[1:] {
			at, _ := strconv.ParseInt(c, 10, 64)
			f.Cuts = append(f.Cuts, at)
		}
		made.Fragments = append(made.Fragments, f)
	}
	for i, word := range a.listArg("stages") {
		s := &workpb.StagePlan{}
		name, merge := strings.CutSuffix(parseStageInputs(word, s), "+")
		name, serial := strings.CutSuffix(name, ">")
		name, commits := strings.CutSuffix(name, "!")
		name, prefix, limited := strings.Cut(name, "^")
		rule, size, _ := strings.Cut(name, ":")
		n, _ := strconv.ParseInt(size, 10, 64)
		s.Name, s.Output, s.Commits, s.Requires = fmt.Sprintf("s%d", i+1), workpb.OutputKind_OUTPUT_KIND_BYTES, commits, a.listArg("requires")
		s.Cut = &workpb.CutPolicy{Rule: cutRulesByName[rule], Size: n, MaxFiles: uint32(a.intArg("files")), Serial: serial, LeastBytes: a.intArg("least")}
		if at := uint32(i); rule == "repeat" {
			step := &workpb.RepeatStep{Before: at - 1, First: at, After: at, Last: at + 1, MaxRounds: uint32(n)}
			s.Steps = []*workpb.Step{{Processor: &workpb.Step_Repeat{Repeat: step}}}
		}
		if s.Replans = rule == "replan" || rule == "repeat"; s.Replans || rule == "collect" {
			s.Input = workpb.StageInput_STAGE_INPUT_COLLECT
		}
		if slices.Contains(a.listArg("keyed"), strconv.Itoa(i+1)) {
			s.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		}
		if slices.Contains(a.listArg("records"), strconv.Itoa(i+1)) {
			s.Input = workpb.StageInput_STAGE_INPUT_RECORDS
			s.Calls = &workpb.CallTraits{Positions: 1}
		}
		s.Feeds = slices.Contains(a.listArg("feeds"), strconv.Itoa(i+1))
		if merge {
			s.Combine = &workpb.Step{}
		}
		if limited {
			n, _ := strconv.ParseInt(prefix, 10, 64)
			s.PrefixLimit = &n
		}
		if i == 0 && (a.hasWord("warm") || a.intArg("gpus")+a.intArg("cpus")+a.intArg("mib")+a.intArg("step") > 0) {
			s.Steps = []*workpb.Step{{
				Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Options: &pb.CommandOptions{Warm: a.hasWord("warm")}}},
				JobStage:  uint32(a.intArg("step")),
				Needs:     &workpb.Needs{Cpus: uint32(a.intArg("cpus")), MemoryBytes: a.intArg("mib") << 20, MilliGpus: uint32(a.intArg("gpus")), Labels: parseLabels(a.listArg("labels"))},
			}}
		}
		made.Stages = append(made.Stages, s)
	}
	if how := a.listArg("calls"); how != nil {
		last := made.Stages[len(made.Stages)-1]
		last.Calls = &workpb.CallTraits{Positions: 1, MayStop: slices.Contains(how, "stop"), Shared: slices.Contains(how, "shared")}
	}
	if how := a.listArg("invocations"); how != nil {
		made.Stages[0].Invocations = &workpb.InvocationTraits{OfItems: slices.Contains(how, "files"), Combined: slices.Contains(how, "combined")}
	}
	return made
}

// parseStageInputs parses a stage's inputs from the word that describes the stage in a script, and returns the rest of
// the word. The word may have these suffixes:
//
//	@FIRST-COUNT       the stage scans these fragments
//	*N                 the stage has N partitions
//	<MSTAGE[.STAGE…]   the stage reads these stages; may be repeated
//
// M is the letter of the read's mode: a, f, h or r. It is in upper case if the read is a table.
func parseStageInputs(word string, s *workpb.StagePlan) string {
	parts := strings.Split(word, "<")
	for _, part := range parts[1:] {
		mode := strings.ToLower(part[:1])
		r := &workpb.StageRead{Mode: workpb.ReadMode(strings.Index(" afhr", mode))}
		if mode != part[:1] {
			r.Table = "t"
		}
		for from := range strings.SplitSeq(part[1:], ".") {
			r.Stages = append(r.Stages, parseUint32(from))
		}
		s.Reads = append(s.Reads, r)
	}
	s.Input = workpb.StageInput_STAGE_INPUT_SOURCE
	word, partitions, found := strings.Cut(parts[0], "*")
	if found {
		s.Input = workpb.StageInput_STAGE_INPUT_PARTITIONS
		s.Partitions = parseUint32(partitions)
	}
	word, scan, found := strings.Cut(word, "@")
	if found {
		first, count, _ := strings.Cut(scan, "-")
		s.Scan = &workpb.Scan{First: parseUint32(first), Count: parseUint32(count)}
	}
	return word
}

func parseUint32(word string) uint32 {
	n, _ := strconv.ParseUint(word, 10, 32)
	return uint32(n)
}

var cutRulesByName = map[string]workpb.CutRule{
	"late": workpb.CutRule_CUT_RULE_LATE, "one": workpb.CutRule_CUT_RULE_ONE, "batches": workpb.CutRule_CUT_RULE_BATCHES, "records": workpb.CutRule_CUT_RULE_RECORDS, "bytes": workpb.CutRule_CUT_RULE_BYTES,
}

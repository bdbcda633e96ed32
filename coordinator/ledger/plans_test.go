package ledger_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// makePlan builds a plan from these arguments:
//
//	fragments=EXTENT[r][w][:CUT…]     r: records; w: whole
//	stages=RULE[^N][!][>][+]          ^N: LIMIT N; !: commits; >: serial; +: may be merged
//	keyed=STAGE                       these stages have keyed outputs
//	calls=[stop][,final][,shared]     the last stage makes calls
//
// RULE is late, one, batches:N, records:N, bytes:N, collect, replan or repeat:N, which runs the previous
// stage N times. See graphOf for inputs.
func makePlan(a args) *pb.Plan {
	made := &pb.Plan{}
	for _, word := range a.list("fragments") {
		parts := strings.Split(word, ":")
		size, whole := strings.CutSuffix(parts[0], "w")
		size, records := strings.CutSuffix(size, "r")
		extent, _ := strconv.ParseInt(size, 10, 64)
		f := &pb.Fragment{Unit: pb.Unit_UNIT_BYTES, Extent: extent, SizeBytes: extent, Whole: whole, Path: word}
		if records {
			f.Unit = pb.Unit_UNIT_RECORDS
		}
		for _, c := range parts[1:] {
			at, _ := strconv.ParseInt(c, 10, 64)
			f.Cuts = append(f.Cuts, at)
		}
		made.Fragments = append(made.Fragments, f)
	}
	for i, word := range a.list("stages") {
		s := &pb.StagePlan{}
		name, merge := strings.CutSuffix(graphOf(word, s), "+")
		name, serial := strings.CutSuffix(name, ">")
		name, commits := strings.CutSuffix(name, "!")
		name, prefix, limited := strings.Cut(name, "^")
		rule, size, _ := strings.Cut(name, ":")
		n, _ := strconv.ParseInt(size, 10, 64)
		s.Name, s.Output, s.Commits, s.Requires = fmt.Sprintf("s%d", i+1), pb.OutputKind_OUTPUT_KIND_BYTES, commits, a.list("requires")
		s.Cut = &pb.Cut{Rule: rules[rule], Size: n, MaxFiles: uint32(a.num("files")), Serial: serial, LeastBytes: a.num("least")}
		if at := uint32(i); rule == "repeat" {
			step := &pb.RepeatStep{Before: at - 1, First: at, After: at, Last: at + 1, MaxRounds: uint32(n)}
			s.Steps = []*pb.Step{{Processor: &pb.Step_Repeat{Repeat: step}}}
		}
		if s.Replans = rule == "replan" || rule == "repeat"; s.Replans || rule == "collect" {
			s.Input = pb.StageInput_STAGE_INPUT_COLLECT
		}
		if slices.Contains(a.list("keyed"), strconv.Itoa(i+1)) {
			s.Output = pb.OutputKind_OUTPUT_KIND_KEYED
		}
		if merge {
			s.Combine = &pb.Step{}
		}
		if limited {
			n, _ := strconv.ParseInt(prefix, 10, 64)
			s.PrefixLimit = &n
		}
		if i == 0 && (a.has("warm") || a.num("gpus")+a.num("cpus") > 0) {
			s.Steps = []*pb.Step{{
				Processor: &pb.Step_Command{Command: &pb.CommandStep{Options: &pb.CommandOptions{Warm: a.has("warm")}}},
				Needs:     &pb.Needs{Cpus: uint32(a.num("cpus")), MilliGpus: uint32(a.num("gpus")), Labels: labels(a.list("labels"))},
			}}
		}
		made.Stages = append(made.Stages, s)
	}
	if how := a.list("calls"); how != nil {
		last := made.Stages[len(made.Stages)-1]
		last.Calls = &pb.Calls{Positions: 1, MayStop: slices.Contains(how, "stop"), Final: slices.Contains(how, "final"), Shared: slices.Contains(how, "shared")}
	}
	return made
}

// graphOf sets the inputs of a stage, and returns the rest of its word. @FIRST-COUNT is a scan, and
// *N is N partitions. Each <MSTAGE[.STAGE…] is a read. M is a, f, h or r for its mode, in upper case
// for a table.
func graphOf(word string, s *pb.StagePlan) string {
	parts := strings.Split(word, "<")
	for _, part := range parts[1:] {
		mode := strings.ToLower(part[:1])
		r := &pb.Read{Mode: pb.ReadMode(strings.Index(" afhr", mode))}
		if mode != part[:1] {
			r.Table = "t"
		}
		for from := range strings.SplitSeq(part[1:], ".") {
			r.Stages = append(r.Stages, number(from))
		}
		s.Reads = append(s.Reads, r)
	}
	s.Input = pb.StageInput_STAGE_INPUT_SOURCE
	word, partitions, found := strings.Cut(parts[0], "*")
	if found {
		s.Input = pb.StageInput_STAGE_INPUT_PARTITIONS
		s.Partitions = number(partitions)
	}
	word, scan, found := strings.Cut(word, "@")
	if found {
		first, count, _ := strings.Cut(scan, "-")
		s.Scan = &pb.Scan{First: number(first), Count: number(count)}
	}
	return word
}

func number(word string) uint32 {
	n, _ := strconv.ParseUint(word, 10, 32)
	return uint32(n)
}

var rules = map[string]pb.CutRule{
	"late": pb.CutRule_CUT_RULE_LATE, "one": pb.CutRule_CUT_RULE_ONE, "batches": pb.CutRule_CUT_RULE_BATCHES, "records": pb.CutRule_CUT_RULE_RECORDS, "bytes": pb.CutRule_CUT_RULE_BYTES,
}

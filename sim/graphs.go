package sim

import (
	"encoding/binary"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// This file draws plans that are graphs. Their scans divide the job's files, so each record is
// still read once.

// mostStages limits a plan that grows by replanning.
const mostStages = 16

// makeGraph turns a chain of stages into a graph. It keeps the first stage and the commit.
func (w *world) makeGraph(d *def) {
	chain, files := d.plan.Stages, len(d.plan.Fragments)
	list, readable := chain[:1:1], []int{1}
	list[0].Scan, list[0].Output = &plan.Scan{Count: w.pick(1, files)}, pb.OutputKind_OUTPUT_KIND_KEYED
	add := func(s plan.Stage) {
		list = append(list, s)
		readable = append(readable, len(list))
	}
	for next := list[0].Scan.Count; next < files || len(list) < 8 && w.chance(0.6); {
		switch {
		case next < files && w.chance(0.5):
			s := w.drawScan(d)
			s.Scan = &plan.Scan{First: next, Count: min(w.pick(0, files), files-next)}
			if w.chance(0.4) {
				s.Reads = []plan.Read{{Stages: []int{one(w, readable)}, Table: true}}
			}
			next += s.Scan.Count
			add(s)
		case w.chance(0.3):
			add(plan.Stage{Name: "replan", Input: pb.StageInput_STAGE_INPUT_COLLECT, Replans: true})
			add(w.drawReader(readable))
		default:
			add(w.drawReader(readable))
		}
	}
	if n := len(chain); chain[n-1].Commits {
		list[len(list)-1].Output = pb.OutputKind_OUTPUT_KIND_FILES
		list = append(list, chain[n-2:]...)
	}
	d.plan.Stages = list
}

// drawReader draws a collecting or partitioned stage that reads some of the readable stages.
func (w *world) drawReader(readable []int) plan.Stage {
	s := plan.Stage{Name: "reader", Input: pb.StageInput_STAGE_INPUT_COLLECT, Output: pb.OutputKind_OUTPUT_KIND_KEYED, Mergeable: w.chance(0.3)}
	if w.chance(0.7) {
		s.Input, s.Partitions = pb.StageInput_STAGE_INPUT_PARTITIONS, one(w, []int{1, 3, 16, 64})
		rule := one(w, []pb.CutRule{pb.CutRule_CUT_RULE_LATE, pb.CutRule_CUT_RULE_LATE, pb.CutRule_CUT_RULE_BATCHES})
		s.Cut = &pb.Cut{Rule: rule, Size: int64(w.pick(1, 8)), LeastBytes: int64(w.atTimes(0.3, 1, 200))}
	}
	for i := range w.pick(0, 3) {
		r := plan.Read{Mode: pb.ReadMode(w.pick(0, 4)), Table: i > 0 || w.chance(0.2)}
		for range w.pick(1, 2) {
			r.Stages = append(r.Stages, one(w, readable))
		}
		s.Reads = append(s.Reads, r)
	}
	return s
}

// drawTail draws the outcome of a stage that replans: nil, or new stages followed by the old tail.
// Each attempt makes other stages, and names them in their payloads.
func (w *world) drawTail(a *attempt) *plan.Plan {
	n := a.Range.Stage
	if len(a.plan.Stages) >= mostStages || w.chance(0.2) {
		return nil
	}
	readable := []int{n}
	for later := n; later <= len(a.plan.Stages); later++ {
		for _, r := range readsOf(a.plan, later) {
			readable = append(readable, slices.DeleteFunc(slices.Clone(r.Stages), func(from int) bool { return from > n })...)
		}
	}
	tail := []plan.Stage{w.drawReader(readable)}
	if w.chance(0.5) {
		tail = append(tail, plan.Stage{Name: "replan", Input: pb.StageInput_STAGE_INPUT_COLLECT, Replans: true})
	}
	added := len(tail)
	for _, s := range a.plan.Stages[n:] {
		s.Reads = slices.Clone(s.Reads)
		for i := range s.Reads {
			moved := slices.Clone(s.Reads[i].Stages)
			for k, from := range moved {
				if from > n {
					moved[k] += added
				}
			}
			s.Reads[i].Stages = moved
		}
		tail = append(tail, s)
	}
	for i := range tail {
		tail[i].Payload = binary.BigEndian.AppendUint64(nil, a.attemptID())
	}
	return &plan.Plan{Stages: tail}
}

// scans reports whether a stage of a plan reads files. Stage 0 is planning.
func scans(p *plan.Plan, stage int) bool {
	return stage > 0 && p.Stages[stage-1].Input <= pb.StageInput_STAGE_INPUT_SOURCE
}

// readsOf returns a stage's reads, or the default one.
func readsOf(p *plan.Plan, stage int) []plan.Read {
	if reads := p.Stages[stage-1].Reads; len(reads) > 0 || scans(p, stage) {
		return reads
	}
	return []plan.Read{{Stages: []int{stage - 1}}}
}

// startOf returns the position of a file among all files of a plan.
func startOf(p *plan.Plan, file int) (at plan.Position) {
	for _, f := range p.Fragments[:file] {
		at += plan.Position(f.Extent)
	}
	return at
}

// boundsOf returns the start and the end of a scan among all files of a plan.
func boundsOf(p *plan.Plan, stage int) (from, to plan.Position) {
	if scan := p.Stages[stage-1].Scan; scan != nil {
		return startOf(p, scan.First), startOf(p, scan.First+scan.Count)
	}
	return 0, startOf(p, len(p.Fragments))
}

// stageHash hashes the names of a plan and of the attempt that made one of its stages.
func stageHash(p *plan.Plan, stage int) uint64 {
	if name := p.Stages[stage-1].Payload; len(name) > 0 {
		return dice(planName(p), binary.BigEndian.Uint64(name))
	}
	return planName(p)
}

package sim

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file generates random plans whose stages form a graph instead of a chain. The job's files are divided among
// the plan's scans, so each record is still read once.

// maxReplannedStages limits the number of stages in a plan that grows by replanning.
const maxReplannedStages = 16

// convertPlanToDAG turns a chain of stages into a graph. It keeps the first stage and the commit.
func (w *world) convertPlanToDAG(d *jobDef) {
	chain := d.plan.Stages
	files := uint32(len(d.plan.Fragments))
	list := chain[:1:1]
	readable := []uint32{1}
	list[0].Scan = &workpb.Scan{Count: uint32(w.randInt(1, int(files)))}
	list[0].Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	add := func(s *workpb.StagePlan) {
		list = append(list, s)
		readable = append(readable, uint32(len(list)))
	}

	// Add stages until every file has its scan. Any stage may read any of the earlier ones.
	for next := list[0].Scan.Count; next < files || len(list) < 8 && w.chance(0.6); {
		switch {
		case next < files && w.chance(0.5):
			s := w.drawScanStage(d)
			s.Scan = &workpb.Scan{First: next, Count: min(uint32(w.randInt(0, int(files))), files-next)}
			if w.chance(0.4) {
				s.Reads = []*workpb.StageRead{{Stages: []uint32{randElement(w, readable)}, Table: "table"}}
			}
			next += s.Scan.Count
			add(s)
		// Add a loop: its initial state, its body, the stage that ends each round, and a reader of its result.
		case w.chance(0.25):
			before := uint32(len(list) + 1)
			length := w.randInt(1, 3)
			for range 1 + length {
				add(w.drawDownstreamStage(readable))
			}
			add(w.drawRoundEndStage(before, length))
			add(w.drawDownstreamStage(readable))
		case w.chance(0.3):
			add(&workpb.StagePlan{Name: "replan", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Replans: true})
			add(w.drawDownstreamStage(readable))
		default:
			add(w.drawDownstreamStage(readable))
		}
	}

	if n := len(chain); chain[n-1].Commits {
		list[len(list)-1].Output = workpb.OutputKind_OUTPUT_KIND_FILES
		list = append(list, chain[n-2:]...)
	}
	d.plan.Stages = list
}

// drawDownstreamStage returns a random stage that reads the outputs of some of the stages in readable. The new stage is
// either a collecting or a partitioned stage.
func (w *world) drawDownstreamStage(readable []uint32) *workpb.StagePlan {
	s := &workpb.StagePlan{
		Name: "reader", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_KEYED,
		Combine: combineStepIf(w.chance(0.3)),
	}
	if w.chance(0.7) {
		s.Input = workpb.StageInput_STAGE_INPUT_PARTITIONS
		s.Partitions = randElement(w, []uint32{1, 3, 16, 64})
		rule := randElement(w, []workpb.CutRule{
			workpb.CutRule_CUT_RULE_LATE, workpb.CutRule_CUT_RULE_LATE, workpb.CutRule_CUT_RULE_BATCHES,
		})
		s.Cut = &workpb.CutPolicy{Rule: rule, Size: int64(w.randInt(1, 8)), LeastBytes: int64(w.randIntOrZero(0.3, 1, 200))}
	}
	for i := range w.randInt(0, 3) {
		r := &workpb.StageRead{Mode: workpb.ReadMode(w.randInt(0, 4))}
		if i > 0 || w.chance(0.2) {
			r.Table = fmt.Sprint("table-", i)
		}
		for range w.randInt(1, 2) {
			r.Stages = append(r.Stages, randElement(w, readable))
		}
		s.Reads = append(s.Reads, r)
	}
	return s
}

// drawReplannedStages returns a random result for a stage that replans. The result is nil, or some new stages followed
// by the plan's remaining stages. Each attempt generates different stages, and writes its ID into their Reason fields.
func (w *world) drawReplannedStages(a *attempt) *workpb.Plan {
	n := uint32(a.Range.Stage)
	if len(a.plan.Stages) >= maxReplannedStages || w.chance(0.2) {
		return nil
	}

	// A new stage may read only the outputs that are still kept: those that this stage or a later one reads.
	readable := []uint32{n}
	for later := int(n); later <= len(a.plan.Stages); later++ {
		for _, r := range stageReads(a.plan, later) {
			readable = append(readable, slices.DeleteFunc(slices.Clone(r.Stages), func(from uint32) bool { return from > n })...)
		}
	}

	tail := []*workpb.StagePlan{w.drawDownstreamStage(readable)}
	if w.chance(0.5) {
		tail = append(tail, &workpb.StagePlan{Name: "replan", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Replans: true})
	}

	// Append the remaining stages, and renumber their references to the stages that have moved.
	added := uint32(len(tail))
	for _, s := range a.plan.Stages[n:] {
		s = proto.CloneOf(s)
		for _, r := range s.Reads {
			for k, from := range r.Stages {
				if from > n {
					r.Stages[k] += added
				}
			}
		}
		if r := model.RepeatStep(s); r != nil {
			r.Before += added
			r.First += added
			r.After += added
			r.Last += added
		}
		tail = append(tail, s)
	}

	for i := range tail {
		tail[i].Reason = fmt.Sprint(a.attemptID())
	}
	return &workpb.Plan{Stages: tail}
}

// isScanStage reports whether a stage of a plan reads files. Stage 0 is planning.
func isScanStage(p *workpb.Plan, stage int) bool {
	return stage > 0 && p.Stages[stage-1].Input.IsSource()
}

// stageReads returns the reads that describe a stage's inputs. A stage that lists no reads and scans no files reads
// the previous stage.
func stageReads(p *workpb.Plan, stage int) []*workpb.StageRead {
	if reads := p.Stages[stage-1].Reads; len(reads) > 0 || isScanStage(p, stage) {
		return reads
	}
	return []*workpb.StageRead{{Stages: []uint32{uint32(stage - 1)}}}
}

// fileStartPosition returns the position at which a file starts, counted from the start of the plan's first file.
func fileStartPosition(p *workpb.Plan, file uint32) (at model.Position) {
	for _, f := range p.Fragments[:file] {
		at += model.Position(f.Extent)
	}
	return at
}

// scanPositionRange returns the positions at which a scan starts and ends, counted from the start of the plan's first
// file.
func scanPositionRange(p *workpb.Plan, stage int) (from, to model.Position) {
	if scan := p.Stages[stage-1].Scan; scan != nil {
		return fileStartPosition(p, scan.First), fileStartPosition(p, scan.First+scan.Count)
	}
	return 0, fileStartPosition(p, uint32(len(p.Fragments)))
}

// stageHash returns a hash that identifies a stage. It combines the plan's ID with the ID of the attempt that
// created the stage.
func stageHash(p *workpb.Plan, stage int) uint64 {
	return hashUint64s(uniquePlanID(p), parseUintOrZero(p.Stages[stage-1].Reason))
}

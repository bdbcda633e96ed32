package planner

import (
	"context"
	"errors"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
)

// An object that a query's condition on folders leaves out should cost no request. But only the files'
// columns prove what the condition means. So the planner first holds back the objects that the condition
// seems to leave out, and finds the columns in the others. If leaveOut then doesn't agree, planning starts
// again with all objects.

// errHeldBack ends a planning that has held back objects which the job needs.
var errHeldBack = errors.New("the plan lacks some objects")

// holdBack moves the objects that the first query seems not to need from the plan to p.heldBack.
func (p *planner) holdBack(ctx context.Context) {
	src, fragments := p.spec.GetSource(), p.plan.GetFragments()
	needsAll := p.opensAll || src.GetUnionByName() || src.GetFormat() == pb.Format_FORMAT_FILES
	if needsAll || p.onlyQuery() == "" || !slices.ContainsFunc(fragments, source.IsObject) {
		return
	}
	var folders []*pb.Column
	for _, name := range folderKeys(src, fragments) {
		folders = append(folders, &pb.Column{Name: name, Type: reader.FolderType(p.folderValues(name))})
	}
	if condition := derive.LikelyFileCondition(ctx, p.queries, p.onlyQuery(), append(format.NamesOf(folders), "filename")); condition != "" {
		p.plan.Fragments, p.heldBack = p.filterFiles(ctx, fragments, folders, condition, p.clock())
	}
	if len(p.plan.Fragments) == 0 { // one file gives the columns
		p.plan.Fragments, p.heldBack = fragments[:1], fragments[1:]
	}
}

// onlyQuery returns the job's first query if nothing else reads the source; otherwise "".
func (p *planner) onlyQuery() string {
	if p.graph == nil || len(p.graph.stages) == 0 || p.graph.source.readers != 1 {
		return ""
	}
	return p.graph.stages[0].stage.GetSql()
}

// allFiles returns the plan's fragments, and those that are held back.
func (p *planner) allFiles() []*pb.Fragment {
	return append(slices.Clip(p.plan.GetFragments()), p.heldBack...)
}

// withAllObjects returns a new planner of the same job that holds nothing back.
func (p *planner) withAllObjects() *planner {
	again := newPlanner(p.job, p.deps)
	again.opensAll, again.now, again.planOnly, again.measured = true, p.now, p.planOnly, p.measured
	return again
}

// assumesObjects reports whether planning has left some of the source's objects unopened.
func (p *planner) assumesObjects() bool {
	return slices.ContainsFunc(p.plan.GetFragments(), (*pb.Fragment).GetAssumed)
}

// leastObjectBytes is the least batch of objects. A batch waits for its first request, and the proof of its
// cut may read 16 MiB, which should be its own.
const leastObjectBytes = 20 << 20

// enlargeBatches gives large batches to the stages that scan objects, unless they run the user's code, which
// may be slow.
func (b *builder) enlargeBatches() {
	for _, stage := range b.stages {
		fragments := b.plan.GetFragments()
		if scan := stage.GetScan(); scan != nil {
			fragments = fragments[scan.GetFirst():][:scan.GetCount()]
		}
		isCheap := !slices.ContainsFunc(stage.GetSteps(), func(s *pb.Step) bool { return usersCodeOf(s) != nil })
		if isCheap && stage.GetInput() == pb.StageInput_STAGE_INPUT_SOURCE && slices.ContainsFunc(fragments, source.IsObject) {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastObjectBytes)
			if stage.GetInputFormat() == pb.Format_FORMAT_PARQUET {
				stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastParquetBytes)
			}
		}
	}
}

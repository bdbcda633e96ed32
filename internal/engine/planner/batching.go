package planner

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// batchingPolicy returns the rule for cutting the source into batches, according to the job's batching options. The
// default, CUT_RULE_LATE, lets the coordinator size each batch by measured speed when it leases the batch. A stream's
// driver applies the options itself, so the stream's plan doesn't depend on them.
func (p *planner) batchingPolicy() *workpb.CutPolicy {
	if p.spec.GetFollow() != nil {
		return &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE}
	}

	batching := p.spec.GetBatch()
	cut := &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE, MaxFiles: batching.GetFiles()}
	switch {
	case batching.GetBatches() > 0:
		cut.Rule = workpb.CutRule_CUT_RULE_BATCHES
		cut.Size = int64(batching.GetBatches())
	case batching.GetRecords() > 0:
		cut.Rule = workpb.CutRule_CUT_RULE_RECORDS
		cut.Size = int64(batching.GetRecords())
	case batching.GetBytes() > 0:
		cut.Rule = workpb.CutRule_CUT_RULE_BYTES
		cut.Size = batching.GetBytes()
	}
	return cut
}

// finalizeBatching finalizes how a stage's input is cut into batches. If the stage's result depends on batch
// boundaries, each batch gets whole files, unless the job sets a batch size. If the cut differs from what the job asked
// for, finalizeBatching explains why in the stage's Reason.
func (b *stageBuilder) finalizeBatching(stage *workpb.StagePlan) {
	cut := stage.GetCut()
	fragments := b.plan.GetFragments()
	reason := ""

	cut.Seen = b.boundaryExposure != boundariesHidden
	readsFiles := len(fragments) == 0 || fragments[0].Place() != ""
	isSplittable := func(f *workpb.Fragment) bool { return !f.GetWhole() }
	switch {
	case jobspec.HasFilePerInput(b.spec):
		cut.WholeFiles = true
		cut.MaxFiles = 1
		stage.ByItem = true
		reason = "one file per batch, because outputs are named after inputs"
	case b.boundaryExposure == boundariesAffectResult && cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && readsFiles:
		cut.WholeFiles = true
		cut.MaxFiles = cmp.Or(cut.GetMaxFiles(), 1)
		reason = "whole files, because the stage's result depends on batch boundaries"
	case cut.GetSize() > 1 && !slices.ContainsFunc(fragments, isSplittable):
		reason = "files like these are read whole, so there may be fewer batches"
	}

	if slices.ContainsFunc(stage.GetSteps(), tagsOutputWithFileName) {
		cut.MaxFiles = 1
	}
	if calls := stage.GetCalls(); calls != nil && b.needsWholeBatches() && !hasSingleRecordBatches(stage) {
		calls.MayStop = false
	}

	stage.Reason = joinReasons(reason, stage.GetReason())
}

// needsWholeBatches reports whether the source's batches must run to their end, because ending one early would
// change the result.
func (b *stageBuilder) needsWholeBatches() bool {
	filePerInput := jobspec.HasFilePerInput(b.spec)
	return b.boundaryExposure == boundariesAffectResult || filePerInput && b.plan.GetFormat() != pb.Format_FORMAT_FILES
}

// smallSourceBytes is the size, in bytes or positions, up to which a source is never cut into several batches.
const smallSourceBytes = 64 << 10

// isSmallSource reports whether no step has read the source yet, and the source is small enough for one batch. A query
// over it then needs no merge.
func (b *stageBuilder) isSmallSource() bool {
	fragments := b.plan.GetFragments()
	if !b.canReadSourceInOneBatch() || len(fragments) != 1 {
		return false
	}
	return max(fragments[0].GetSizeBytes(), fragments[0].GetExtent()) <= smallSourceBytes
}

// hasSingleRecordBatches reports whether each batch of a stage consists of exactly one line, row or value.
func hasSingleRecordBatches(stage *workpb.StagePlan) bool {
	return stage.GetByItem() && stage.GetCut().GetRule() == workpb.CutRule_CUT_RULE_RECORDS && stage.GetCut().GetSize() == 1
}

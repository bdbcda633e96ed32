package planner

import (
	"context"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The scan phase is the last. A fragment is a file or a range of an input, and the coordinator cuts batches from the
// plan's single list of fragments. The source's fragments come first in that list, followed by those of each table that
// a stage scans, and a workpb.Scan identifies each input's range. This phase builds the list, finds the split points
// at which files may be cut, and sets the minimum size of batches.

// assignScanFragments appends the fragments of the scanned tables to the plan's fragments, and tells each scanning
// stage where its fragments are. The source's fragments must not change afterwards.
func (b *stageBuilder) assignScanFragments(ctx context.Context) error {
	if err := b.fillLakeRowCounts(ctx, b.plan); err != nil {
		return err
	}
	for _, t := range b.tables {
		if err := b.fillLakeRowCounts(ctx, t.GetFiles()); err != nil {
			return err
		}
	}

	if i := slices.IndexFunc(b.stages, scansJobSource); i >= 0 {
		if err := b.measureRecordsForCalls(ctx); err != nil {
			return err
		}
		if byRecord := slices.IndexFunc(b.stages, hasSingleRecordBatches); byRecord >= 0 && scansJobSource(b.stages[byRecord]) {
			i = byRecord
		}
		if err := b.indexSplitPoints(ctx, b.source.newReader(), b.plan, b.stages[i].GetCut()); err != nil {
			return err
		}
	}

	b.addRemoteParquetPushdown(ctx)
	b.warnOfLossyReads(ctx)

	// A later plan may scan any table, so a job that replans needs the fragments of all of them.
	replans := slices.ContainsFunc(b.stages, (*workpb.StagePlan).GetReplans)
	scans := []*workpb.Scan{{Count: uint32(len(b.plan.GetFragments()))}}
	for _, t := range slices.Concat(b.tables, b.copiedTables) {
		fragments := t.GetFiles().GetFragments()
		scanned := func(s *workpb.StagePlan) bool { return s.GetScan().GetTable().GetName() == t.GetName() }
		if t.GetOfStages() || !slices.ContainsFunc(b.stages, scanned) && !replans {
			continue
		}
		options := b.source.fileAccess
		options.Uploads = b.deps.Uploads.ForTable(t)
		reader := source.NewReader(t.GetSource(), t.GetFiles(), options)
		if err := b.indexSplitPoints(ctx, reader, t.GetFiles(), b.batchingPolicy()); err != nil {
			return wrapTableError(t, err)
		}
		scans = append(scans, &workpb.Scan{
			First: uint32(len(b.plan.GetFragments())),
			Count: uint32(len(fragments)),
			Table: withoutFragments(t),
		})
		b.plan.Fragments = slices.Concat(b.plan.GetFragments(), proto.CloneOf(t.GetFiles()).GetFragments())
	}

	// Drop the split points from the tables that steps get as a whole, because those are never split into batches.
	for _, t := range b.tables {
		clearSplitPoints(t.GetFiles())
	}
	if len(scans) > 1 {
		b.plan.Scans = scans
	}
	linkStagesToScans(b.stages, b.plan)
	b.raiseMinBatchBytes()
	return nil
}

// linkStagesToScans tells each scanning stage where its fragments are in a plan.
func linkStagesToScans(stages []*workpb.StagePlan, plan *workpb.Plan) {
	for _, stage := range stages {
		for _, scan := range plan.GetScans() {
			if stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE &&
				stage.GetScan().GetTable().GetName() == scan.GetTable().GetName() {
				stage.Scan = scan
			}
		}
	}
}

// indexSplitPoints finds the offsets at which a table's files may be cut. That is needed only if the job sets the
// number of records in a batch, and for the row groups of a lake table.
func (p *planner) indexSplitPoints(ctx context.Context, r *source.Reader, files *workpb.Plan, cut *workpb.CutPolicy) error {
	if files.GetFormat() == pb.Format_FORMAT_PARQUET && cut.GetRule() != workpb.CutRule_CUT_RULE_LATE {
		clearSplitPoints(files) // cut by the job's batch size, and not at row groups
	}
	if files.GetLakeSchema() != nil && cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && !p.isPlanOnly {
		return source.CutAtRowGroups(ctx, makeFragmentsMutable(files), source.Options{Roots: p.deps.DataRoots, Threads: p.deps.Threads})
	}
	byRecords := cut.GetRule() == workpb.CutRule_CUT_RULE_RECORDS && !cut.GetWholeFiles()
	if p.isPlanOnly || !byRecords {
		return nil
	}
	return r.CutEveryNRecords(ctx, makeFragmentsMutable(files), cut.GetSize())
}

// makeFragmentsMutable replaces the fragments of a plan by copies, which may be changed, and returns these. See
// infer.Input.FillPlan.
func makeFragmentsMutable(files *workpb.Plan) []*workpb.Fragment {
	files.Fragments = proto.CloneOf(&workpb.Plan{Fragments: files.GetFragments()}).GetFragments()
	return files.GetFragments()
}

func clearSplitPoints(files *workpb.Plan) {
	if slices.ContainsFunc(files.GetFragments(), func(f *workpb.Fragment) bool { return f.GetCuts() != nil }) {
		for _, f := range makeFragmentsMutable(files) {
			f.Cuts = nil
		}
	}
}

// fillLakeRowCounts fills in the row counts of a lake table's files, where the table's log doesn't record them.
func (p *planner) fillLakeRowCounts(ctx context.Context, files *workpb.Plan) error {
	if files.GetLakeSchema() == nil {
		return nil
	}
	return source.FillLakeRowCounts(ctx, makeFragmentsMutable(files), source.Options{Roots: p.deps.DataRoots, Threads: p.deps.Threads})
}

// minObjectBatchBytes is the minimum size of a batch that reads objects. Smaller batches would be wasteful, because
// each batch waits for its first request. A batch may also read 16 MiB to verify where its first record starts,
// and those bytes should lie within the batch.
const minObjectBatchBytes = 20 << 20

// minRowGroupBatchBytes is the minimum size of a batch that encodes row groups of a single Parquet file. The small
// batches at the start and the end of a stage would fill no row group, and so leave their rows to the client.
const minRowGroupBatchBytes = 64 << 20

// raiseMinBatchBytes gives large batches to the stages that scan objects, or encode a single Parquet file. It skips
// stages that run the user's code, which may be slow.
func (b *stageBuilder) raiseMinBatchBytes() {
	for _, stage := range b.stages {
		fragments := b.plan.GetFragments()
		if scan := stage.GetScan(); scan != nil {
			fragments = fragments[scan.GetFirst():][:scan.GetCount()]
		}
		isCheap := !slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return userCodeInStep(s) != nil })
		if !isCheap || stage.GetInput() != workpb.StageInput_STAGE_INPUT_SOURCE {
			continue
		}
		if stage.GetPieces() {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), minRowGroupBatchBytes)
		}
		if slices.ContainsFunc(fragments, source.IsRemoteObject) {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), minObjectBatchBytes)
		}
	}
}

// measureRecordsForCalls counts or estimates the records of a text source, so that the stages that call the user's code
// can cut their batches by records.
func (b *stageBuilder) measureRecordsForCalls(ctx context.Context) error {
	var sourceCalls []*workpb.CallTraits
	maxBytesToCount := int64(maxExactCountBytes)
	for _, stage := range b.stages {
		cut := stage.GetCut()
		calls := stage.GetCalls()
		bySpeed := cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && !cut.GetWholeFiles()
		if scansJobSource(stage) && calls != nil && (bySpeed || b.needsRecordNumbers) {
			sourceCalls = append(sourceCalls, calls)
			if calls.GetPositions() > 1 {
				maxBytesToCount = maxBatchedCallCountBytes
			}
		}
	}

	fragments := b.plan.GetFragments()
	isText := formats.Lookup(b.plan.GetFormat()).IsText && !b.plan.GetDocuments()
	hasFiles := slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetPath() != "" })
	if len(sourceCalls) == 0 || b.isPlanOnly || !isText || !hasFiles {
		return nil
	}
	if b.needsRecordNumbers {
		maxBytesToCount = math.MaxInt64
	} else if slices.ContainsFunc(fragments, (*workpb.Fragment).GetAssumed) { // don't count exactly, which would open all objects
		maxBytesToCount = 0
	}

	fragments = makeFragmentsMutable(b.plan)
	perRecord, err := b.source.newReader().CountOrEstimateRecords(ctx, fragments, maxBytesToCount)
	for _, calls := range sourceCalls {
		calls.Positions *= perRecord
	}
	if b.needsRecordNumbers && slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 }) {
		// Drop the empty files, because each of them would take up a position.
		b.plan.Fragments = slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() == 0 })
	}
	return err
}

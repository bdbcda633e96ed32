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

// placeScans appends the fragments of the scanned tables to the plan's fragments, and tells each scanning stage
// where its fragments are. The source's fragments must not change afterwards.
func (b *builder) placeScans(ctx context.Context) error {
	if err := b.countRows(ctx, b.plan); err != nil {
		return err
	}
	for _, t := range b.tables {
		if err := b.countRows(ctx, t.GetFiles()); err != nil {
			return err
		}
	}
	if i := slices.IndexFunc(b.stages, scansInput); i >= 0 {
		if err := b.measureCalls(ctx); err != nil {
			return err
		}
		if byRecord := slices.IndexFunc(b.stages, hasOneRecord); byRecord >= 0 && scansInput(b.stages[byRecord]) {
			i = byRecord
		}
		if err := b.index(ctx, b.source.reader(), b.plan, b.stages[i].GetCut()); err != nil {
			return err
		}
	}
	b.addSelections(ctx)
	b.noteReadLosses(ctx)
	replans := slices.ContainsFunc(b.stages, (*workpb.StagePlan).GetReplans)
	scans := []*workpb.Scan{{Count: uint32(len(b.plan.GetFragments()))}}
	for _, t := range slices.Concat(b.tables, b.copiedTables) {
		fragments := t.GetFiles().GetFragments()
		scanned := func(s *workpb.StagePlan) bool { return s.GetScan().GetTable().GetName() == t.GetName() }
		if t.GetOfStages() || !slices.ContainsFunc(b.stages, scanned) && !replans {
			continue
		}
		options := b.source.access
		options.Uploads = b.deps.Uploads.Table(t)
		if err := b.index(ctx, source.NewReader(t.GetSource(), t.GetFiles(), options), t.GetFiles(), b.cut()); err != nil {
			return ofTable(t, err)
		}
		scans = append(scans, &workpb.Scan{
			First: uint32(len(b.plan.GetFragments())),
			Count: uint32(len(fragments)),
			Table: withoutFragments(t),
		})
		b.plan.Fragments = slices.Concat(b.plan.GetFragments(), proto.CloneOf(t.GetFiles()).GetFragments())
	}
	// Drop the cut points from the tables that steps get as a whole, because those are never split into batches.
	for _, t := range b.tables {
		dropCuts(t.GetFiles())
	}
	if len(scans) > 1 {
		b.plan.Scans = scans
	}
	pointAtScans(b.stages, b.plan)
	b.enlargeBatches()
	return nil
}

// pointAtScans tells each scanning stage where its fragments are in a plan.
func pointAtScans(stages []*workpb.StagePlan, plan *workpb.Plan) {
	for _, stage := range stages {
		for _, scan := range plan.GetScans() {
			if stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE &&
				stage.GetScan().GetTable().GetName() == scan.GetTable().GetName() {
				stage.Scan = scan
			}
		}
	}
}

// index finds the offsets at which a table's files may be cut. That is needed only if the job sets the number of
// records in a batch, and for the row groups of a lake table.
func (p *planner) index(ctx context.Context, r *source.Reader, files *workpb.Plan, cut *workpb.CutPolicy) error {
	if files.GetFormat() == pb.Format_FORMAT_PARQUET && cut.GetRule() != workpb.CutRule_CUT_RULE_LATE {
		dropCuts(files) // cut by the job's batch size, and not at row groups
	}
	if files.GetLakeSchema() != nil && cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && !p.planOnly {
		return source.CutAtRowGroups(ctx, ownFragments(files), source.Options{Roots: p.deps.Roots, Threads: p.deps.Threads})
	}
	if byRecords := cut.GetRule() == workpb.CutRule_CUT_RULE_RECORDS && !cut.GetWholeFiles(); p.planOnly || !byRecords {
		return nil
	}
	return r.Index(ctx, ownFragments(files), cut.GetSize())
}

// ownFragments replaces the fragments of a plan by copies, which may be changed, and returns these. See
// describe.Input.Fill.
func ownFragments(files *workpb.Plan) []*workpb.Fragment {
	files.Fragments = proto.CloneOf(&workpb.Plan{Fragments: files.GetFragments()}).GetFragments()
	return files.GetFragments()
}

func dropCuts(files *workpb.Plan) {
	if slices.ContainsFunc(files.GetFragments(), func(f *workpb.Fragment) bool { return f.GetCuts() != nil }) {
		for _, f := range ownFragments(files) {
			f.Cuts = nil
		}
	}
}

// countRows fills in the row counts of a lake table's files, where the table's log doesn't record them.
func (p *planner) countRows(ctx context.Context, files *workpb.Plan) error {
	if files.GetLakeSchema() == nil {
		return nil
	}
	return source.CountRows(ctx, ownFragments(files), source.Options{Roots: p.deps.Roots, Threads: p.deps.Threads})
}

// leastObjectBytes is the minimum size of a batch that reads objects. Smaller batches would be wasteful, because
// each batch waits for its first request. A batch may also read 16 MiB to verify where its first record starts,
// and those bytes should lie within the batch.
const leastObjectBytes = 20 << 20

// leastPiecesBytes is the minimum size of a batch that encodes row groups of a single Parquet file. The small batches
// at the start and the end of a stage would fill no row group, and so leave their rows to the client.
const leastPiecesBytes = 64 << 20

// enlargeBatches gives large batches to the stages that scan objects, or encode a single Parquet file. It skips stages
// that run the user's code, which may be slow.
func (b *builder) enlargeBatches() {
	for _, stage := range b.stages {
		fragments := b.plan.GetFragments()
		if scan := stage.GetScan(); scan != nil {
			fragments = fragments[scan.GetFirst():][:scan.GetCount()]
		}
		isCheap := !slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return usersCodeOf(s) != nil })
		if !isCheap || stage.GetInput() != workpb.StageInput_STAGE_INPUT_SOURCE {
			continue
		}
		if stage.GetPieces() {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastPiecesBytes)
		}
		if slices.ContainsFunc(fragments, source.IsObject) {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastObjectBytes)
		}
	}
}

// measureCalls counts or estimates the records of a text source, so that the stages that call the user's code can
// cut their batches by records.
func (b *builder) measureCalls(ctx context.Context) error {
	var all []*workpb.CallTraits
	exact := int64(countedBytes)
	for _, stage := range b.stages {
		cut := stage.GetCut()
		calls := stage.GetCalls()
		bySpeed := cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && !cut.GetWholeFiles()
		if scansInput(stage) && calls != nil && (bySpeed || b.numbered) {
			all = append(all, calls)
			if calls.GetPositions() > 1 {
				exact = countedBytesForSize
			}
		}
	}
	fragments := b.plan.GetFragments()
	isText := formats.Of(b.plan.GetFormat()).Text && !b.plan.GetDocuments()
	if len(all) == 0 || b.planOnly || !isText || !slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetPath() != "" }) {
		return nil
	}
	if b.numbered {
		exact = math.MaxInt64
	} else if slices.ContainsFunc(fragments, (*workpb.Fragment).GetAssumed) { // don't count exactly, which would open all objects
		exact = 0
	}
	fragments = ownFragments(b.plan)
	perRecord, err := b.source.reader().Number(ctx, fragments, exact)
	for _, calls := range all {
		calls.Positions *= perRecord
	}
	if b.numbered && slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 }) {
		// Drop the empty files, because each of them would take up a position.
		b.plan.Fragments = slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() == 0 })
	}
	return err
}

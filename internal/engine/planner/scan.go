package planner

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// scanTable begins a stage that splits a table of files into batches.
func (b *builder) scanTable(t *workpb.Table) *workpb.StagePlan {
	stage := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.cut(), Scan: &workpb.Scan{Table: withoutFragments(t)}}
	b.begin(stage, flow{format: source.StepFormat(t.GetFiles().GetFormat()), columns: t.GetColumns(), table: true})
	// Make any unknown JSON field an error, as it is when the table is read in one piece.
	if b.flow.format == pb.Format_FORMAT_JSON {
		b.flow.members = append(format.NamesOf(t.GetColumns()), "")
	}
	return stage
}

// scanInput begins a stage that splits the job's source into batches.
func (b *builder) scanInput() *workpb.StagePlan {
	stage := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.cut()}
	in := flow{format: source.StepFormat(b.plan.GetFormat()), columns: b.plan.GetColumns(), source: true}
	if b.columns != nil {
		in.columns = b.columns
	}
	b.begin(stage, in)
	return stage
}

func withoutFragments(t *workpb.Table) *workpb.Table {
	bare := proto.CloneOf(t)
	bare.Files.Fragments = nil
	return bare
}

// scansInput reports whether a stage splits the job's source.
func scansInput(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE && stage.GetScan().GetTable() == nil
}

// placeScans appends the fragments of the scanned tables to the plan's fragments, and tells each scanning stage
// where its fragments are. The source's fragments must not change afterwards.
func (b *builder) placeScans(ctx context.Context) error {
	if err := b.countLakeRows(ctx); err != nil {
		return err
	}
	if i := slices.IndexFunc(b.stages, scansInput); i >= 0 {
		if err := b.measureCalls(ctx); err != nil {
			return err
		}
		if byRecord := slices.IndexFunc(b.stages, hasOneRecord); byRecord >= 0 && scansInput(b.stages[byRecord]) {
			i = byRecord
		}
		if err := b.index(ctx, b.reader(), b.plan, b.stages[i].GetCut()); err != nil {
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
		options := b.source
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
		dropCuts(t.GetFiles().GetFragments())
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
// records in a batch.
func (p *planner) index(ctx context.Context, r *source.Reader, files *workpb.Plan, cut *workpb.Cut) error {
	fragments := files.GetFragments()
	if files.GetFormat() == pb.Format_FORMAT_PARQUET && cut.GetRule() != workpb.CutRule_CUT_RULE_LATE {
		dropCuts(fragments) // cut by the job's batch size, and not at row groups
	}
	isDatabase := len(fragments) == 1 && fragments[0].GetPostgres() != nil
	if byRecords := cut.GetRule() == workpb.CutRule_CUT_RULE_RECORDS && !cut.GetWholeFiles(); p.planOnly || !byRecords || isDatabase {
		return nil
	}
	return r.Index(ctx, fragments, cut.GetSize())
}

func dropCuts(fragments []*workpb.Fragment) {
	for _, f := range fragments {
		f.Cuts = nil
	}
}

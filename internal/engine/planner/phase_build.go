package planner

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// flow describes the output of the steps so far.
type flow struct {
	format pb.Format
	// columns are the columns of the records, or nil if they are unknown.
	columns []*workpb.Column
	// source means that no step has read the source yet.
	source bool
	// sorted means that the records are the keys and values that a keyed Go function has emitted.
	sorted bool
	// raw means that the records are undeclared results of a Python function, and that each record batch has its
	// own columns. Only a Python function or a UniteStep can read them.
	raw bool
	// varies means that the records come from tables that a Python function returns without declared columns. All
	// records of a batch have the same columns, but other batches may have other columns.
	varies bool
	// lines means that the records are still the source's lines, which have only passed through a filter or a
	// SELECT * query.
	lines bool
	// printed is set while a program's text may still become records.
	printed *printing
	// undeclared means that the flow is a program's text, and that the job says nothing about its format.
	undeclared bool
	// framed is set if each record holds the raw text of one invocation of a program. A UniteStep later parses that text.
	framed *workpb.Printed
	// made is set if the output is files on the worker's disk.
	made *madeFiles
	// table means that the stage scans the files of a table other than the source, and that no step has read them
	// yet.
	table bool
	// members and unread are copied to the SqlStep of the query that reads text files. See the fields of SqlStep
	// with the same names.
	members, unread []string
	// window lists the columns that identify a stream's window, such as its start and its end. Any one of them is
	// enough.
	window []string
}

// records returns a flow that describes Arrow records with the given columns.
func records(columns []*workpb.Column) flow {
	return flow{format: pb.Format_FORMAT_ARROW, columns: format.Restorable(columns)}
}

// isText reports whether the flow is lines, CSV or JSON.
func (f flow) isText() bool {
	return formats.Of(f.format).Text
}

// isProgramTable reports whether the flow is the CSV or JSON that a program wrote.
func (f flow) isProgramTable() bool {
	return !f.source && !f.table && formats.Of(f.format).Types == formats.Guessed
}

// builder turns the user's stages into the plan's stages and steps.
type builder struct {
	*planner
	adding
	followed

	stages []*workpb.StagePlan
	// current is the stage that takes the next step. It is nil after a stage has ended.
	current *workpb.StagePlan
	flow    flow
	// spreadAnswer means that the current stage has a query's answer in several batches, whose boundaries must
	// stay hidden from the user's code.
	spreadAnswer bool
	// bounds says how much the user's code can see of the source's batch boundaries. It only ever increases.
	bounds bounds
	// numbered means that the positions of the source's text must be the numbers of its records.
	numbered bool
	// combined is the number of stages, counted from the first, whose results a later step combines, as in an
	// aggregation.
	combined int
	// hasOutputNames means that one stage writes a separately named output file for each of its batches. The field
	// namedStage is the index of that stage.
	hasOutputNames bool
	namedStage     int
	// stored has the tables that are outputs of stages, by lower-case name.
	stored map[string]stored
	// sourceCopy is the number of the stage that copies a source that is ReadOnce; 0 if there is none.
	sourceCopy uint32
	// copiedTables are the tables, apart from the source, that a stage copies; see copyRecords. In b.tables, they
	// are replaced by their stored copies.
	copiedTables []*workpb.Table
	// copies holds the stages whose only purpose is to partition a table by a key. Each maps to the key's SQL.
	copies map[*workpb.StagePlan]string
	// volatile are the queries that may return different rows each time they run.
	volatile []*workpb.SqlStep
	// joinedIn names the stage whose join may have changed the order of the records; see trackOrder.
	joinedIn string
	// inRound means that the stages of an iteration are being added.
	inRound bool
	// carried describes the queries, among those added so far, whose state an incremental job carries between
	// runs.
	carried []*bookmarkpb.CarriedQuery
}

// adding describes the user's stage whose steps are currently being added to the plan.
type adding struct {
	// name is the name that new stages of the plan get.
	name string
	// last is the graph node of the user's stage. Before the first stage is added, it is the source's node. The
	// field input is the node that the stage reads.
	last, input *node
	// next is the user's stage that reads this stage's output. It is nil if the sink reads that output.
	next *pb.Stage
	// traits are the traits of the stage's query, if it has one.
	traits derive.Traits
}

// bounds says how much the user's code can see of where batches begin and end.
type bounds int

const (
	boundsHidden bounds = iota
	boundsSeen          // a function gets each batch in one call
	boundsMatter        // a program or a query over `batch` gives one result per batch
)

// reveal records that a step exposes batch boundaries to the user's code.
func (b *builder) reveal(how bounds) { b.bounds = max(b.bounds, how) }

// isOneBatch reports whether the latest stage runs as a single batch. All further steps are added to such a stage.
func (b *builder) isOneBatch() bool {
	return len(b.stages) > 0 && lastOf(b.stages).GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE
}

func (p *planner) newBuilder() *builder {
	b := &builder{planner: p, flow: flow{format: source.StepFormat(p.plan.GetFormat()), columns: p.plan.GetColumns(), source: true}}
	b.stored = map[string]stored{}
	b.copies = map[*workpb.StagePlan]string{}
	b.last = p.graph.source
	b.hasOutputNames = jobspec.HasFilePerInput(p.spec)
	return b
}

// build adds the steps of all the user's stages.
func (p *planner) build(ctx context.Context) (b *builder, err error) {
	b = p.newBuilder()
	b.copyRecords()
	if err := b.addNodes(ctx, p.graph.stages, nil); err != nil {
		return nil, err
	}
	// The last output is stored as a table, because it is an iteration's state. Begin a stage that reads it for
	// the sink.
	if b.last.columns != nil {
		b.next = nil
		err = b.branch(ctx, b.last, nil)
	}
	b.reuseKeys()
	for _, step := range b.repeats() {
		b.hoist(step)
	}
	return b, err
}

// open returns the stage to which the next step is added. It begins a new stage if the last one has ended.
func (b *builder) open() *workpb.StagePlan {
	if b.current == nil {
		b.current = &workpb.StagePlan{
			Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.cut(), InputFormat: b.flow.format,
		}
		if len(b.stages) > 0 {
			b.current.Input = workpb.StageInput_STAGE_INPUT_COLLECT
			b.current.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
		}
		b.stages = append(b.stages, b.current)
	}
	if !b.keepsName() {
		b.current.Name = b.name
	}
	return b.current
}

// keepsName reports whether the current stage keeps its name when a query is added to it. It does if the user gave
// the name, and no other stage has that name.
func (b *builder) keepsName() bool {
	name := b.current.GetName()
	given := strings.Trim(name, "0123456789.") != "" && len(b.current.GetSteps()) > 0
	elsewhere := slices.ContainsFunc(b.stages, func(s *workpb.StagePlan) bool { return s != b.current && s.GetName() == name })
	return given && !elsewhere && b.last.stage.GetSql() != ""
}

// begin appends a stage whose inputs are already set, and makes it the current stage. The second argument
// describes the input of the stage's first step.
func (b *builder) begin(stage *workpb.StagePlan, in flow) {
	stage.Name = b.name
	stage.InputFormat = in.format
	b.stages = append(b.stages, stage)
	b.current = stage
	b.flow = in
	b.spreadAnswer = false
}

// defaultPartitions is the default number of partitions of an exchange. The coordinator groups adjacent partitions
// into batches by their measured size.
const defaultPartitions = 1 << 14

// partitions returns the number of partitions of the job's exchanges.
func (b *builder) partitions() uint32 {
	return cmp.Or(b.spec.GetBatch().GetPartitions(), defaultPartitions)
}

// partitioned returns a stage without steps that reads partitions. If the job sets the number of partitions, each
// partition is one batch.
func (b *builder) partitioned(reads ...*workpb.StageRead) *workpb.StagePlan {
	cut := &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE}
	if n := b.spec.GetBatch().GetPartitions(); n > 0 {
		cut.Rule = workpb.CutRule_CUT_RULE_BATCHES
		cut.Size = int64(n)
	}
	return &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: b.partitions(), Cut: cut, Reads: reads}
}

// add appends a step to the current stage. The argument out describes the step's output.
func (b *builder) add(step *workpb.Step, requires string, out flow) *workpb.StagePlan {
	stage := b.open()
	stage.Steps = append(stage.Steps, step)
	b.flow, stage.Output = out, out.kind()
	require(stage, requires)
	return stage
}

// require adds a processor to a stage's requirements.
func require(stage *workpb.StagePlan, name string) {
	if name != "" && !slices.Contains(stage.GetRequires(), name) {
		stage.Requires = append(stage.Requires, name)
	}
}

// end ends the current stage: the next step reads all of its outputs at once.
func (b *builder) end() { b.current = nil }

// collect makes all further steps run in one batch. If no step has read the source yet, the source is simply not
// cut. Otherwise a new stage collects the outputs so far.
func (b *builder) collect(reason string) {
	switch {
	case b.isOneBatch():
	case b.current == nil:
		b.open().Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
		b.current.Reason = reason
	case len(b.current.GetSteps()) == 0:
		b.makeOneBatch()
		b.current.Reason = reason
	default:
		b.end()
		b.open().Reason = reason
	}
}

// makeOneBatch makes the current stage run as a single batch. The stage must not have any steps yet.
func (b *builder) makeOneBatch() {
	stage := b.current
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
	if in := stage.GetInput(); in == workpb.StageInput_STAGE_INPUT_PARTITIONS || in == workpb.StageInput_STAGE_INPUT_RECORDS {
		stage.Input = workpb.StageInput_STAGE_INPUT_COLLECT
		stage.Partitions = 0
		stage.Reads[0].Mode = workpb.ReadMode_READ_MODE_ALL
	}
}

// kind returns how the flow is stored between stages.
func (f flow) kind() workpb.OutputKind {
	switch {
	case f.sorted:
		return workpb.OutputKind_OUTPUT_KIND_SORTED
	case f.format == pb.Format_FORMAT_ARROW && f.framed == nil:
		return workpb.OutputKind_OUTPUT_KIND_ARROW
	default:
		return workpb.OutputKind_OUTPUT_KIND_BYTES
	}
}

// explain adds a sentence to a stage's reason.
func explain(stage *workpb.StagePlan, reason string) { stage.Reason = join(stage.GetReason(), reason) }

func join(a, b string) string {
	if a == "" || b == "" {
		return a + b
	}
	return a + "; " + b
}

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
	if b.source.columns != nil {
		in.columns = b.source.columns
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

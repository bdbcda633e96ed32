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
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The build phase turns the user's stages into the plan's stages. The two don't correspond one to one: a stage of the
// plan is a list of steps that run together on each batch, so a filter, a function and an encoder may share one stage,
// while a single GROUP BY needs two.
//
// The stageBuilder works like a cursor. addStep appends to currentStage, and sets lastOutput to describe what the next
// step will receive. A step that needs other batches first calls one of these:
//
//   - endStage, after which the next step begins a stage that collects all outputs in one batch;
//   - collectIntoOneBatch, which does the same unless the current stage can itself become a single batch;
//   - beginStage, for a stage with explicit inputs, such as the partitions of a shuffle.
//
// Plans refer to stages by number, starting at 1, so len(b.stages) is the number of the latest stage.

// stepOutput describes the output of the steps so far.
type stepOutput struct {
	format pb.Format
	// columns are the columns of the records, or nil if they are unknown.
	columns []*workpb.Column
	// isUnreadSource means that no step has read the source yet.
	isUnreadSource bool
	// isSortedKeyValues means that the records are the keys and values that a keyed Go function has emitted.
	isSortedKeyValues bool
	// goResult is set if the records are the structs that a Go function has emitted.
	goResult *goResult
	// hasPerCallSchema means that the records are undeclared results of a Python function, and that each record batch
	// has its own columns. Only a Python function or a UniteStep can read them.
	hasPerCallSchema bool
	// hasPerBatchSchema means that the records come from tables that a Python function returns without declared
	// columns. All records of a batch have the same columns, but other batches may have other columns.
	hasPerBatchSchema bool
	// isSourceLines means that the records are still the source's lines, which have only passed through a filter or a
	// SELECT * query.
	isSourceLines bool
	// programText is set while a program's text may still become records.
	programText *programOutput
	// isFormatUndeclared means that the output is a program's text, and that the job says nothing about its format.
	isFormatUndeclared bool
	// framedOutput is set if each record holds the raw text of one invocation of a program. A UniteStep later parses
	// that text.
	framedOutput *workpb.Printed
	// localFiles is set if the output is files on the worker's disk.
	localFiles *localOutFiles
	// isUnreadTable means that the stage scans the files of a table other than the source, and that no step has read
	// them yet.
	isUnreadTable bool
	// checkedJSONObjects and unusedColumns become SqlStep.Members and SqlStep.Unread of the query that reads text
	// files.
	checkedJSONObjects, unusedColumns []string
	// windowColumns lists the columns that identify a stream's window, such as its start and its end. Any one of them
	// is enough.
	windowColumns []string
}

// arrowOutput describes Arrow records with the given columns.
func arrowOutput(columns []*workpb.Column) stepOutput {
	return stepOutput{format: pb.Format_FORMAT_ARROW, columns: format.ColumnsAfterRoundTrip(columns)}
}

// isText reports whether the output is lines, CSV or JSON.
func (o stepOutput) isText() bool {
	return formats.Lookup(o.format).IsText
}

// isProgramCSVOrJSON reports whether the output is the CSV or JSON that a program wrote.
func (o stepOutput) isProgramCSVOrJSON() bool {
	return !o.isUnreadSource && !o.isUnreadTable && formats.Lookup(o.format).SchemaSource == formats.InferredSchema
}

// stageBuilder turns the user's stages into the plan's stages and steps.
type stageBuilder struct {
	*planner
	userStageContext
	streamAnalysis

	stages []*workpb.StagePlan
	// currentStage is the stage that takes the next step. It is nil after a stage has ended.
	currentStage *workpb.StagePlan
	lastOutput   stepOutput
	// hidesBatchBoundaries means that the current stage has a query's result in several batches, whose boundaries must
	// stay hidden from the user's code.
	hidesBatchBoundaries bool
	// boundaryExposure says how much the user's code can see of the source's batch boundaries. It only ever increases.
	boundaryExposure boundaryExposure
	// needsRecordNumbers means that the positions of the source's text must be the numbers of its records.
	needsRecordNumbers bool
	// stagesBeforeAggregation is the number of stages, counted from the first, whose results a later step combines, as
	// in an aggregation.
	stagesBeforeAggregation int
	// hasOutputFilePerBatch means that one stage writes a separately named output file for each of its batches. The
	// field namedOutputStageIndex is the index of that stage.
	hasOutputFilePerBatch bool
	namedOutputStageIndex int
	// storedTablesByName has the tables that are outputs of stages, by lower-case name.
	storedTablesByName map[string]storedTable
	// sourceCopyStage is the number of the stage that copies a non-repeatable source; 0 if there is none.
	sourceCopyStage uint32
	// copiedTables are the tables, apart from the source, that a stage copies; see addInputCopyStages. In b.tables,
	// they are replaced by their stored copies.
	copiedTables []*workpb.Table
	// repartitionKeysByStage holds the stages whose only purpose is to partition a table by a key. Each maps to the
	// key's SQL.
	repartitionKeysByStage map[*workpb.StagePlan]string
	// volatileQueries are the queries that may return different rows each time they run.
	volatileQueries []*workpb.SqlStep
	// reorderingJoins are the stages whose joins may have changed the order of the records; see trackJoinReordering.
	reorderingJoins []*reorderingJoin
	// statefulQueries describes the queries, among those added so far, whose state an incremental job carries between
	// runs.
	statefulQueries []*bookmarkpb.CarriedQuery
}

// userStageContext describes the user's stage whose steps are currently being added to the plan.
type userStageContext struct {
	// stageName is the name that new stages of the plan get.
	stageName string
	// node is the graph node of the user's stage, and inputNode is the node that it reads. Before the first stage is
	// added, node is the source's node.
	node, inputNode *jobNode
	// nextUserStage is the user's stage that reads this stage's output. It is nil if the sink reads that output.
	nextUserStage *pb.Stage
}

// boundaryExposure says how much the user's code can see of where batches begin and end.
type boundaryExposure int

const (
	boundariesHidden       boundaryExposure = iota
	boundariesVisible                       // a function gets each batch in one call
	boundariesAffectResult                  // a program or a query over `batch` gives one result per batch
)

// exposeBatchBoundaries records that a step exposes batch boundaries to the user's code.
func (b *stageBuilder) exposeBatchBoundaries(exposure boundaryExposure) {
	b.boundaryExposure = max(b.boundaryExposure, exposure)
}

// isSingleBatchStage reports whether the latest stage runs as a single batch. All further steps are added to such a
// stage.
func (b *stageBuilder) isSingleBatchStage() bool {
	return len(b.stages) > 0 && lastOf(b.stages).GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE
}

func (p *planner) newStageBuilder() *stageBuilder {
	return &stageBuilder{
		planner:                p,
		userStageContext:       userStageContext{node: p.graph.source},
		lastOutput:             p.unreadSourceOutput(),
		hasOutputFilePerBatch:  jobspec.HasFilePerInput(p.spec),
		storedTablesByName:     map[string]storedTable{},
		repartitionKeysByStage: map[*workpb.StagePlan]string{},
	}
}

// unreadSourceOutput describes the source as the input of a first step.
func (p *planner) unreadSourceOutput() stepOutput {
	return stepOutput{format: source.StepInputFormat(p.plan.GetFormat()), columns: p.plan.GetColumns(), isUnreadSource: true}
}

// buildStages adds the steps of all the user's stages.
func (p *planner) buildStages(ctx context.Context) (*stageBuilder, error) {
	b := p.newStageBuilder()
	b.addInputCopyStages()
	if err := b.addNodes(ctx, p.graph.stages, nil); err != nil {
		return nil, err
	}

	// The last output is stored as a table, because it is an iteration's state. Begin a stage that reads it for
	// the sink.
	if b.node.storedColumns != nil {
		b.nextUserStage = nil
		if err := b.beginBranch(ctx, b.node, nil); err != nil {
			return nil, err
		}
	}

	if err := b.checkDoubtsFitOutputTable(ctx); err != nil {
		return nil, err
	}

	b.removeRedundantShuffles()
	for _, step := range b.repeatSteps() {
		b.hoistLoopInvariantStages(step)
	}
	return b, nil
}

// ensureStage returns the stage to which the next step is added. It begins a new stage if the last one has ended.
func (b *stageBuilder) ensureStage() *workpb.StagePlan {
	if b.currentStage == nil {
		b.currentStage = &workpb.StagePlan{
			Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.batchingPolicy(), InputFormat: b.lastOutput.format,
		}
		if len(b.stages) > 0 {
			b.currentStage.Input = workpb.StageInput_STAGE_INPUT_COLLECT
			b.currentStage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
		}
		b.stages = append(b.stages, b.currentStage)
	}
	if !b.keepsStageName() {
		b.currentStage.Name = b.stageName
	}
	return b.currentStage
}

// keepsStageName reports whether the current stage keeps its name when a query is added to it. It does if the user gave
// the name, and no other stage has that name.
func (b *stageBuilder) keepsStageName() bool {
	name := b.currentStage.GetName()
	// Unnamed stages have names such as "2" or "2.1".
	isUserSpecified := strings.Trim(name, "0123456789.") != "" && len(b.currentStage.GetSteps()) > 0
	elsewhere := slices.ContainsFunc(b.stages, func(s *workpb.StagePlan) bool { return s != b.currentStage && s.GetName() == name })
	return isUserSpecified && !elsewhere && b.node.stage.GetSql() != ""
}

// beginStage appends a stage whose inputs are already set, and makes it the current stage. The second argument
// describes the input of the stage's first step.
func (b *stageBuilder) beginStage(stage *workpb.StagePlan, in stepOutput) {
	stage.Name = b.stageName
	stage.InputFormat = in.format
	b.stages = append(b.stages, stage)
	b.currentStage = stage
	b.lastOutput = in
	b.hidesBatchBoundaries = false
}

// defaultPartitions is the default number of partitions of an exchange. The coordinator groups adjacent partitions
// into batches by their measured size.
const defaultPartitions = 1 << 14

// shufflePartitionCount returns the number of partitions of the job's exchanges.
func (b *stageBuilder) shufflePartitionCount() uint32 {
	return cmp.Or(b.spec.GetBatch().GetPartitions(), defaultPartitions)
}

// newPartitionedStage returns a stage without steps that reads partitions. If the job sets the number of partitions,
// each partition is one batch.
func (b *stageBuilder) newPartitionedStage(reads ...*workpb.StageRead) *workpb.StagePlan {
	cut := &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE}
	if n := b.spec.GetBatch().GetPartitions(); n > 0 {
		cut.Rule = workpb.CutRule_CUT_RULE_BATCHES
		cut.Size = int64(n)
	}
	return &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: b.shufflePartitionCount(), Cut: cut, Reads: reads}
}

// addStep appends a step to the current stage, and returns that stage. requires names the processor that a worker needs
// for the step, if any, and out describes the step's output.
func (b *stageBuilder) addStep(step *workpb.Step, requires string, out stepOutput) *workpb.StagePlan {
	stage := b.ensureStage()
	stage.Steps = append(stage.Steps, step)
	stage.Output = out.outputKind()
	b.lastOutput = out
	requireProcessor(stage, requires)
	return stage
}

// requireProcessor adds a processor to a stage's requirements.
func requireProcessor(stage *workpb.StagePlan, name string) {
	if name != "" && !slices.Contains(stage.GetRequires(), name) {
		stage.Requires = append(stage.Requires, name)
	}
}

// endStage ends the current stage: the next step reads all of its outputs at once.
func (b *stageBuilder) endStage() { b.currentStage = nil }

// collectIntoOneBatch makes all further steps run in one batch. If no step has read the source yet, the source is
// simply not cut. Otherwise a new stage collects the outputs so far.
func (b *stageBuilder) collectIntoOneBatch(reason string) {
	switch {
	case b.isSingleBatchStage():
	case b.currentStage == nil:
		b.ensureStage().Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
		b.currentStage.Reason = reason
	case len(b.currentStage.GetSteps()) == 0:
		b.makeStageSingleBatch()
		b.currentStage.Reason = reason
	default:
		b.endStage()
		b.ensureStage().Reason = reason
	}
}

// makeStageSingleBatch makes the current stage run as a single batch. The stage must not have any steps yet.
func (b *stageBuilder) makeStageSingleBatch() {
	stage := b.currentStage
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
	if in := stage.GetInput(); in == workpb.StageInput_STAGE_INPUT_PARTITIONS || in == workpb.StageInput_STAGE_INPUT_RECORDS {
		stage.Input = workpb.StageInput_STAGE_INPUT_COLLECT
		stage.Partitions = 0
		stage.Reads[0].Mode = workpb.ReadMode_READ_MODE_ALL
	}
}

// outputKind returns how the output is stored between stages.
func (o stepOutput) outputKind() workpb.OutputKind {
	switch {
	case o.isSortedKeyValues:
		return workpb.OutputKind_OUTPUT_KIND_SORTED
	case o.format == pb.Format_FORMAT_ARROW && o.framedOutput == nil:
		return workpb.OutputKind_OUTPUT_KIND_ARROW
	default:
		return workpb.OutputKind_OUTPUT_KIND_BYTES
	}
}

// appendStageReason adds a sentence to a stage's reason.
func appendStageReason(stage *workpb.StagePlan, reason string) {
	stage.Reason = joinReasons(stage.GetReason(), reason)
}

func joinReasons(a, b string) string {
	if a == "" || b == "" {
		return a + b
	}
	return a + "; " + b
}

// beginTableScan begins a stage that splits a table of files into batches.
func (b *stageBuilder) beginTableScan(t *workpb.Table) *workpb.StagePlan {
	scan := &workpb.Scan{Table: withoutFragments(t)}
	stage := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.batchingPolicy(), Scan: scan}
	b.beginStage(stage, stepOutput{format: source.StepInputFormat(t.GetFiles().GetFormat()), columns: t.GetColumns(), isUnreadTable: true})
	// Make any unknown JSON field an error, as it is when the table is read whole. "" stands for the top-level object.
	if b.lastOutput.format == pb.Format_FORMAT_JSON {
		b.lastOutput.checkedJSONObjects = append(format.ColumnNames(t.GetColumns()), "")
	}
	return stage
}

// beginSourceScan begins a stage that splits the job's source into batches.
func (b *stageBuilder) beginSourceScan() *workpb.StagePlan {
	stage := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: b.batchingPolicy()}
	in := b.unreadSourceOutput()
	if b.source.columns != nil {
		in.columns = b.source.columns
	}
	b.beginStage(stage, in)
	return stage
}

func withoutFragments(t *workpb.Table) *workpb.Table {
	bare := proto.CloneOf(t)
	bare.Files.Fragments = nil
	return bare
}

// scansJobSource reports whether a stage splits the job's source.
func scansJobSource(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE && stage.GetScan().GetTable() == nil
}

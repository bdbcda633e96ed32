package planner

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The coordinator's ledger decides how a failed invocation of a program affects the job. For example, a job may commit
// a partial result, unless a later step aggregates the results or the commit replaces existing data. This file supplies
// the facts for that decision, in StagePlan.invocations.

// invocationTraits describes how a stage runs its program, so that the ledger can handle a failed invocation. The
// stage's cut must be final. invocationTraits returns nil if the stage has no program, or if the ledger may split a
// failed batch in half.
func (b *stageBuilder) invocationTraits(index int) *workpb.InvocationTraits {
	stage := b.stages[index]
	cut := stage.GetCut()
	steps := stage.GetSteps()
	if !slices.ContainsFunc(steps, isOneShotProgram) {
		return nil
	}

	perRecord := slices.ContainsFunc(steps, func(s *workpb.Step) bool { return s.GetCommand().GetEach() })
	oneBatch := cut.GetRule() == workpb.CutRule_CUT_RULE_ONE
	perFile := cut.GetWholeFiles() && cut.GetMaxFiles() == 1 && b.source.traits.Layout != connector.LayoutMessages
	dividesSource := scansJobSource(stage) && !oneBatch
	if dividesSource && !perRecord && !perFile {
		return nil
	}

	perLine := steps[0].GetCommand().GetEach() && b.plan.GetFormat() != pb.Format_FORMAT_FILES
	isBatchOneFile := dividesSource && perFile && !perLine
	return &workpb.InvocationTraits{
		OfItems:        isBatchOneFile || hasSingleRecordBatches(stage),
		Combined:       index < b.stagesBeforeAggregation,
		ReplacesOutput: b.replacesOutput,
	}
}

func isOneShotProgram(s *workpb.Step) bool {
	return s.GetCommand() != nil && !s.GetCommand().GetOptions().GetWarm()
}

// combinesItems reports whether one result of the node that was just added can depend on several input items, as in an
// aggregation.
func (b *stageBuilder) combinesItems(n *jobNode) bool {
	isOtherStage := func(read *jobNode) bool { return read.stage != nil && read != b.inputNode }
	switch s := n.stage; {
	case !jobspec.IsForwardExchange(s.GetExchange()), slices.ContainsFunc(n.dependencies, isOtherStage):
		return true
	case len(s.GetPythonOptions().GetGroupBy()) > 0, jobspec.HasKeyedState(s.GetPythonOptions()):
		return true
	case n.queryAnalysis != nil && !n.queryAnalysis.ReadsBatchTable:
		return n.queryAnalysis.Kind != sqlsplit.PerBatch
	case s.GetFunction() != "":
		info, _ := b.lookupGoFunction(s.GetFunction()) // can't fail: addGoFunction has already found the function
		return info.IsKeyed
	default: // a program combines items if it reads all of them in one batch
		return s.GetPython() == "" && jobspec.StageInvocationMode(b.spec, s) == jobspec.InvokePerBatch && b.isSingleBatchStage()
	}
}

// wouldReplaceExistingData reports whether a job that runs a program may delete existing data when it commits. That is
// the case if the job overwrites its output, and the output is not empty.
func (p *planner) wouldReplaceExistingData(ctx context.Context) bool {
	mode := jobspec.SinkIfExists(p.spec.GetSink())
	overwrites := mode == pb.IfExists_IF_EXISTS_OVERWRITE || mode == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
	if !overwrites || !jobspec.HasProgram(p.spec) {
		return false
	}
	// The output has data exactly if a job that requires an empty output would be refused.
	to := proto.CloneOf(p.sinkTraits.SinkRequiringEmpty)
	to.Format = jobspec.OutputTableFormat(p.spec.GetSink())
	failIfNotEmptyJob := &workpb.JobContext{JobId: p.job.GetJobId(), Spec: &pb.JobSpec{Sink: to}}
	return p.deps.connectorEnv().NewSink(failIfNotEmptyJob).Check(ctx) != nil
}

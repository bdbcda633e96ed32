package planner

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The ledger decides how a failed invocation of a program affects the job. This file supplies the information for that
// decision, in StagePlan.invocations.

// invocationsOf describes how a stage runs its program, so that the ledger can handle a failed invocation. The stage's cut must
// be final. invocationsOf returns nil if the stage has no program, or if the ledger may split a failed batch in half.
func (b *builder) invocationsOf(index int) *workpb.InvocationTraits {
	stage := b.stages[index]
	cut := stage.GetCut()
	steps := stage.GetSteps()
	if !slices.ContainsFunc(steps, isColdProgram) {
		return nil
	}
	perRecord := slices.ContainsFunc(steps, func(s *workpb.Step) bool { return s.GetCommand().GetEach() })
	oneBatch := cut.GetRule() == workpb.CutRule_CUT_RULE_ONE
	perFile := cut.GetWholeFiles() && cut.GetMaxFiles() == 1 && b.source.traits.Layout != connector.Messages
	hasRecords := scansInput(stage) && !oneBatch
	if hasRecords && !perRecord && !perFile {
		return nil
	}
	perLine := steps[0].GetCommand().GetEach() && b.plan.GetFormat() != pb.Format_FORMAT_FILES
	isFile := hasRecords && perFile && !perLine
	return &workpb.InvocationTraits{OfItems: isFile || hasOneRecord(stage), Combined: index < b.combined, ReplacesOutput: b.replacesOutput}
}

func isColdProgram(s *workpb.Step) bool {
	return s.GetCommand() != nil && !s.GetCommand().GetOptions().GetWarm()
}

// combines reports whether one result of the node that was just added can depend on several input items, as in an
// aggregation.
func (b *builder) combines(n *node) bool {
	isOtherStage := func(read *node) bool { return read.stage != nil && read != b.input }
	switch s := n.stage; {
	case !jobspec.Forwards(s.GetExchange()), slices.ContainsFunc(n.reads, isOtherStage), len(s.GetPythonOptions().GetGroupBy()) > 0:
		return true
	case jobspec.HasState(s.GetPythonOptions()):
		return true
	case n.derived != nil && !n.derived.PerMicroBatch:
		return n.derived.Kind != derive.Direct
	case s.GetFunction() != "":
		info, _ := b.function(s.GetFunction()) // can't fail: addFunction has already found the function
		return info.Keyed
	default:
		return s.GetPython() == "" && jobspec.InvocationsOf(b.spec, s) == jobspec.InvocationsPerBatch && b.isOneBatch()
	}
}

// wouldReplace reports whether a job that runs a program may delete existing data when it commits. That is the
// case if the job overwrites its output, and the output is not empty.
func (p *planner) wouldReplace(ctx context.Context) bool {
	mode := jobspec.IfExistsOf(p.spec.GetSink())
	overwrites := mode == pb.IfExists_IF_EXISTS_OVERWRITE || mode == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
	if !overwrites || !jobspec.HasProgram(p.spec) {
		return false
	}
	to := proto.CloneOf(p.writes.IfEmpty)
	to.Format = jobspec.TableFormat(p.spec.GetSink())
	careful := &workpb.JobContext{JobId: p.job.GetJobId(), Spec: &pb.JobSpec{Sink: to}}
	return p.deps.env().SinkOf(careful).Check(ctx) != nil
}

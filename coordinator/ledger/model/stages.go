package model

import (
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file answers questions about the stages of a plan. A scanning stage reads fragments, such as files. Any stage
// may also have reads, each of which brings it the outputs of earlier stages. Stage numbers begin at 1, so stage n is
// Plan.Stages[n-1].

// DividesRecordsAmongBatches reports whether a read divides its records among the batches, so that each record goes to
// only one batch.
func DividesRecordsAmongBatches(r *workpb.StageRead) bool { return !r.Mode.IsAll() }

// DividesRecordsByKey reports whether a read divides its records by their keys.
func DividesRecordsByKey(r *workpb.StageRead) bool {
	return r.Mode == workpb.ReadMode_READ_MODE_HASH || r.Mode == workpb.ReadMode_READ_MODE_RANGE
}

// HasKeySortedOutput reports whether a stage's outputs are sorted by a key. It is false for nil.
func HasKeySortedOutput(s *workpb.StagePlan) bool {
	return s.GetOutput() == workpb.OutputKind_OUTPUT_KIND_KEYED
}

// IsScanStage reports whether a stage reads fragments. It returns false for nil, which stands for the planning stage.
func IsScanStage(s *workpb.StagePlan) bool {
	return s != nil && s.Input.IsSource()
}

// ReadsJobInput reports whether the batches of one of a plan's stages are those that the user sees as reading the job's
// input, to which the job's delay applies. These are usually the scanning stages. However, if the job's first step can't
// read the source directly, a scanning stage only copies the input, and that step's own stage counts instead.
func ReadsJobInput(p *workpb.Plan, s *workpb.StagePlan) bool {
	readsCopiedInput := func(s *workpb.StagePlan) bool {
		return ReadsUpstreamRecords(s) && slices.ContainsFunc(s.Steps, func(step *workpb.Step) bool { return step.JobStage == 1 })
	}
	return readsCopiedInput(s) || IsScanStage(s) && !slices.ContainsFunc(p.GetStages(), readsCopiedInput)
}

// ReadsUpstreamRecords reports whether a stage's positions are the records of earlier stages. It is false for nil.
func ReadsUpstreamRecords(s *workpb.StagePlan) bool {
	return s.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// PositionsIdentifyRecords reports whether a stage's positions identify records. Only such a stage can dead-letter a
// single bad record.
func PositionsIdentifyRecords(s *workpb.StagePlan) bool {
	return IsScanStage(s) || ReadsUpstreamRecords(s)
}

// ReadsShufflePartitions reports whether a stage's positions are partitions. It is false for nil.
func ReadsShufflePartitions(s *workpb.StagePlan) bool {
	return s.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS
}

// RunsUserCode reports whether a stage runs a program or a function.
func RunsUserCode(s *workpb.StagePlan) bool {
	isUserCode := func(name string) bool {
		return strings.HasPrefix(name, "command:") || strings.HasPrefix(name, protocol.FunctionPrefix) || strings.HasPrefix(name, "python:")
	}
	return slices.ContainsFunc(s.Requires, isUserCode)
}

// ScannedFragmentRange returns the indexes [first, end) of the fragments that a scanning stage reads. fragmentCount is
// the number of fragments in the plan. The stage's position 0 is the start of the fragment at index first.
func ScannedFragmentRange(s *workpb.StagePlan, fragmentCount int) (first, end int) {
	if s.Scan == nil {
		return 0, fragmentCount
	}
	return int(s.Scan.First), int(s.Scan.First) + int(s.Scan.Count)
}

// ScannedFragments yields the fragments that a scanning stage reads. It works like Fragments, except that the stage's
// first fragment has the index 0.
func ScannedFragments(p *workpb.Plan, s *workpb.StagePlan) iter.Seq2[int, *workpb.Fragment] {
	first, end := ScannedFragmentRange(s, FragmentCount(p))
	return func(yield func(int, *workpb.Fragment) bool) {
		for i, f := range Fragments(p) {
			if i < first {
				continue
			}
			if i >= end || !yield(i-first, f) {
				return
			}
		}
	}
}

// StageReads returns the inputs that a stage reads from earlier stages. Stages are numbered from 1. A stage that names
// no input reads all outputs of the previous stage.
func StageReads(p *workpb.Plan, stage int) []*workpb.StageRead {
	if s := p.Stages[stage-1]; IsScanStage(s) || len(s.Reads) > 0 {
		return s.Reads
	}
	return []*workpb.StageRead{{Stages: []uint32{uint32(stage - 1)}}}
}

// ReadsPreviousStageInOneBatch reports whether a stage is one batch that reads only the previous stage.
func ReadsPreviousStageInOneBatch(p *workpb.Plan, stage int) bool {
	reads := StageReads(p, stage)
	if p.Stages[stage-1].Input != workpb.StageInput_STAGE_INPUT_COLLECT || len(reads) != 1 {
		return false
	}
	return reads[0].Table == "" && slices.Equal(reads[0].Stages, []uint32{uint32(stage - 1)})
}

// WithStagesReplacedAfter returns a plan that has the first n stages of p, followed by tail.
func WithStagesReplacedAfter(p *workpb.Plan, n int, tail []*workpb.StagePlan) *workpb.Plan {
	q := ShallowCopy(p)
	q.Stages = slices.Concat(p.Stages[:n], tail)
	if q.Original == nil {
		q.Original = p.Stages
	}
	return q
}

// PlanBeforeReplanning returns a plan in its original form, before any stage that replans replaced the later stages.
func PlanBeforeReplanning(p *workpb.Plan) *workpb.Plan {
	if p.Original != nil {
		p = ShallowCopy(p)
		p.Stages = p.Original
		p.Original = nil
	}
	return p
}

// HaveSameStageGraph reports whether two plans have the same stages with the same inputs.
func HaveSameStageGraph(p, q *workpb.Plan) bool {
	sameRead := func(a, b *workpb.StageRead) bool { return a.Mode == b.Mode && slices.Equal(a.Stages, b.Stages) }
	return slices.EqualFunc(p.Stages, q.Stages, func(a, b *workpb.StagePlan) bool {
		aFirst, aEnd := ScannedFragmentRange(a, FragmentCount(p))
		bFirst, bEnd := ScannedFragmentRange(b, FragmentCount(p))
		sameScan := IsScanStage(a) == IsScanStage(b) && aFirst == bFirst && aEnd == bEnd
		return sameScan && a.Partitions == b.Partitions && slices.EqualFunc(a.Reads, b.Reads, sameRead)
	})
}

// CallsGoFunction reports whether any stage of a plan requires a Go function.
func CallsGoFunction(p *workpb.Plan) bool {
	isFunction := func(required string) bool { return strings.HasPrefix(required, protocol.FunctionPrefix) }
	return slices.ContainsFunc(p.GetStages(), func(s *workpb.StagePlan) bool { return slices.ContainsFunc(s.Requires, isFunction) })
}

// ChangedGoFunction returns the name of a Go function whose key, value or result columns differ between two plans of a
// job, or "" if there is none.
func ChangedGoFunction(before, after *workpb.Plan) string {
	for _, stage := range before.Stages {
		for _, required := range stage.Requires {
			name, isFunction := protocol.ParseFunctionRequirement(required)
			requiresSame := func(s *workpb.StagePlan) bool { return slices.Contains(s.Requires, required) }
			if isFunction && !slices.ContainsFunc(after.Stages, requiresSame) {
				return name
			}
		}
	}
	return ""
}

// StageLabel returns the name of a stage for the user. Stages count from 1. The planner can turn one stage of a job
// into several stages with the same name. If the name is not unique, the label includes the stage's number in the
// plan.
func StageLabel(p *workpb.Plan, stage int) string {
	name := p.Stages[stage-1].Name
	if _, err := strconv.Atoi(name); err == nil { // a numeric name could be mistaken for the stage's number
		return strconv.Itoa(stage)
	}

	hasName := func(s *workpb.StagePlan) bool { return s.Name == name }
	if slices.ContainsFunc(p.Stages[:stage-1], hasName) || slices.ContainsFunc(p.Stages[stage:], hasName) {
		return strconv.Itoa(stage) + " (" + name + ")"
	}
	return name
}

// SendsResultToSink reports whether a stage sends the job's result to a sink that has no staging area.
func SendsResultToSink(s *workpb.StagePlan) bool {
	return s.GetCommits() && len(s.Steps) > 0 && s.Steps[0].GetCommit().GetPhase() == workpb.CommitPhase_COMMIT_PHASE_SEND
}

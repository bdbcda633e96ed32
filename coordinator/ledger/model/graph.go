package model

import (
	"iter"
	"slices"
	"strconv"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Divided reports whether a read divides its records among the batches, so that each record goes to only one
// batch.
func Divided(r *workpb.Read) bool { return !r.Mode.IsAll() }

// ByKey reports whether a read divides its records by their keys.
func ByKey(r *workpb.Read) bool {
	return r.Mode == workpb.ReadMode_READ_MODE_HASH || r.Mode == workpb.ReadMode_READ_MODE_RANGE
}

// Keyed reports whether a stage's outputs are sorted by a key. It is false for nil.
func Keyed(s *workpb.StagePlan) bool { return s.GetOutput() == workpb.OutputKind_OUTPUT_KIND_KEYED }

// Scans reports whether a stage reads fragments. It returns false for nil, which stands for the planning stage.
func Scans(s *workpb.StagePlan) bool {
	return s != nil && s.Input.IsSource()
}

// OverRecords reports whether a stage's positions are the records of earlier stages. It is false for nil.
func OverRecords(s *workpb.StagePlan) bool {
	return s.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// HasRecords reports whether a stage's positions identify records. Only such a stage can dead-letter a single bad
// record.
func HasRecords(s *workpb.StagePlan) bool { return Scans(s) || OverRecords(s) }

// Partitioned reports whether a stage's positions are partitions. It is false for nil.
func Partitioned(s *workpb.StagePlan) bool {
	return s.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS
}

// RunsUsersCode reports whether a stage runs a program or a function.
func RunsUsersCode(s *workpb.StagePlan) bool {
	usersCode := func(name string) bool {
		return strings.HasPrefix(name, "command:") || strings.HasPrefix(name, "function:") || strings.HasPrefix(name, "python:")
	}
	return slices.ContainsFunc(s.Requires, usersCode)
}

// ScanOf returns the indexes [first, end) of the fragments that a scanning stage reads. The argument count is the
// number of fragments in the plan. The stage's position 0 is the start of the fragment at index first.
func ScanOf(s *workpb.StagePlan, count int) (first, end int) {
	if s.Scan == nil {
		return 0, count
	}
	return int(s.Scan.First), int(s.Scan.First) + int(s.Scan.Count)
}

// Scanned yields the fragments that a scanning stage reads. It works like Fragments, except that the stage's first
// fragment has the index 0.
func Scanned(p *workpb.Plan, s *workpb.StagePlan) iter.Seq2[int, *workpb.Fragment] {
	first, end := ScanOf(s, Count(p))
	return func(yield func(int, *workpb.Fragment) bool) {
		for i, f := range Fragments(p) {
			if i >= end || i >= first && !yield(i-first, f) {
				return
			}
		}
	}
}

// Reads returns the inputs that a stage reads from earlier stages. Stages are numbered from 1. A stage that names
// no input reads all outputs of the previous stage.
func Reads(p *workpb.Plan, stage int) []*workpb.Read {
	if s := p.Stages[stage-1]; Scans(s) || len(s.Reads) > 0 {
		return s.Reads
	}
	return []*workpb.Read{{Stages: []uint32{uint32(stage - 1)}}}
}

// Collects reports whether a stage is one batch that reads only the previous stage.
func Collects(p *workpb.Plan, stage int) bool {
	reads := Reads(p, stage)
	if p.Stages[stage-1].Input != workpb.StageInput_STAGE_INPUT_COLLECT || len(reads) != 1 {
		return false
	}
	return reads[0].Table == "" && slices.Equal(reads[0].Stages, []uint32{uint32(stage - 1)})
}

// WithTail returns a plan that has the first n stages of p, followed by tail.
func WithTail(p *workpb.Plan, n int, tail []*workpb.StagePlan) *workpb.Plan {
	q := Copy(p)
	q.Stages = slices.Concat(p.Stages[:n], tail)
	if q.Original == nil {
		q.Original = p.Stages
	}
	return q
}

// AsPlanned returns a plan in its original form, before any stage that replans replaced the later stages.
func AsPlanned(p *workpb.Plan) *workpb.Plan {
	if p.Original != nil {
		p = Copy(p)
		p.Stages = p.Original
		p.Original = nil
	}
	return p
}

// SameGraph reports whether two plans have the same stages with the same inputs.
func SameGraph(p, q *workpb.Plan) bool {
	sameRead := func(a, b *workpb.Read) bool { return a.Mode == b.Mode && slices.Equal(a.Stages, b.Stages) }
	return slices.EqualFunc(p.Stages, q.Stages, func(a, b *workpb.StagePlan) bool {
		aFirst, aEnd := ScanOf(a, Count(p))
		bFirst, bEnd := ScanOf(b, Count(p))
		sameScan := Scans(a) == Scans(b) && aFirst == bFirst && aEnd == bEnd
		return sameScan && a.Partitions == b.Partitions && slices.EqualFunc(a.Reads, b.Reads, sameRead)
	})
}

// Label returns the name of a stage for the user. Stages count from 1. The planner can turn one stage of a job
// into several stages with the same name. If the name is not unique, the label includes the stage's number in the
// plan.
func Label(p *workpb.Plan, stage int) string {
	name := p.Stages[stage-1].Name
	same := func(s *workpb.StagePlan) bool { return s.Name == name }
	if _, err := strconv.Atoi(name); err == nil {
		return strconv.Itoa(stage)
	}
	if slices.ContainsFunc(p.Stages[:stage-1], same) || slices.ContainsFunc(p.Stages[stage:], same) {
		return strconv.Itoa(stage) + " (" + name + ")"
	}
	return name
}

// Sends reports whether a stage sends the job's result to a sink that has no staging area.
func Sends(s *workpb.StagePlan) bool {
	return s.GetCommits() && len(s.Steps) > 0 && s.Steps[0].GetCommit().GetPhase() == workpb.CommitPhase_COMMIT_PHASE_SEND
}

package plan

import (
	"iter"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Read is an edge of a plan's graph: a stage reads the outputs of earlier stages.
type Read struct {
	// Stages are numbered from 1. Their outputs are concatenated in this order.
	Stages []int
	Mode   pb.ReadMode
	// Table: the outputs go to Lease.Tables. Otherwise they go to Lease.Inputs.
	Table bool
}

// Divided reports whether each record goes to only one batch.
func (r Read) Divided() bool { return r.Mode > pb.ReadMode_READ_MODE_ALL }

// Scan is the fragments that a stage reads. The stage's positions start at 0 in the first one.
type Scan struct {
	First, Count int
	// Unit is the unit of a table's fragments, which a file list doesn't record. It is unspecified
	// for the job's source.
	Unit pb.Unit
}

// Scans reports whether the stage reads fragments. It is false for nil, the planning stage.
func (s *Stage) Scans() bool { return s != nil && s.Input <= pb.StageInput_STAGE_INPUT_SOURCE }

// Partitioned reports whether the stage's positions are partitions. It is false for nil.
func (s *Stage) Partitioned() bool {
	return s != nil && s.Input == pb.StageInput_STAGE_INPUT_PARTITIONS
}

// ScanOf returns the fragments of a scanning stage.
func (p *Plan) ScanOf(s *Stage) Scan {
	if s.Scan != nil {
		return *s.Scan
	}
	return Scan{Count: p.Count()}
}

// In yields the fragments of a scan as All does, but numbered from 0.
func (p *Plan) In(scan Scan) iter.Seq2[int, Fragment] {
	return func(yield func(int, Fragment) bool) {
		for i, f := range p.All() {
			if i -= scan.First; i >= scan.Count || i >= 0 && !yield(i, f) {
				return
			}
		}
	}
}

// Reads returns the reads of a stage, numbered from 1. A stage that names no input reads all
// outputs of the previous stage.
func (p *Plan) Reads(stage int) []Read {
	if s := &p.Stages[stage-1]; s.Scans() || len(s.Reads) > 0 {
		return s.Reads
	}
	return []Read{{Stages: []int{stage - 1}}}
}

// Collects reports whether a stage is one batch that reads only the previous stage.
func (p *Plan) Collects(stage int) bool {
	reads := p.Reads(stage)
	return p.Stages[stage-1].Input == pb.StageInput_STAGE_INPUT_COLLECT && len(reads) == 1 && !reads[0].Table && slices.Equal(reads[0].Stages, []int{stage - 1})
}

// WithTail returns a plan in which tail replaces the stages after the first n.
func (p *Plan) WithTail(n int, tail []Stage) *Plan {
	q := *p
	q.Stages = slices.Concat(p.Stages[:n], tail)
	if q.Original == nil {
		q.Original = p.Stages
	}
	return &q
}

// AsPlanned returns the plan as it was before any stage replaced its tail.
func (p *Plan) AsPlanned() *Plan {
	q := *p
	if q.Original != nil {
		q.Stages, q.Original = q.Original, nil
	}
	return &q
}

// SameGraph reports whether two plans have the same stages with the same inputs.
func (p *Plan) SameGraph(q *Plan) bool {
	sameRead := func(a, b Read) bool { return a.Mode == b.Mode && slices.Equal(a.Stages, b.Stages) }
	return slices.EqualFunc(p.Stages, q.Stages, func(a, b Stage) bool {
		return a.Scans() == b.Scans() && a.Partitions == b.Partitions && p.ScanOf(&a) == p.ScanOf(&b) && slices.EqualFunc(a.Reads, b.Reads, sameRead)
	})
}

// isGraph reports whether the plan is more than one scan of all fragments and a chain of collects.
func (p *Plan) isGraph() bool {
	for i := range p.Stages {
		if s := &p.Stages[i]; len(s.Reads) > 0 || s.Scan != nil || s.Replans || i > 0 && s.Input != pb.StageInput_STAGE_INPUT_COLLECT {
			return true
		}
	}
	return false
}

// Label names a stage, from 1, for the user. One stage of a job can become several of its plan, so
// the label has the stage's number in the plan unless the user's name for it is unique.
func (p *Plan) Label(stage int) string {
	name := p.Stages[stage-1].Name
	same := func(s Stage) bool { return s.Name == name }
	if _, err := strconv.Atoi(name); err == nil {
		return strconv.Itoa(stage)
	}
	if slices.ContainsFunc(p.Stages[:stage-1], same) || slices.ContainsFunc(p.Stages[stage:], same) {
		return strconv.Itoa(stage) + " (" + name + ")"
	}
	return name
}

package wire

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Plan converts a worker's plan. It modifies the message, so don't use that afterwards. It rejects
// unknown enum values; the ledger checks the rest.
func Plan(m *pb.Plan) (*plan.Plan, error) {
	if err := checkEnums(m); err != nil {
		return nil, err
	}
	p := &plan.Plan{
		Fragments: make([]plan.Fragment, len(m.GetFragments())),
		List:      fileList(m.GetFileList()),
		Stages:    make([]plan.Stage, len(m.GetStages())),
	}
	for i, f := range m.GetFragments() {
		p.Fragments[i] = fragment(f)
	}
	for i, s := range m.GetStages() {
		p.Stages[i] = stage(s)
	}
	m.Fragments, m.FileList, m.Stages = nil, nil, nil
	p.Payload = Marshal(m)
	return p, nil
}

func fragment(f *pb.Fragment) plan.Fragment {
	cuts := f.GetCuts()
	f.Cuts = nil // the ledger keeps them, and no worker needs them
	return plan.Fragment{
		Unit:      f.GetUnit(),
		Whole:     f.GetWhole(),
		Extent:    f.GetExtent(),
		SizeBytes: f.GetSizeBytes(),
		Cuts:      cuts,
		Unindexed: unindexed(f),
		Payload:   Marshal(f),
	}
}

// unindexed returns the retired field 12 of a fragment, which only older workers set.
func unindexed(f *pb.Fragment) int64 {
	unknown := f.ProtoReflect().GetUnknown()
	if number, kind, n := protowire.ConsumeTag(unknown); number == 12 && kind == protowire.VarintType {
		positions, _ := protowire.ConsumeVarint(unknown[n:])
		return int64(positions)
	}
	return 0
}

func stage(s *pb.StagePlan) plan.Stage {
	return plan.Stage{
		Name:        s.GetName(),
		Input:       s.GetInput(),
		Cut:         s.GetCut(),
		Scan:        scan(s.GetScan()),
		Reads:       reads(s.GetReads()),
		Partitions:  int(s.GetPartitions()),
		Replans:     s.GetReplans(),
		Requires:    s.GetRequires(),
		Output:      s.GetOutput(),
		Mergeable:   mergeable(s),
		PrefixLimit: s.PrefixLimit,
		Commits:     s.GetCommits(),
		Payload:     Marshal(s),
	}
}

// scan converts a stage's fragments, or nil.
func scan(m *pb.Scan) *plan.Scan {
	if m == nil {
		return nil
	}
	s := &plan.Scan{First: int(m.GetFirst()), Count: int(m.GetCount())}
	switch m.GetTable().GetFiles().GetFormat() {
	case pb.Format_FORMAT_UNSPECIFIED:
	case pb.Format_FORMAT_PARQUET, pb.Format_FORMAT_ARROW:
		s.Unit = pb.Unit_UNIT_ROWS
	default:
		s.Unit = pb.Unit_UNIT_BYTES
	}
	return s
}

func reads(list []*pb.Read) (out []plan.Read) {
	for _, m := range list {
		r := plan.Read{Mode: m.GetMode(), Table: m.GetTable() != ""}
		for _, n := range m.GetStages() {
			r.Stages = append(r.Stages, int(n))
		}
		out = append(out, r)
	}
	return out
}

// mergeable reports whether a stage has a combine step for neighbouring outputs. Merging other
// outputs would only copy them.
func mergeable(s *pb.StagePlan) bool { return s.GetCombine() != nil }

// Fragment decodes a fragment that Plan encoded. It has no cuts.
func Fragment(b []byte) *pb.Fragment { return unmarshal[pb.Fragment](b) }

// Stage decodes a stage that Plan encoded.
func Stage(b []byte) *pb.StagePlan { return unmarshal[pb.StagePlan](b) }

// Shared decodes the plan's payload, which has no fragments or stages.
func Shared(b []byte) *pb.Plan { return unmarshal[pb.Plan](b) }

// WithStages decodes the plan's payload and its stages.
func WithStages(p *plan.Plan) *pb.Plan {
	m := Shared(p.Payload)
	for i := range p.Stages {
		m.Stages = append(m.Stages, Stage(p.Stages[i].Payload))
	}
	return m
}

// checkEnums rejects a plan with an unknown enum value, which the conversion could turn into
// another value.
func checkEnums(p *pb.Plan) error {
	if unit := p.GetFileList().GetUnit(); pb.Unit_name[int32(unit)] == "" {
		return fmt.Errorf("the files have a unit of number %d: the worker that planned them is newer than its coordinator", unit)
	}
	for _, f := range p.GetFragments() {
		if pb.Unit_name[int32(f.GetUnit())] == "" {
			return fmt.Errorf("fragment %s has a unit of number %d: the worker that planned it is newer than its coordinator", f.GetPath(), f.GetUnit())
		}
	}
	unknownMode := func(r *pb.Read) bool { return pb.ReadMode_name[int32(r.GetMode())] == "" }
	for _, s := range p.GetStages() {
		if pb.StageInput_name[int32(s.GetInput())] == "" || slices.ContainsFunc(s.GetReads(), unknownMode) ||
			pb.OutputKind_name[int32(s.GetOutput())] == "" ||
			pb.CutRule_name[int32(s.GetCut().GetRule())] == "" {
			return fmt.Errorf("stage %s has an input, output or cut that is not known: the worker that planned it is newer than its coordinator", s.GetName())
		}
	}
	return nil
}

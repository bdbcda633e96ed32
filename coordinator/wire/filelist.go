package wire

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// fileList converts a worker's file list, or nil.
func fileList(m *pb.FileList) *plan.FileList {
	if m == nil {
		return nil
	}
	return &plan.FileList{
		Object: m.GetObject(), Length: m.GetObjectBytes(), Sum: m.GetSha256(), Files: int(m.GetFiles()),
		Unit: m.GetUnit(), Layout: m.GetLayout(),
	}
}

// FileList returns a plan's file list without its layout. It is nil if there is no plan or no list.
func FileList(p *plan.Plan) *pb.FileList {
	if p == nil || p.List == nil {
		return nil
	}
	return &pb.FileList{Object: p.List.Object, ObjectBytes: p.List.Length, Sha256: p.List.Sum, Files: int64(p.List.Files)}
}

// ListedInput returns the first and last split of a failed batch, if its files are in a file list.
func ListedInput(v *state.Fault) (ends []*pb.Split) {
	if v == nil {
		return nil
	}
	for _, in := range v.Inputs {
		if len(in.Fragment) == 0 {
			ends = append(ends, &pb.Split{Fragment: uint32(in.Index), From: in.From, To: in.To})
		}
	}
	return ends
}

// numbered describes a batch by the numbers of its files, from 1.
func numbered(ends []*pb.Split) string {
	first, last := ends[0].GetFragment()+1, ends[len(ends)-1].GetFragment()+1
	if first == last {
		return fmt.Sprintf("file %d of the job", first)
	}
	return fmt.Sprintf("files %d to %d of the job", first, last)
}

// NamedFailure returns why a job failed, with the names of the batch's first splits.
func NamedFailure(v state.Fault, splits []*pb.Split) *pb.Failure {
	v.Inputs = nil
	for _, s := range splits {
		v.Inputs = append(v.Inputs, state.Input{Fragment: Marshal(s.GetSource()), From: s.GetFrom(), To: s.GetTo()})
	}
	return failure(&v)
}

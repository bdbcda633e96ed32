// Package model has the ledger's identifiers, and helper functions that inspect plans, leases and outcomes. Plans,
// leases and outcomes are the protobuf messages of proto/. For the parts that the ledger compares or adds up, the
// package also has compact Go types. It decides nothing, except whether a plan is valid.
//
// A message must never be modified once it is part of a fact, because the state, snapshots, leases and views all
// share it across goroutines.
//
// This package is not part of the public API, and makes no compatibility promise.
package model

import (
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ShallowCopy returns a shallow copy of a message. The caller may replace the copy's fields, but must not append to its
// lists, because their contents are shared with the original.
func ShallowCopy[M proto.Message](m M) M {
	from := m.ProtoReflect()
	to := from.New()
	from.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		to.Set(f, v)
		return true
	})
	to.SetUnknown(from.GetUnknown())
	return to.Interface().(M)
}

// MustMarshal encodes a message. Equal messages give equal bytes. It panics if a string field is not valid UTF-8. The
// fields in facts.proto are exempt from that check.
func MustMarshal(m proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("model: encode %T: %v", m, err)) // can't happen: decoding has checked the UTF-8
	}
	return b
}

// FragmentCount returns the number of fragments in a plan, whether they are inline or in a file list.
func FragmentCount(p *workpb.Plan) int {
	if p.FileList != nil {
		return int(p.FileList.Files)
	}
	return len(p.Fragments)
}

// Fragments yields a plan's fragments. A fragment from a file list has only the fields that cutting needs, and is
// valid only until the next fragment is yielded. The sequence ends early if the list's layout is malformed.
func Fragments(p *workpb.Plan) iter.Seq2[int, *workpb.Fragment] {
	if p.FileList == nil {
		return slices.All(p.Fragments)
	}
	return func(yield func(int, *workpb.Fragment) bool) {
		layout := fileListDecoder{rest: p.FileList.Layout}
		f := &workpb.Fragment{Unit: p.FileList.Unit}
		for i := 0; len(layout.rest) > 0; i++ {
			layout.readFragment(f)
			if layout.isMalformed || !yield(i, f) {
				return
			}
		}
	}
}

// fileListDecoder decodes the layout of a file list, which is a sequence of varints. Each fragment has its extent, its
// size, a header, and then the distance of each cut point from the previous one. The header's lowest bit is
// Fragment.Whole, and its other bits are the number of cut points.
type fileListDecoder struct {
	rest        []byte
	isMalformed bool
}

// readFragment overwrites f with the next fragment.
func (d *fileListDecoder) readFragment(f *workpb.Fragment) {
	f.Extent = d.readVarint()
	f.SizeBytes = d.readVarint()
	header := d.readVarint()
	f.Whole = header&1 != 0
	cutCount := header >> 1

	f.Cuts = f.Cuts[:0]
	for at := int64(0); !d.isMalformed && int64(len(f.Cuts)) < cutCount; {
		at += d.readVarint()
		f.Cuts = append(f.Cuts, at)
		if len(f.Cuts) > jobspec.MaxBatches {
			d.isMalformed = true
		}
	}
}

func (d *fileListDecoder) readVarint() int64 {
	value, n := binary.Uvarint(d.rest)
	if n <= 0 {
		d.isMalformed = true
		return 0
	}
	d.rest = d.rest[n:]
	return int64(value)
}

// WithoutCutPoints returns a fragment without its list of cuts. Workers and clients receive fragments in this form.
func WithoutCutPoints(f *workpb.Fragment) *workpb.Fragment {
	if len(f.Cuts) > 0 {
		f = ShallowCopy(f)
		f.Cuts = nil
	}
	return f
}

// HasIndivisibleBatches reports whether a stage's batches must never be split, even after a failure.
func HasIndivisibleBatches(s *workpb.StagePlan) bool {
	return s.Cut.GetRule() == workpb.CutRule_CUT_RULE_ONE || s.Cut.GetSerial()
}

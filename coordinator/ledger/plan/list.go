package plan

import (
	"encoding/binary"
	"iter"
	"slices"

	"github.com/vmihailenco/msgpack/v5"
	"github.com/vmihailenco/msgpack/v5/msgpcode"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// FileList names the store object that holds the fragments of a large plan.
type FileList struct {
	Object string
	Length int64  // of the object, in bytes
	Sum    []byte // its hash
	Files  int
	Unit   pb.Unit
	// Layout is what cutting needs of each fragment, encoded as in proto/. It is dropped when the
	// job can't run again.
	Layout []byte
}

// Count returns the number of fragments, inline or listed.
func (p *Plan) Count() int {
	if p.List != nil {
		return p.List.Files
	}
	return len(p.Fragments)
}

// All yields the fragments, inline or listed. A listed one has no Payload, and its Cuts are valid
// only until the next one. The sequence ends early if the layout is malformed.
func (p *Plan) All() iter.Seq2[int, Fragment] {
	if p.List == nil {
		return slices.All(p.Fragments)
	}
	return func(yield func(int, Fragment) bool) {
		rest, valid := p.List.Layout, true
		next := func() int64 {
			value, n := binary.Uvarint(rest)
			rest, valid = rest[max(n, 0):], valid && n > 0
			return int64(value)
		}
		var cuts []int64
		for i := 0; len(rest) > 0; i++ {
			extent, size, flags := next(), next(), next()
			cuts = cuts[:0]
			for at := int64(0); valid && int64(len(cuts)) < flags>>1; {
				at += next()
				cuts, valid = append(cuts, at), valid && len(cuts) < api.MaxBatches
			}
			if !valid || !yield(i, Fragment{Unit: p.List.Unit, Whole: flags&1 != 0, Extent: extent, SizeBytes: size, Cuts: cuts}) {
				return
			}
		}
	}
}

// storedPlan is a Plan with the default encoding.
type storedPlan Plan

// EncodeMsgpack wraps a plan with a list in an array of one, and a graph in an array of two. An
// older coordinator then refuses the log. Otherwise it would ignore the new fields, and run the job
// with the wrong input.
func (p *Plan) EncodeMsgpack(e *msgpack.Encoder) error {
	switch {
	case p.isGraph():
		return e.Encode([2]*storedPlan{nil, (*storedPlan)(p)})
	case p.List != nil:
		return e.Encode([1]*storedPlan{(*storedPlan)(p)})
	}
	return e.Encode((*storedPlan)(p))
}

// DecodeMsgpack implements [msgpack.CustomDecoder].
func (p *Plan) DecodeMsgpack(d *msgpack.Decoder) error {
	if code, err := d.PeekCode(); err == nil && (code == msgpcode.FixedArrayLow|1 || code == msgpcode.FixedArrayLow|2) {
		n, err := d.DecodeArrayLen()
		if n == 2 {
			err = d.DecodeNil()
		}
		if err != nil {
			return err
		}
	}
	return d.Decode((*storedPlan)(p))
}

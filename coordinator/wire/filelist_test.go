package wire

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/filelist"
)

// bothWays returns a random plan with inline fragments, and the same with a file list.
func bothWays(t *testing.T, seed uint64) (inline, listed *plan.Plan) {
	rng := rand.New(rand.NewPCG(seed, 0))
	m := &pb.Plan{Stages: []*pb.StagePlan{{Cut: &pb.Cut{Rule: pb.CutRule(1 + rng.IntN(5)), Size: 1 + rng.Int64N(60)}}}}
	unit := pb.Unit(1 + rng.IntN(3))
	for range 1 + rng.IntN(8) {
		f := &pb.Fragment{Unit: unit, Extent: 1 + rng.Int64N(300), SizeBytes: rng.Int64N(300), Whole: rng.IntN(4) == 0}
		for at := 1 + rng.Int64N(400); at < f.Extent; at += 1 + rng.Int64N(200) {
			f.Cuts = append(f.Cuts, at)
		}
		m.Fragments = append(m.Fragments, f)
	}
	inline, err := Plan(proto.CloneOf(m))
	if err == nil {
		m.FileList, err = filelist.Write(t.Context(), store.NewMemory(), "list", m.Fragments)
	}
	if m.Fragments = nil; err == nil {
		listed, err = Plan(m)
	}
	if err != nil {
		t.Fatal(err)
	}
	return inline, listed
}

func TestAListIsCutLikeInlineFragments(t *testing.T) {
	for seed := range uint64(300) {
		inline, listed := bothWays(t, seed)
		if err := listed.Check(); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if got, want := cut.New(listed, &listed.Stages[0]), cut.New(inline, &inline.Stages[0]); !reflect.DeepEqual(got, want) {
			t.Fatalf("seed %d: %+v, want %+v", seed, got, want)
		}
	}
}

func TestAMalformedListIsRefused(t *testing.T) {
	for name, change := range map[string]func(*plan.Plan){
		"a truncated layout": func(p *plan.Plan) { p.List.Layout = p.List.Layout[:len(p.List.Layout)-1] },
		"too many files":     func(p *plan.Plan) { p.List.Files++ },
		"too few files":      func(p *plan.Plan) { p.List.Files-- },
		"no hash":            func(p *plan.Plan) { p.List.Sum = nil },
		"inline fragments":   func(p *plan.Plan) { p.Fragments = []plan.Fragment{{Extent: 1}} },
		"no extent":          func(p *plan.Plan) { p.List.Files, p.List.Layout = 1, []byte{0, 0, 0} },
		"a cut outside":      func(p *plan.Plan) { p.List.Files, p.List.Layout = 1, []byte{5, 5, 2, 5} },
		"missing cuts":       func(p *plan.Plan) { p.List.Files, p.List.Layout = 1, []byte{5, 5, 0xfe, 0xff, 0xff, 0x7f} },
		"a varint too long":  func(p *plan.Plan) { p.List.Files, p.List.Layout = 1, slices.Repeat([]byte{0xff}, 12) },
	} {
		_, p := bothWays(t, 1)
		if change(p); p.Check() == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}

// A version without file lists reads inline plans, and refuses a plan with a list.
func TestPlansInTheLog(t *testing.T) {
	inline, listed := bothWays(t, 1)
	for _, p := range []*plan.Plan{inline, listed} {
		data, err := state.Encode(&state.RangeDone{Plan: p})
		if err != nil {
			t.Fatal(err)
		}
		f, err := state.Decode(data)
		if err != nil || !reflect.DeepEqual(cut.New(f.(*state.RangeDone).Plan, &inline.Stages[0]), cut.New(inline, &inline.Stages[0])) {
			t.Errorf("the fact is read as %+v, %v", f, err)
		}
		var older struct {
			Plan *struct {
				Fragments []plan.Fragment
				Stages    []plan.Stage
				Payload   []byte
			}
		}
		if err := msgpack.Unmarshal(data[1:], &older); (err != nil) != (p == listed) {
			t.Errorf("with the list %v, an older version gets %v", p.List, err)
		}
	}
}

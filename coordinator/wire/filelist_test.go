package wire

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/filelist"
)

// randomPlans returns two forms of the same random plan: one with inline fragments, and one with a file list.
func randomPlans(t *testing.T, seed uint64) (inline, listed *workpb.Plan) {
	rng := rand.New(rand.NewPCG(seed, 0))
	m := &workpb.Plan{Stages: []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule(1 + rng.IntN(5)), Size: 1 + rng.Int64N(60)}}}}
	unit := workpb.Unit(1 + rng.IntN(3))
	for range 1 + rng.IntN(8) {
		f := &workpb.Fragment{Unit: unit, Extent: 1 + rng.Int64N(300), SizeBytes: rng.Int64N(300), Whole: rng.IntN(4) == 0}
		for at := 1 + rng.Int64N(400); at < f.Extent; at += 1 + rng.Int64N(200) {
			f.Cuts = append(f.Cuts, at)
		}
		m.Fragments = append(m.Fragments, f)
	}
	list, err := filelist.Write(t.Context(), store.NewMemory(), "list", proto.CloneOf(m).Fragments)
	if err != nil {
		t.Fatal(err)
	}
	return m, &workpb.Plan{Stages: m.Stages, FileList: list}
}

func TestFileList_YieldsSameBatchesAsFilesListedInPlan(t *testing.T) {
	for seed := range uint64(300) {
		inline, listed := randomPlans(t, seed)
		if err := model.ValidatePlan(listed); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if got, want := batching.NewScanLayout(listed, listed.Stages[0]), batching.NewScanLayout(inline, inline.Stages[0]); !reflect.DeepEqual(got, want) {
			t.Fatalf("seed %d: got %+v, want %+v", seed, got, want)
		}
	}
}

func TestFileList_RejectsMalformedList(t *testing.T) {
	for name, change := range map[string]func(*workpb.Plan){
		"a truncated layout": func(p *workpb.Plan) { p.FileList.Layout = p.FileList.Layout[:len(p.FileList.Layout)-1] },
		"too many files":     func(p *workpb.Plan) { p.FileList.Files++ },
		"too few files":      func(p *workpb.Plan) { p.FileList.Files-- },
		"no hash":            func(p *workpb.Plan) { p.FileList.Sha256 = nil },
		"inline fragments":   func(p *workpb.Plan) { p.Fragments = []*workpb.Fragment{{Extent: 1}} },
		"no extent":          func(p *workpb.Plan) { p.FileList.Files, p.FileList.Layout = 1, []byte{0, 0, 0} },
		"a cut outside":      func(p *workpb.Plan) { p.FileList.Files, p.FileList.Layout = 1, []byte{5, 5, 2, 5} },
		"missing cuts":       func(p *workpb.Plan) { p.FileList.Files, p.FileList.Layout = 1, []byte{5, 5, 0xfe, 0xff, 0xff, 0x7f} },
		"a varint too long":  func(p *workpb.Plan) { p.FileList.Files, p.FileList.Layout = 1, slices.Repeat([]byte{0xff}, 12) },
	} {
		_, p := randomPlans(t, 1)
		if change(p); model.ValidatePlan(p) == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}

package state

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fieldsNotInSnapshot lists the fields that a snapshot leaves out. FromSnapshot recomputes them, except for
// Job.lastDroppedOutputs and Job.lastConsumedOutputs, which matter only directly after a fact is applied.
var fieldsNotInSnapshot = []string{
	"State.jobsByID", "State.submissionKeysByID", "Job.planBytes", "Job.lastDroppedOutputs", "Job.lastConsumedOutputs",
	"StreamQueue.inlineBytes", "State.heldResultIndex", "State.jobsByOutput", "State.jobsByBookmark",
}

// If this test fails for a new field, add the field to snapshot.proto, snapshot.go and snapshot_decode.go.
func TestSnapshot_StoresEveryField(t *testing.T) {
	// Use enough seeds that the test notices if two boolean fields are swapped.
	for seed := range uint64(20) {
		want := New()
		fillRandomly(t, rand.New(rand.NewPCG(seed, 0)), reflect.ValueOf(want).Elem())
		got, err := FromSnapshot(want.EncodeSnapshot())
		if err != nil {
			t.Fatal(err)
		}
		if compareSnapshotFields(t, "State", reflect.ValueOf(got), reflect.ValueOf(want)); t.Failed() {
			return
		}
	}
}

// snapshotFieldIndexes returns the indexes of a struct's fields that are not in fieldsNotInSnapshot.
func snapshotFieldIndexes(t *testing.T, structType reflect.Type) (indexes []int) {
	for i := range structType.NumField() {
		field := structType.Field(i)
		switch name := structType.Name() + "." + field.Name; {
		case field.IsExported():
			indexes = append(indexes, i)
		case !slices.Contains(fieldsNotInSnapshot, name):
			t.Fatalf("%s is not exported: export and store it, or list it in fieldsNotInSnapshot", name)
		}
	}
	return indexes
}

// fillRandomly sets a value, and everything nested in it, to random contents.
func fillRandomly(t *testing.T, r *rand.Rand, v reflect.Value) {
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(r.IntN(2) == 0)
	case reflect.String:
		v.SetString(fmt.Sprint(r.Uint32()))
	case reflect.Int, reflect.Int32, reflect.Int64:
		v.SetInt(r.Int64())
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		v.SetUint(r.Uint64())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		fillRandomly(t, r, v.Index(0))
		fillRandomly(t, r, v.Index(1))
	case reflect.Map: // by job
		for range 2 {
			element := reflect.New(v.Type().Elem()).Elem()
			fillRandomly(t, r, element)
			v.SetMapIndex(element.Elem().FieldByName("Job"), element)
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		if m, is := v.Interface().(proto.Message); is {
			fillMessageRandomly(t, r, m)
		} else {
			fillRandomly(t, r, v.Elem())
		}
	case reflect.Struct:
		for _, i := range snapshotFieldIndexes(t, v.Type()) {
			fillRandomly(t, r, v.Field(i))
		}
		if strings.HasPrefix(v.Type().Name(), "Spans[") {
			makeSpansValid(r, v)
		}
	default:
		t.Fatalf("the test can't fill a %s: add a case", v.Type())
	}
}

// fillMessageRandomly sets one field of a protobuf message to a random value. One field is enough, because a snapshot
// stores each message as a whole.
func fillMessageRandomly(t *testing.T, r *rand.Rand, m proto.Message) {
	v := reflect.ValueOf(m).Elem()
	for i := range v.NumField() {
		if field := v.Field(i); field.CanSet() && (field.Kind() == reflect.String || field.Kind() == reflect.Int64 || field.CanUint()) {
			fillRandomly(t, r, field)
			return
		}
	}
	t.Fatalf("the test can't fill a %T: add a case", m)
}

// makeSpansValid turns a randomly filled batching.Spans into a valid one. It also zeroes some of the values, to cover
// ranges that have no output.
func makeSpansValid(r *rand.Rand, spans reflect.Value) {
	var at, size int64
	for _, span := range spans.FieldByName("List").Seq2() {
		from, length := at+r.Int64N(100), 1+r.Int64N(100)
		at, size = from+length, size+length
		span.FieldByName("From").SetInt(from)
		span.FieldByName("To").SetInt(at)
		if start, ok := span.FieldByName("Value").Interface().(*facts.RangeStarted); ok {
			start.Range = &pb.Range{From: from, To: at}
		} else if r.IntN(3) == 0 {
			span.FieldByName("Value").SetZero()
		}
	}
	spans.FieldByName("PositionCount").SetInt(size)
}

// compareSnapshotFields reports each stored field in which two values differ.
func compareSnapshotFields(t *testing.T, path string, got, want reflect.Value) {
	switch m, isMessage := want.Interface().(proto.Message); {
	case isMessage:
		if !proto.Equal(got.Interface().(proto.Message), m) {
			t.Errorf("%s: got %v, want %v", path, got, want)
		}
	case want.Kind() == reflect.Pointer && !got.IsNil():
		compareSnapshotFields(t, path, got.Elem(), want.Elem())
	case want.Kind() == reflect.Struct:
		for _, i := range snapshotFieldIndexes(t, want.Type()) {
			compareSnapshotFields(t, path+"."+want.Type().Field(i).Name, got.Field(i), want.Field(i))
		}
	case want.Kind() == reflect.Slice && got.Len() == want.Len():
		for i := range want.Len() {
			compareSnapshotFields(t, fmt.Sprintf("%s[%d]", path, i), got.Index(i), want.Index(i))
		}
	case want.Kind() == reflect.Map && got.Len() == want.Len():
		for key, element := range want.Seq2() {
			compareSnapshotFields(t, fmt.Sprintf("%s[%v]", path, key), got.MapIndex(key), element)
		}
	case want.Kind() == reflect.Slice || want.Kind() == reflect.Map || !got.Equal(want):
		t.Errorf("%s: got %v, want %v", path, got, want)
	}
}

func TestSnapshot_RejectsMalformedJobs(t *testing.T) {
	withLetters := func(g *facts.Stage) *facts.Job { return &facts.Job{Settings: &facts.JobSettings{}, DeadLetters: g} }
	for what, job := range map[string]*facts.Job{
		"no settings":      {DeadLetters: &facts.Stage{}},
		"no dead letters":  withLetters(nil),
		"half a range":     withLetters(&facts.Stage{DeadLetteredBounds: []int64{1}}),
		"a missing output": withLetters(&facts.Stage{Done: &facts.DoneRanges{Bounds: []int64{0, 1}, HasOutput: []bool{true}}}),
		"a missing range":  withLetters(&facts.Stage{Done: &facts.DoneRanges{HasOutput: []bool{true}, Outputs: []*workpb.Output{{}}}}),
	} {
		if _, err := FromSnapshot(model.MustMarshal(&facts.Snapshot{Jobs: []*facts.Job{job}})); err == nil {
			t.Errorf("a job with %s is restored", what)
		}
	}
}

// BenchmarkRestore measures FromSnapshot in two cases: ten million batches with 1,000 outputs spilled into each object,
// and one million batches with one object each.
func BenchmarkRestore(b *testing.B) {
	b.Run("spilled", func(b *testing.B) { benchmarkRestore(b, 10_000, 1000) })
	b.Run("apart", func(b *testing.B) { benchmarkRestore(b, 1_000_000, 1) })
}

func benchmarkRestore(b *testing.B, objects, batches int64) {
	s := New()
	for _, f := range []Fact{&facts.JobAdded{Settings: &facts.JobSettings{}}, &facts.RangeDone{
		Range: &pb.Range{Job: 1, To: 1},
		Plan:  &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: objects*batches + 1}}, Stages: []*workpb.StagePlan{{}}},
	}} {
		if err := s.Apply(f); err != nil {
			b.Fatal(err)
		}
	}
	stage := s.Jobs[0].Stages[1]
	for i := range objects {
		stage.insertDoneRange(model.Position(i*batches), model.Position((i+1)*batches), &workpb.Output{
			Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 1 << 20, Records: 1000, BatchCount: batches,
			Object: fmt.Sprintf("jobs/1/stage-1/0123456789abcdef-1-%d", i), ObjectBytes: 1 << 20,
		})
	}
	snapshot := s.EncodeSnapshot()
	for b.Loop() {
		if _, err := FromSnapshot(snapshot); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkFreeze measures the two steps of a snapshot: the capture, which blocks the ledger, and the encoding, which
// doesn't. The state has 10,000 jobs and a plan of 500,000 files. The simulator checks that frozen states are
// correct.
func BenchmarkFreeze(b *testing.B) {
	s := New()
	for range 10_000 {
		if err := s.Apply(&facts.JobAdded{Settings: &facts.JobSettings{}, Spec: make([]byte, 300)}); err != nil {
			b.Fatal(err)
		}
	}
	files := make([]*workpb.Fragment, 500_000)
	for i := range files {
		files[i] = &workpb.Fragment{Extent: 1000, Path: strings.Repeat("x", 100)}
	}
	s.Jobs[0].Plan = &workpb.Plan{Fragments: files}
	b.Run("freeze", func(b *testing.B) {
		for b.Loop() {
			s.CaptureSnapshot()
		}
	})
	b.Run("encode", func(b *testing.B) {
		for snapshot := s.CaptureSnapshot(); b.Loop(); {
			snapshot()
		}
	})
}

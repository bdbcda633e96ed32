package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// The hand-written encoding equals the generic one, whichever fields are empty.
func TestRangeDoneIsWrittenAsOthersAre(t *testing.T) {
	type byItself RangeDone
	r := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		f := &RangeDone{}
		fill(r, reflect.ValueOf(f).Elem())
		var want bytes.Buffer
		if err := encode(&want, (*byItself)(f)); err != nil {
			t.Fatal(err)
		}
		got, err := Encode(f)
		if err != nil || !bytes.Equal(got[1:], want.Bytes()) {
			t.Fatalf("%+v: %v\n%q, want\n%q", f, err, got[1:], want.Bytes())
		}
	}
}

func TestNegativeNumbersAreRead(t *testing.T) {
	written, err := Encode(&RangeDone{Elapsed: -1000})
	if err != nil {
		t.Fatal(err)
	}
	if f, err := Decode(written); err != nil || f.(*RangeDone).Elapsed != -1000 {
		t.Errorf("%+v, %v", f, err)
	}
}

// fill sets random fields of v to non-negative values.
func fill(r *rand.Rand, v reflect.Value) {
	if !v.CanSet() || r.IntN(3) == 0 {
		return
	}
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			fill(r, v.Field(i))
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(r, v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), r.IntN(3), 3))
		for i := range v.Len() {
			fill(r, v.Index(i))
		}
	case reflect.String:
		v.SetString("some")
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Float64:
		v.SetFloat(1.5)
	case reflect.Int32:
		v.SetInt(int64(r.Int32() >> r.IntN(32)))
	case reflect.Int, reflect.Int64:
		v.SetInt(r.Int64() >> r.IntN(64))
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		v.SetUint(r.Uint64N(200))
	default:
		panic(v.Kind())
	}
}

func BenchmarkEncode(b *testing.B) {
	f := &RangeDone{
		At: 1 << 60, Kind: plan.KindProcess, Range: plan.Range{Job: 1, Stage: 1, From: 1e6, To: 1e6 + 1},
		Counters: plan.Counters{RecordsIn: 1, BytesIn: 8}, Elapsed: 1000,
	}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := Encode(f); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkRestore restores ten million done batches: small outputs, of which a
// thousand lie in each object, and, a tenth as many, outputs with an object each.
func BenchmarkRestore(b *testing.B) {
	b.Run("packed", func(b *testing.B) { benchmarkRestore(b, 10_000, 1000) })
	b.Run("apart", func(b *testing.B) { benchmarkRestore(b, 1_000_000, 1) })
}

func benchmarkRestore(b *testing.B, objects, batches int64) {
	s := New()
	for _, f := range []Fact{&JobAdded{}, &RangeDone{
		Range: plan.Range{Job: 1, To: 1},
		Plan:  &plan.Plan{Fragments: []plan.Fragment{{Extent: objects*batches + 1}}, Stages: make([]plan.Stage, 1)},
	}} {
		if err := s.Apply(f); err != nil {
			b.Fatal(err)
		}
	}
	g := s.Jobs[0].Stages[1]
	for i := range objects {
		g.insert(plan.Position(i*batches), plan.Position((i+1)*batches), plan.Output{
			Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 1 << 20, Records: 1000, Count: batches,
			Object: fmt.Sprintf("jobs/1/0-1/0123456789abcdef-1-%d", i), Length: 1 << 20,
		})
	}
	snapshot, err := s.Snapshot()
	if err != nil {
		b.Fatal(err)
	}
	for b.Loop() {
		if _, err := Restore(snapshot); err != nil {
			b.Fatal(err)
		}
	}
}

// Snapshots keep the layout that older versions read and write.
func TestSnapshotLayout(t *testing.T) {
	type failure struct{ Told []plan.Fence }
	type stage struct {
		Width  int
		Failed cut.Spans[failure]
	}
	type epoch struct{ Stages []*stage }
	type job struct{ Epochs []*epoch }
	type snapshot struct{ Jobs []job }
	failed := &stage{Width: 7}
	failed.Failed.Put(0, 1, failure{[]plan.Fence{{Lease: 3}}})
	old := snapshot{[]job{{[]*epoch{{[]*stage{{Width: 1}, failed}}}}}}
	var written bytes.Buffer
	if err := encode(&written, old); err != nil {
		t.Fatal(err)
	}
	s, err := Restore(written.Bytes())
	if err != nil || len(s.Jobs[0].Stages) != 2 || s.Jobs[0].Stages[1].Width != 7 {
		t.Fatalf("restored %+v: %v", s, err)
	}
	again, err := s.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	var read snapshot
	if err := msgpack.Unmarshal(again, &read); err != nil || !reflect.DeepEqual(read, old) {
		t.Errorf("an older version reads %+v: %v", read, err)
	}
}

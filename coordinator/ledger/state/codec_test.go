package state

import (
	"errors"
	"fmt"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// Names from certificates can have any bytes.
func TestFactsAcceptInvalidUTF8(t *testing.T) {
	const name = "a\xff"
	s := New()
	for _, f := range []Fact{
		&facts.WorkerJoined{Worker: "w", Certificate: name},
		&facts.BanSet{Name: name, Banned: true},
		&facts.JobAdded{Settings: &facts.Settings{User: name, Groups: []string{name}}},
		&facts.JobEnded{Job: 1, Phase: pb.JobState_JOB_STATE_CANCELLED, Fault: &facts.Fault{Reason: name}},
	} {
		if got, err := Decode(Encode(f)); err != nil || !proto.Equal(got, f) {
			t.Errorf("got %v, %v, want %v", got, err, f)
		}
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	if restored, err := Restore(s.Snapshot()); err != nil || restored.Job(1).Settings.User != name || restored.Job(1).Phase != PhaseCancelled {
		t.Errorf("got %+v, %v, want a cancelled job of user %q", restored, err, name)
	}
}

func BenchmarkEncode(b *testing.B) {
	f := &facts.RangeDone{
		At: 1 << 60, Kind: plan.KindProcess, Range: &pb.Range{Job: 1, Stage: 1, From: 1e6, To: 1e6 + 1},
		Counters: &pb.Counters{RecordsIn: 1, BytesIn: 8}, Elapsed: durationpb.New(1000),
	}
	b.ReportAllocs()
	for b.Loop() {
		Encode(f)
	}
}

// BenchmarkRestore restores ten million batches that are packed 1,000 to an object, and one
// million batches with an object each.
func BenchmarkRestore(b *testing.B) {
	b.Run("packed", func(b *testing.B) { benchmarkRestore(b, 10_000, 1000) })
	b.Run("apart", func(b *testing.B) { benchmarkRestore(b, 1_000_000, 1) })
}

func benchmarkRestore(b *testing.B, objects, batches int64) {
	s := New()
	for _, f := range []Fact{&facts.JobAdded{Settings: &facts.Settings{}}, &facts.RangeDone{
		Range: &pb.Range{Job: 1, To: 1},
		Plan:  &pb.Plan{Fragments: []*pb.Fragment{{Extent: objects*batches + 1}}, Stages: []*pb.StagePlan{{}}},
	}} {
		if err := s.Apply(f); err != nil {
			b.Fatal(err)
		}
	}
	g := s.Jobs[0].Stages[1]
	for i := range objects {
		g.insert(plan.Position(i*batches), plan.Position((i+1)*batches), &pb.Output{
			Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 1 << 20, Records: 1000, Count: batches,
			Object: fmt.Sprintf("jobs/1/0-1/0123456789abcdef-1-%d", i), ObjectBytes: 1 << 20,
		})
	}
	snapshot := s.Snapshot()
	for b.Loop() {
		if _, err := Restore(snapshot); err != nil {
			b.Fatal(err)
		}
	}
}

func TestAnUnknownFactNamesANewerVersion(t *testing.T) {
	fact := protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), nil)
	if _, err := Decode(fact); !errors.Is(err, ErrNewer) {
		t.Errorf("got %v, want ErrNewer", err)
	}
}

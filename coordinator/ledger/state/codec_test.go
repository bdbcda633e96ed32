package state

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Names from certificates can contain any bytes, so facts must accept strings that are not valid UTF-8.
func TestCodec_AcceptsInvalidUTF8(t *testing.T) {
	const name = "a\xff"
	s := New()
	for _, f := range []Fact{
		&facts.WorkerJoined{Worker: "w", CertificateName: name},
		&facts.BanSet{Name: name, Banned: true},
		&facts.JobAdded{Settings: &facts.JobSettings{User: name, Groups: []string{name}}},
		&facts.JobEnded{Job: 1, Phase: pb.JobState_JOB_STATE_CANCELLED, Failure: &facts.JobFailure{Reason: name}},
	} {
		if got, err := DecodeFact(EncodeFact(f)); err != nil || !proto.Equal(got, f) {
			t.Errorf("got %v, %v, want %v", got, err, f)
		}
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	if restored, err := FromSnapshot(s.EncodeSnapshot()); err != nil || restored.Job(1).Settings.User != name || restored.Job(1).Phase != PhaseCancelled {
		t.Errorf("got %+v, %v, want a cancelled job of user %q", restored, err, name)
	}
}

func BenchmarkEncode(b *testing.B) {
	f := &facts.RangeDone{
		At: 1 << 60, Kind: model.KindProcess, Range: &pb.Range{Job: 1, Stage: 1, From: 1e6, To: 1e6 + 1},
		Counters: &pb.Counters{RecordsIn: 1, BytesIn: 8}, Elapsed: durationpb.New(1000),
	}
	b.ReportAllocs()
	for b.Loop() {
		EncodeFact(f)
	}
}

// withUnknownField gives a message a field that only a newer version knows.
func withUnknownField[M proto.Message](m M) M {
	m.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), nil))
	return m
}

func TestCodec_RejectsFieldsFromNewerVersion(t *testing.T) {
	for what, b := range map[string][]byte{
		"a new kind":     model.MustMarshal(withUnknownField(&facts.Fact{})),
		"a new field":    EncodeFact(withUnknownField(&facts.TermBegan{Term: 1})),
		"a nested field": EncodeFact(&facts.JobAdded{Settings: &facts.JobSettings{MaxBad: withUnknownField(&facts.BadRecordLimit{})}}),
	} {
		if _, err := DecodeFact(b); !errors.Is(err, ErrNewerVersion) {
			t.Errorf("a fact with %s: got %v, want ErrNewerVersion", what, err)
		}
	}
	for what, m := range map[string]*facts.Snapshot{
		"a new field":    withUnknownField(&facts.Snapshot{}),
		"a nested field": {Jobs: []*facts.Job{{Stages: []*facts.Stage{withUnknownField(&facts.Stage{}), {}}}, {}}},
	} {
		if _, err := FromSnapshot(model.MustMarshal(m)); !errors.Is(err, ErrNewerVersion) {
			t.Errorf("a snapshot with %s: got %v, want ErrNewerVersion", what, err)
		}
	}
}

// A plan from a newer worker may have unknown fields. They must not make the log unreadable.
func TestCodec_PreservesUnknownPlanFields(t *testing.T) {
	f := &facts.RangeDone{Plan: withUnknownField(&workpb.Plan{})}
	if got, err := DecodeFact(EncodeFact(f)); err != nil || !proto.Equal(got, f) {
		t.Errorf("got %v, %v, want %v", got, err, f)
	}
}

// Decoding a damaged fact returns an error, and applying any decoded fact never panics.
func FuzzFact(f *testing.F) {
	planning := &pb.Range{Job: 1, To: 1}
	for _, fact := range []Fact{
		&facts.TermBegan{Term: 1},
		&facts.JobAdded{Key: "k", Settings: &facts.JobSettings{User: "u"}},
		&facts.RangeDone{Range: planning, Plan: &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: 9}}, Stages: []*workpb.StagePlan{{}}}},
		&facts.RangeDone{Range: planning, Plan: &workpb.Plan{}},
		&facts.RangeFailed{Range: planning, UsesAttempt: true, Detail: &pb.Failure{Message: "m"}},
		&facts.RangeSplit{Range: planning, SplitPoints: []int64{1}},
		&facts.JobEnded{Job: 1, Phase: pb.JobState_JOB_STATE_FAILED, Failure: &facts.JobFailure{RetriesExhausted: true}},
	} {
		f.Add(EncodeFact(fact))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if fact, err := DecodeFact(data); err == nil {
			s := New()
			if err := s.Apply(&facts.JobAdded{Settings: &facts.JobSettings{}}); err != nil {
				t.Fatal(err)
			}
			_ = s.Apply(fact)
		}
	})
}

package state

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

var failingRange = &pb.Range{Job: 1, Stage: 1, To: 10}

// stateAfterFacts returns a state with one planned job of ten positions, to which the given facts have been applied.
func stateAfterFacts(t *testing.T, list ...Fact) *State {
	t.Helper()
	plan := &workpb.Plan{Fragments: []*workpb.Fragment{{Path: "/a", Extent: 10}}, Stages: []*workpb.StagePlan{{}}}
	start := []Fact{&facts.JobAdded{Settings: &facts.JobSettings{}}, &facts.RangeDone{Range: &pb.Range{Job: 1, To: 1}, Plan: plan}}

	s := New()
	for _, f := range append(start, list...) {
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// The facts here have only the fields that version 0.1.0 wrote. In particular, they don't say which kind of lease failed.
func TestRangeFailure_KeepsLimitsOfReleasedLog(t *testing.T) {
	start := &facts.RangeStarted{Range: failingRange, Worker: "w1"}
	failed := func(class model.OutcomeClass, message string) Fact {
		return &facts.RangeFailed{Range: failingRange, Class: class, Detail: &pb.Failure{Message: message}, UsesAttempt: true}
	}
	interrupted := &facts.RangeFailed{Range: failingRange, Class: model.ClassExpired, UsesAttempt: true}
	lastCall := &facts.RangeFailed{Range: failingRange, Class: model.ClassRetryable, UsesAttempt: true, ItemRetriesExhausted: true}

	type limits struct {
		attempts                         uint32
		usedOnlyAttempt, isExhaustedItem bool
		class                            model.OutcomeClass
		message                          string
	}
	for _, test := range []struct {
		name string
		log  []Fact
		want limits
	}{
		{
			"two attempts", []Fact{failed(model.ClassRetryable, "first"), &facts.LeaseLost{Job: 1}, failed(model.ClassKilledTime, "second")},
			limits{attempts: 2, class: model.ClassRetryable, message: "first"},
		},
		{"an interrupted only attempt", []Fact{start, interrupted}, limits{attempts: 1, usedOnlyAttempt: true, class: model.ClassExpired}},
		{
			"a failed bisection after the only attempt", []Fact{start, failed(model.ClassBadData, "bad"), failed(model.ClassUnavailable, "down")},
			limits{attempts: 2, usedOnlyAttempt: true, class: model.ClassBadData, message: "bad"},
		},
		{"an item's last call", []Fact{lastCall}, limits{attempts: 1, isExhaustedItem: true, class: model.ClassRetryable}},
	} {
		replayed := stateAfterFacts(t, test.log...)
		for source, s := range map[string]*State{"log": replayed, "snapshot": throughReleasedSnapshot(t, replayed)} {
			f := s.Job(1).Stages[1].FailedRanges.List[0].Value
			got := limits{f.AttemptsUsed, f.UsedOnlyAttempt, f.RetriesExhausted() && f.IsIndivisible, f.LastError.Class, f.LastError.Detail.GetMessage()}
			if got != test.want {
				t.Errorf("%s, from the %s: got %+v, want %+v", test.name, source, got, test.want)
			}
		}
	}
}

// throughReleasedSnapshot restores a state from a snapshot whose failed range has only the fields of version 0.1.0.
func throughReleasedSnapshot(t *testing.T, s *State) *State {
	t.Helper()
	m := &facts.Snapshot{}
	if err := unmarshalStrict(s.EncodeSnapshot(), m); err != nil {
		t.Fatal(err)
	}
	f := m.Jobs[0].Stages[1].Failed[0]
	m.Jobs[0].Stages[1].Failed[0] = &facts.FailedRange{
		From: f.From, To: f.To, AttemptsUsed: f.AttemptsUsed, Class: f.Class, Detail: f.Detail,
		ExtraAttemptState: f.ExtraAttemptState, UsedOnlyAttempt: f.UsedOnlyAttempt,
	}

	restored, err := FromSnapshot(model.MustMarshal(m))
	if err != nil {
		t.Fatal(err)
	}
	return restored
}

// If an amendment withdrew the start, the next leader would run the batch a second time.
func TestFailureAmended_KeepsStartOfRunningBatch(t *testing.T) {
	s := stateAfterFacts(t,
		&facts.RangeCrashed{Range: failingRange, Kind: model.KindProcess},
		&facts.RangeStarted{Range: failingRange, Worker: "w1"},
		&facts.FailureAmended{Range: failingRange, EndsIsolation: true},
	)
	stage := s.Job(1).Stages[1]
	if stage.StartedAtMostOnceBatches.FindExact(0, 10) == nil || stage.FailedRanges.List[0].Value.NeedsCrashIsolation {
		t.Errorf("got the starts %v and the record %+v, want one start and no isolation", stage.StartedAtMostOnceBatches.List, stage.FailedRanges.List)
	}
}

func TestFailureAmended_ShortensRangeOnlyWithinItsBounds(t *testing.T) {
	s := stateAfterFacts(t, &facts.RangeFailed{Range: failingRange, Kind: model.KindProcess, Class: model.ClassExpired})
	for _, to := range []int64{-1, 10, 11} {
		if err := s.Apply(&facts.FailureAmended{Range: failingRange, ShortenedTo: to}); err == nil {
			t.Errorf("positions 0 to 10 were shortened to end at %d", to)
		}
	}

	if err := s.Apply(&facts.FailureAmended{Range: failingRange, ShortenedTo: 4}); err != nil {
		t.Fatal(err)
	}
	if list := s.Job(1).Stages[1].FailedRanges.List; len(list) != 1 || list[0].To != 4 || list[0].Value.ConsecutiveLosses != 1 {
		t.Errorf("got %+v, want positions 0 to 4 with one loss", list)
	}
}

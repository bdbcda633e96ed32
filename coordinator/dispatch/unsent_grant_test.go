package dispatch

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// slowLeader runs a real ledger, whose log is written only when the test calls writeLog.
type slowLeader struct {
	*Dispatcher
	fakeLog    fakeShell
	now        model.Time
	sentGrants []ledger.Grant
}

func (s *slowLeader) StepLedger(e ledger.Event) ledger.Decision { return s.ledger.Step(s.now, 0, e) }

func (s *slowLeader) ExecuteOrder(o ledger.Order) {
	if g, ok := o.(ledger.Grant); ok {
		s.sentGrants = append(s.sentGrants, g)
	}
}

func (s *slowLeader) IsJobFollowed(id model.JobID) bool { return s.fakeLog.IsJobFollowed(id) }

func (s *slowLeader) writeLog() {
	s.FlushDeferredOrders()
	s.HandleEntryDurable(s.fakeLog.lastEntry)
}

func (s *slowLeader) attach(name model.WorkerID, incarnation uint64) {
	s.HandleEvent(ledger.WorkerAttached{Hello: workers.Hello{
		ID: name, Session: model.SessionID(incarnation), Incarnation: incarnation, Slots: 1, Processors: []string{"command:*"},
		SupervisorID: 1, LastCrash: workers.CrashReport{Count: uint32(incarnation - 1)},
	}})
}

func (s *slowLeader) expireLeases() {
	s.now = s.now.Add(ledger.DefaultConfig().Fleet.LeaseDuration)
	s.HandleEvent(ledger.Ticked{})
}

// newSlowLeader returns a leader that holds a grant for worker a. It is the only batch of a job with --retries 0.
func newSlowLeader() *slowLeader {
	config := ledger.DefaultConfig()
	config.LeaderFreezeThreshold = 0
	l := ledger.New(config, state.New(), 1, 1, 1)
	s := &slowLeader{now: l.Now()}
	s.Dispatcher = New(l, 0, &s.fakeLog, s)
	s.attach("a", 1)
	s.HandleEvent(ledger.CreditGranted{Worker: "a", Session: 1, Leases: 2})
	s.HandleEvent(ledger.JobSubmitted{Settings: &facts.JobSettings{MaxAttempts: 1}})
	s.writeLog()

	planning := s.sentGrants[0].Lease
	s.sentGrants = nil
	s.HandleEvent(ledger.OutcomesReported{Worker: "a", Session: 1, Outcomes: []*workpb.Outcome{{
		Fence: planning.Fence, Kind: planning.Kind, Range: planning.Range, Class: model.ClassDone,
		Plan: &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 1}},
			Stages:    []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}, Requires: []string{"command:x"}}},
		},
	}}})
	return s
}

func TestGrant_UnsentGrantDoesNotCountAsBatchStart(t *testing.T) {
	for name, loseWorker := range map[string]func(*slowLeader){
		"signal": func(s *slowLeader) { s.HandleEvent(ledger.WorkerDrainStarted{Worker: "a", Session: 1}) },
		"operator": func(s *slowLeader) {
			s.HandleEvent(ledger.WorkerDrainRequested{Workers: []model.WorkerID{"a"}, Timeout: model.Forever})
		},
		"lost session": func(s *slowLeader) { s.HandleEvent(ledger.SessionLost{Worker: "a", Session: 1}) },
		"crash":        func(s *slowLeader) { s.attach("a", 2) },
		"silence":      (*slowLeader).expireLeases,
	} {
		for wasSent, want := range map[bool]model.WorkerID{true: "a", false: "b"} {
			s := newSlowLeader()
			if wasSent {
				s.writeLog()
			}
			loseWorker(s)
			s.writeLog()
			s.expireLeases()

			s.attach("b", 1)
			s.HandleEvent(ledger.CreditGranted{Worker: "b", Session: 1, Leases: 1})
			s.writeLog()
			var got []model.WorkerID
			for _, g := range s.sentGrants {
				got = append(got, g.Worker)
			}
			if !slices.Equal(got, []model.WorkerID{want}) {
				t.Errorf("%s: the batch was sent to %v, want only %s", name, got, want)
			}
		}
	}
}

package dispatch

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fakeShell is a fake Shell and Log. If the test passes an order as the event, the fake returns a decision that
// contains only that order.
type fakeShell struct {
	lastEntry    consensus.EntryNumber
	hurriedEntry consensus.EntryNumber
	followedJob  model.JobID
	trace        []string
}

func (s *fakeShell) StepLedger(e ledger.Event) ledger.Decision {
	if credit, ok := e.(ledger.CreditGranted); ok {
		s.trace = append(s.trace, fmt.Sprint("refund ", credit.Leases))
		return ledger.Decision{}
	}
	return ledger.Decision{Orders: []ledger.Order{e}}
}

func (s *fakeShell) ExecuteOrder(o ledger.Order) {
	s.trace = append(s.trace, strings.TrimPrefix(fmt.Sprintf("%T", o), "ledger."))
}

func (s *fakeShell) IsJobFollowed(id model.JobID) bool { return id == s.followedJob }

func (s *fakeShell) Hurry() { s.hurriedEntry = s.lastEntry }

func (s *fakeShell) Append(...[]byte) {}

func (s *fakeShell) Barrier() consensus.EntryNumber { s.lastEntry++; return s.lastEntry }

func TestGrant_HeldUntilFactsAreDurable(t *testing.T) {
	grant := func(job model.JobID, after uint64) ledger.Grant {
		return ledger.Grant{Lease: &workpb.Lease{Range: &pb.Range{Job: uint64(job)}}, AfterDurableFacts: after}
	}
	for _, c := range []struct {
		name    string
		stalled bool
		orders  []ledger.Event
		want    string
	}{
		{"its facts are durable", false, []ledger.Event{grant(1, 1), ledger.Revoke{}}, "Grant, Revoke, durable"},
		{"its facts are not durable", false, []ledger.Event{grant(1, 2)}, "durable, Grant"},
		{"the store fails", true, []ledger.Event{grant(1, 1)}, "durable, Grant"},
		{"it is revoked", false, []ledger.Event{grant(1, 2), ledger.Revoke{}}, "refund 1, durable"},
		{"it is recalled", false, []ledger.Event{grant(1, 2), ledger.Revoke{OnlyIfQueued: true}}, "durable, Grant"},
		{"its job is gone", false, []ledger.Event{grant(2, 1), grant(2, 2)}, "durable"},
	} {
		l := ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 1)
		l.Step(1, 0, ledger.JobSubmitted{Settings: &facts.JobSettings{}})
		s := &fakeShell{}
		d := New(l, 1, s, s)
		d.IsStoreStalled = c.stalled
		for _, order := range c.orders {
			d.HandleEvent(order)
		}
		d.FlushDeferredOrders()
		d.HandleEntryDurable(s.lastEntry - 1)
		s.trace = append(s.trace, "durable")
		d.HandleEntryDurable(s.lastEntry)
		if got := strings.Join(s.trace, ", "); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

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

// script is a fake Shell and Log. If the test passes an order as the event, the fake returns a decision that
// contains only that order.
type script struct {
	marks consensus.Number
	seen  []string
}

func (s *script) Decide(e ledger.Event) ledger.Decision {
	if credit, ok := e.(ledger.CreditGranted); ok {
		s.seen = append(s.seen, fmt.Sprint("refund ", credit.Leases))
		return ledger.Decision{}
	}
	return ledger.Decision{Orders: []ledger.Order{e}}
}

func (s *script) Do(o ledger.Order) {
	s.seen = append(s.seen, strings.TrimPrefix(fmt.Sprintf("%T", o), "ledger."))
}

func (s *script) Append(...[]byte) {}

func (s *script) Barrier() consensus.Number { s.marks++; return s.marks }

func TestHeldGrants(t *testing.T) {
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
		l.Step(1, 0, ledger.JobSubmitted{Settings: &facts.Settings{}})
		s := &script{}
		d := New(l, 1, s, s)
		d.Stalled = c.stalled
		for _, order := range c.orders {
			d.Step(order)
		}
		d.Settle()
		d.Reached(s.marks - 1)
		s.seen = append(s.seen, "durable")
		d.Reached(s.marks)
		if got := strings.Join(s.seen, ", "); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

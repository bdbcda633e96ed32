package log

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// node owns a log. Its ledger is just a list of facts.
type node struct {
	*Log
	t       *testing.T
	facts   []string
	leads   bool
	durable consensus.Number
	news    []consensus.News // all news except Facts
}

func openNode(t *testing.T, s store.Store, name string) *node {
	t.Helper()
	l, err := Open(s, Options{Writer: name, SnapshotBytes: 2_000})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	return &node{Log: l, t: t}
}

// until calls the log's Turn method until done returns true. Under synctest, this takes no real time.
func (n *node) until(done func() bool) {
	n.t.Helper()
	timeout := time.After(time.Hour)
	for !done() {
		select {
		case <-n.Ready():
			n.turn()
		case <-timeout:
			n.t.Fatalf("after an hour: %d facts, durable up to %d, news %+v", len(n.facts), n.durable, n.news)
		}
	}
}

func (n *node) turn() {
	for _, news := range n.Turn() {
		switch news := news.(type) {
		case consensus.Facts:
			for _, f := range news {
				n.facts = append(n.facts, string(f))
			}
			continue
		case consensus.Restored:
			n.facts = strings.Fields(string(news.State))
		case consensus.Leading:
			n.leads = true
		case consensus.Deposed:
			n.leads = false
		case consensus.Durable:
			n.durable = news.Mark
		}
		n.news = append(n.news, news)
	}
	if n.WantsSnapshot() {
		state := strings.Join(n.facts, " ")
		n.Snapshot(func() []byte { return []byte(state) })
	}
}

func (n *node) lead() {
	n.Lead(0)
	n.until(func() bool { return n.leads })
}

func (n *node) add(facts ...string) {
	for _, f := range facts {
		n.facts = append(n.facts, f)
		n.Append([]byte(f))
	}
}

// commit adds facts and waits until they are durable.
func (n *node) commit(facts ...string) {
	n.add(facts...)
	mark := n.Barrier()
	n.until(func() bool { return n.durable >= mark })
}

func (n *node) wantFacts(t *testing.T, facts ...string) {
	t.Helper()
	if !n.reaches(facts) {
		t.Errorf("got facts %v, want %v", n.facts, facts)
	}
}

func (n *node) reaches(facts []string) bool {
	n.until(func() bool { return len(n.facts) >= len(facts) })
	return slices.Equal(n.facts, facts)
}

func received[T consensus.News](n *node) bool {
	return slices.ContainsFunc(n.news, func(news consensus.News) bool { _, ok := news.(T); return ok })
}

func count(t *testing.T, s store.Store, prefix string) (n int) {
	t.Helper()
	for _, err := range s.List(t.Context(), prefix, "") {
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
	return n
}

func TestFactsOutliveTheirWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		a.commit("1", "2")
		a.commit("3")
		a.commit()
		a.Close()

		b := openNode(t, s, "b")
		b.wantFacts(t, "1", "2", "3")
		b.lead()
		b.commit("4")
		openNode(t, s, "c").wantFacts(t, "1", "2", "3", "4")
	})
}

// A standby takes over while the old leader still believes that it leads.
func TestTakeOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.lead()
		a.commit("1")
		b.wantFacts(t, "1")
		b.lead()
		b.commit("2")

		a.add("lost")
		a.Barrier()
		a.until(func() bool { return !a.leads })
		a.Append([]byte("dropped"))
		a.until(func() bool { led, ok := a.news[len(a.news)-1].(consensus.Led); return ok && led.Leader == "b" })
		a.wantFacts(t, "1", "2")
		b.commit("3")
		a.Wake()
		a.wantFacts(t, "1", "2", "3")
	})
}

func TestWakeDeposesAnIdleLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.lead()
		b.lead()
		a.Wake()
		a.until(func() bool { return !a.leads })
	})
}

func TestCandidateForATakenTermFollows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.Lead(7)
		a.until(func() bool { return a.leads })
		b.Lead(7)
		b.until(func() bool { return received[consensus.Deposed](b) })
		a.commit("1")
		b.wantFacts(t, "1")
	})
}

// The log keeps its last two snapshots, and the entries after the older one. It also keeps the
// first entry of each term.
func TestSnapshotsShortenTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		for range 300 {
			a.commit("fact")
			synctest.Wait() // let snapshots and deletions finish
		}
		if snapshots, entries := count(t, s, "log/snapshot-"), count(t, s, "log/"); snapshots != 2 || entries > 100 {
			t.Errorf("%d snapshots and %d entries are left of 300", snapshots, entries)
		}
		if _, err := s.Read(t.Context(), "log/0000000000000001", 0, -1); err != nil {
			t.Error("the entry that began the first term:", err)
		}
		b := openNode(t, s, "b")
		b.wantFacts(t, a.facts...)
		b.lead()
		report, err := Check(t.Context(), s, func(consensus.News) {})
		if err != nil || !report.Readable || len(report.Findings) > 0 || report.Term != 2 || report.Leader != "b" {
			t.Errorf("got %+v, %v, want an intact log that b leads in term 2", report, err)
		}
	})
}

// failing is a store whose Create calls fail, either before or after the object is written.
type failing struct {
	store.Store
	fault atomic.Pointer[fault]
	tries atomic.Int64
}

type fault struct {
	before, after error
	hangs         bool
}

func (f *failing) Create(ctx context.Context, name string, content io.Reader) error {
	f.tries.Add(1)
	switch current := f.fault.Load(); {
	case current.hangs:
		<-ctx.Done()
		return ctx.Err()
	case current.before != nil:
		return current.before
	default:
		return errors.Join(f.Store.Create(ctx, name, content), current.after)
	}
}

func newFailing(current fault) *failing {
	f := &failing{Store: store.NewMemory()}
	f.fault.Store(&current)
	return f
}

func TestFailingStoreStallsAndResumes(t *testing.T) {
	for _, current := range []fault{{before: errors.New("no space")}, {hangs: true}} {
		synctest.Test(t, func(t *testing.T) {
			s := newFailing(fault{})
			a := openNode(t, s, "a")
			a.lead()
			s.fault.Store(&current)
			began := time.Now()
			a.add("1")
			a.until(func() bool { return received[consensus.Stalled](a) })
			if took := time.Since(began); took < 5*time.Second || took > 8*time.Second {
				t.Errorf("Stalled came after %v, want 5s to 8s", took)
			}
			if n := s.tries.Load(); n > 50 {
				t.Errorf("got %d attempts, want at most 50", n)
			}
			s.fault.Store(&fault{})
			a.commit("2")
			if !received[consensus.Resumed](a) {
				t.Error("no Resumed after the store recovered")
			}
			openNode(t, s, "b").wantFacts(t, "1", "2")
		})
	}
}

// A leader recognizes an entry as its own, even if the Create call that wrote it returned an error.
func TestLostReplies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFailing(fault{after: errors.New("connection reset")})
		a := openNode(t, s, "a")
		a.lead()
		a.commit("1")
		a.commit("2")
		if received[consensus.Deposed](a) {
			t.Error("the leader was deposed by its own entry")
		}
		openNode(t, s, "b").wantFacts(t, "1", "2")
	})
}

// Large facts are spread over several entries, so that each entry fits into a single request to a bucket.
func TestLargeFacts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		large := strings.Repeat("x", consensus.MaxFact)
		facts := []string{"1", large, "2", large[1:], large[:consensus.MaxFact/2]}
		a.facts = facts
		a.Append([]byte(facts[0]), []byte(facts[1]), []byte(facts[2]), []byte(facts[3]), []byte(facts[4]))
		a.commit()
		for o := range s.List(t.Context(), "log/", "") {
			if o.Size > 5_000_000 {
				t.Errorf("%s has %d bytes", o.Name, o.Size)
			}
		}
		if b := openNode(t, s, "b"); !b.reaches(facts) {
			t.Errorf("the follower's %d facts differ from the leader's", len(b.facts))
		}
	})
}

func TestRename(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		if _, err := Rename(t.Context(), s); err == nil {
			t.Error("Rename succeeds without a log")
		}
		a := openNode(t, s, "a")
		a.lead()
		a.commit("1")
		a.Close()
		name, err := Rename(t.Context(), s)
		if err != nil {
			t.Fatal(err)
		}
		b := openNode(t, s, "b")
		b.lead()
		if led := b.news[len(b.news)-1]; led != any(consensus.Leading{Log: name, Term: 3}) {
			t.Errorf("got %+v, want the log %v in term 3", led, name)
		}
		b.commit("2")
		openNode(t, s, "c").wantFacts(t, "1", "2")
	})
}

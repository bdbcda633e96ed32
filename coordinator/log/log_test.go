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
	"github.com/millrace/millrace/store"
)

// node is an owner whose ledger is a list of facts.
type node struct {
	*Log
	t       *testing.T
	facts   []string
	leads   bool
	durable Mark
	news    []News // all but facts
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

// until turns until something is so. In a bubble that takes no time.
func (n *node) until(so func() bool) {
	n.t.Helper()
	late := time.After(time.Hour)
	for !so() {
		select {
		case <-n.Ready():
			n.turn()
		case <-late:
			n.t.Fatalf("after an hour: %d facts, durable up to %d, news %+v", len(n.facts), n.durable, n.news)
		}
	}
}

func (n *node) turn() {
	for _, news := range n.Turn() {
		switch news := news.(type) {
		case Facts:
			for _, f := range news {
				n.facts = append(n.facts, string(f))
			}
			continue
		case Restored:
			n.facts = strings.Fields(string(news.State))
		case Leading:
			n.leads = true
		case Deposed:
			n.leads = false
		case Durable:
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

// promised adds facts and waits until they are durable.
func (n *node) promised(facts ...string) {
	n.add(facts...)
	mark := n.Promise()
	n.until(func() bool { return n.durable >= mark })
}

func (n *node) holds(t *testing.T, facts ...string) {
	t.Helper()
	if !n.reaches(facts) {
		t.Errorf("it holds %v, want %v", n.facts, facts)
	}
}

func (n *node) reaches(facts []string) bool {
	n.until(func() bool { return len(n.facts) >= len(facts) })
	return slices.Equal(n.facts, facts)
}

func heard[T News](n *node) bool {
	return slices.ContainsFunc(n.news, func(news News) bool { _, ok := news.(T); return ok })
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

// TestFactsOutliveTheirWriter: what was promised is there for the next one.
func TestFactsOutliveTheirWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		a.promised("1", "2")
		a.promised("3")
		a.promised()
		a.Close()

		b := openNode(t, s, "b")
		b.holds(t, "1", "2", "3")
		b.lead()
		b.promised("4")
		openNode(t, s, "c").holds(t, "1", "2", "3", "4")
	})
}

// TestTakeOver: a stand-by leads while the old leader believes that it does.
func TestTakeOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.lead()
		a.promised("1")
		b.holds(t, "1")
		b.lead()
		b.promised("2")

		a.add("lost")
		a.Promise()
		a.until(func() bool { return !a.leads })
		a.Append([]byte("dropped"))
		a.until(func() bool { led, ok := a.news[len(a.news)-1].(Led); return ok && led.Leader == "b" })
		a.holds(t, "1", "2")
		b.promised("3")
		a.Wake()
		a.holds(t, "1", "2", "3")
	})
}

// TestWake: a leader with nothing to write finds out that it is deposed.
func TestWake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.lead()
		b.lead()
		a.Wake()
		a.until(func() bool { return !a.leads })
	})
}

// TestTermIsTaken: who asks for a term that has begun follows.
func TestTermIsTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.Lead(7)
		a.until(func() bool { return a.leads })
		b.Lead(7)
		b.until(func() bool { return heard[Deposed](b) })
		a.promised("1")
		b.holds(t, "1")
	})
}

// TestSnapshots: entries behind the last snapshot but one are deleted, but for
// those that begin a term.
func TestSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		for range 300 {
			a.promised("fact")
			synctest.Wait() // for snapshots and sweeps
		}
		if snapshots, entries := count(t, s, "log/snapshot-"), count(t, s, "log/"); snapshots != 2 || entries > 100 {
			t.Errorf("%d snapshots and %d entries are left of 300", snapshots, entries)
		}
		if _, err := s.Read(t.Context(), "log/0000000000000001", 0, -1); err != nil {
			t.Error("the entry that began the first term:", err)
		}
		b := openNode(t, s, "b")
		b.holds(t, a.facts...)
		b.lead()
		report, err := Check(t.Context(), s, func(News) {})
		if err != nil || !report.Readable || len(report.Findings) > 0 || report.Term != 2 || report.Leader != "b" {
			t.Errorf("%+v, %v", report, err)
		}
	})
}

// failing is a store whose creates fail, before the object was made or after.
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
	switch now := f.fault.Load(); {
	case now.hangs:
		<-ctx.Done()
		return ctx.Err()
	case now.before != nil:
		return now.before
	default:
		return errors.Join(f.Store.Create(ctx, name, content), now.after)
	}
}

func newFailing(now fault) *failing {
	f := &failing{Store: store.NewMemory()}
	f.fault.Store(&now)
	return f
}

// TestFailingStore: it is told of after a while, and all goes on once it works.
func TestFailingStore(t *testing.T) {
	for _, now := range []fault{{before: errors.New("no space")}, {hangs: true}} {
		synctest.Test(t, func(t *testing.T) {
			s := newFailing(fault{})
			a := openNode(t, s, "a")
			a.lead()
			s.fault.Store(&now)
			began := time.Now()
			a.add("1")
			a.until(func() bool { return heard[Stalled](a) })
			if took := time.Since(began); took < 5*time.Second || took > 8*time.Second {
				t.Errorf("it stalled after %v", took)
			}
			if n := s.tries.Load(); n > 50 {
				t.Errorf("it tried %d times", n)
			}
			s.fault.Store(&fault{})
			a.promised("2")
			if !heard[Resumed](a) {
				t.Error("it didn't say that the store works again")
			}
			openNode(t, s, "b").holds(t, "1", "2")
		})
	}
}

// TestLostReplies: an object that was made, with an error for an answer, is
// one's own.
func TestLostReplies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFailing(fault{after: errors.New("connection reset")})
		a := openNode(t, s, "a")
		a.lead()
		a.promised("1")
		a.promised("2")
		if heard[Deposed](a) {
			t.Error("it was deposed by itself")
		}
		openNode(t, s, "b").holds(t, "1", "2")
	})
}

// TestLargeFacts: what doesn't fit in one entry goes into several, and a bucket
// takes each in one request.
func TestLargeFacts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.lead()
		large := strings.Repeat("x", consensus.MaxFact)
		facts := []string{"1", large, "2", large[1:], large[:consensus.MaxFact/2]}
		a.facts = facts
		a.Append([]byte(facts[0]), []byte(facts[1]), []byte(facts[2]), []byte(facts[3]), []byte(facts[4]))
		a.promised()
		for o := range s.List(t.Context(), "log/", "") {
			if o.Size > 5_000_000 {
				t.Errorf("%s has %d bytes", o.Name, o.Size)
			}
		}
		if b := openNode(t, s, "b"); !b.reaches(facts) {
			t.Errorf("it holds %d other facts", len(b.facts))
		}
	})
}

func TestRename(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		if _, err := Rename(t.Context(), s); err == nil {
			t.Error("a log that isn't there has a new name")
		}
		a := openNode(t, s, "a")
		a.lead()
		a.promised("1")
		a.Close()
		name, err := Rename(t.Context(), s)
		if err != nil {
			t.Fatal(err)
		}
		b := openNode(t, s, "b")
		b.lead()
		if led := b.news[len(b.news)-1]; led != any(Leading{Log: name, Term: 3}) {
			t.Errorf("%+v, want the log %v in term 3", led, name)
		}
		b.promised("2")
		openNode(t, s, "c").holds(t, "1", "2")
	})
}

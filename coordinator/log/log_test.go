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
	t                *testing.T
	facts            []string
	isLeader         bool
	lastDurableEntry consensus.EntryNumber
	notifications    []consensus.Notification // all notifications except Facts
}

func openNode(t *testing.T, s store.Store, name string) *node {
	t.Helper()
	l, err := Open(s, Options{WriterAddress: name, MinBytesBetweenSnapshots: 2_000})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	return &node{Log: l, t: t}
}

// advanceUntilTrue calls the log's Advance method until done returns true. Under synctest, this takes no real time.
func (n *node) advanceUntilTrue(done func() bool) {
	n.t.Helper()
	timeout := time.After(time.Hour)
	for !done() {
		select {
		case <-n.Ready():
			n.handleNotifications()
		case <-timeout:
			n.t.Fatalf("after an hour: %d facts, durable up to %d, news %+v", len(n.facts), n.lastDurableEntry, n.notifications)
		}
	}
}

func (n *node) handleNotifications() {
	for _, news := range n.Advance() {
		switch news := news.(type) {
		case consensus.Facts:
			for _, f := range news {
				n.facts = append(n.facts, string(f))
			}
			continue
		case consensus.StateRestored:
			n.facts = strings.Fields(string(news.State))
		case consensus.BecameLeader:
			n.isLeader = true
		case consensus.Deposed:
			n.isLeader = false
		case consensus.EntryDurable:
			n.lastDurableEntry = news.Number
		}
		n.notifications = append(n.notifications, news)
	}
	if n.WantsSnapshot() {
		state := strings.Join(n.facts, " ")
		n.RequestSnapshot(func() []byte { return []byte(state) })
	}
}

func (n *node) becomeLeader() {
	n.RequestLeadership(0)
	n.advanceUntilTrue(func() bool { return n.isLeader })
}

func (n *node) appendFacts(facts ...string) {
	for _, f := range facts {
		n.facts = append(n.facts, f)
		n.Append([]byte(f))
	}
}

// commit adds facts and waits until they are durable.
func (n *node) commit(facts ...string) {
	n.appendFacts(facts...)
	mark := n.Barrier()
	n.Hurry()
	n.advanceUntilTrue(func() bool { return n.lastDurableEntry >= mark })
}

func (n *node) wantFacts(t *testing.T, facts ...string) {
	t.Helper()
	if !n.awaitFacts(facts) {
		t.Errorf("got facts %v, want %v", n.facts, facts)
	}
}

func (n *node) awaitFacts(facts []string) bool {
	n.advanceUntilTrue(func() bool { return len(n.facts) >= len(facts) })
	return slices.Equal(n.facts, facts)
}

func hasReceived[T consensus.Notification](n *node) bool {
	return slices.ContainsFunc(n.notifications, func(news consensus.Notification) bool { _, ok := news.(T); return ok })
}

func countObjects(t *testing.T, s store.Store, prefix string) (n int) {
	t.Helper()
	for _, err := range s.List(t.Context(), prefix, "") {
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
	return n
}

func TestAppend_FactsSurviveLeaderRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.becomeLeader()
		a.commit("1", "2")
		a.commit("3")
		a.commit()
		a.Close()

		b := openNode(t, s, "b")
		b.wantFacts(t, "1", "2", "3")
		b.becomeLeader()
		b.commit("4")
		openNode(t, s, "c").wantFacts(t, "1", "2", "3", "4")
	})
}

// A standby takes over while the old leader still believes that it leads.
func TestFailover_DeposedLeaderDropsUnwrittenFacts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.becomeLeader()
		a.commit("1")
		b.wantFacts(t, "1")
		b.becomeLeader()
		b.commit("2")

		a.appendFacts("lost")
		a.Barrier()
		a.advanceUntilTrue(func() bool { return !a.isLeader })
		a.Append([]byte("dropped"))
		a.advanceUntilTrue(func() bool {
			led, ok := a.notifications[len(a.notifications)-1].(consensus.LeaderChanged)
			return ok && led.Leader == "b"
		})
		a.wantFacts(t, "1", "2")
		b.commit("3")
		a.CheckForNewEntries()
		a.wantFacts(t, "1", "2", "3")
	})
}

func TestFailover_IdleLeaderStepsDownAfterCheckingLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.becomeLeader()
		b.becomeLeader()
		a.CheckForNewEntries()
		a.advanceUntilTrue(func() bool { return !a.isLeader })
	})
}

func TestFailover_CandidateBecomesFollowerIfTermIsTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a, b := openNode(t, s, "a"), openNode(t, s, "b")
		a.RequestLeadership(7)
		a.advanceUntilTrue(func() bool { return a.isLeader })
		b.RequestLeadership(7)
		b.advanceUntilTrue(func() bool { return hasReceived[consensus.Deposed](b) })
		a.commit("1")
		b.wantFacts(t, "1")
	})
}

// The log keeps its last two snapshots, and the entries after the older one. It also keeps the
// first entry of each term.
func TestCompaction_DeletesEntriesCoveredBySnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.becomeLeader()
		for range 300 {
			a.commit("fact")
			synctest.Wait() // let snapshots and deletions finish
		}
		if snapshots, entries := countObjects(t, s, "log/snapshot-"), countObjects(t, s, "log/"); snapshots != 2 || entries > 100 {
			t.Errorf("%d snapshots and %d entries are left of 300", snapshots, entries)
		}
		if _, err := s.Read(t.Context(), "log/0000000000000001", 0, -1); err != nil {
			t.Error("the entry that began the first term:", err)
		}
		b := openNode(t, s, "b")
		b.wantFacts(t, a.facts...)
		b.becomeLeader()
		report, err := Check(t.Context(), s, func(consensus.Notification) {})
		if err != nil || !report.IsRestorable || len(report.Findings) > 0 || report.Term != 2 || report.Leader != "b" {
			t.Errorf("got %+v, %v, want an intact log that b leads in term 2", report, err)
		}
	})
}

// failingStore is a store whose Create calls fail, either before or after the object is written.
type failingStore struct {
	store.Store
	failure     atomic.Pointer[createFailure]
	createCalls atomic.Int64
}

type createFailure struct {
	before, after error
	hangs         bool
}

func (f *failingStore) Create(ctx context.Context, name string, content io.Reader) error {
	f.createCalls.Add(1)
	switch current := f.failure.Load(); {
	case current.hangs:
		<-ctx.Done()
		return ctx.Err()
	case current.before != nil:
		return current.before
	default:
		return errors.Join(f.Store.Create(ctx, name, content), current.after)
	}
}

func newFailingStore(current createFailure) *failingStore {
	f := &failingStore{Store: store.NewMemory()}
	f.failure.Store(&current)
	return f
}

func TestStoreFailure_StallsThenResumes(t *testing.T) {
	for _, current := range []createFailure{{before: errors.New("no space")}, {hangs: true}} {
		synctest.Test(t, func(t *testing.T) {
			s := newFailingStore(createFailure{})
			a := openNode(t, s, "a")
			a.becomeLeader()
			s.failure.Store(&current)
			began := time.Now()
			a.appendFacts("1")
			a.advanceUntilTrue(func() bool { return hasReceived[consensus.StoreStalled](a) })
			if took := time.Since(began); took < 5*time.Second || took > 8*time.Second {
				t.Errorf("Stalled came after %v, want 5s to 8s", took)
			}
			if n := s.createCalls.Load(); n > 50 {
				t.Errorf("got %d attempts, want at most 50", n)
			}
			s.failure.Store(&createFailure{})
			a.commit("2")
			if !hasReceived[consensus.LogResumed](a) {
				t.Error("no Resumed after the store recovered")
			}
			openNode(t, s, "b").wantFacts(t, "1", "2")
		})
	}
}

// A leader recognizes an entry as its own, even if the Create call that wrote it returned an error.
func TestStoreFailure_LeaderRecognizesOwnEntryAfterLostResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFailingStore(createFailure{after: errors.New("connection reset")})
		a := openNode(t, s, "a")
		a.becomeLeader()
		a.commit("1")
		a.commit("2")
		if hasReceived[consensus.Deposed](a) {
			t.Error("the leader was deposed by its own entry")
		}
		openNode(t, s, "b").wantFacts(t, "1", "2")
	})
}

// Large facts are spread over several entries, so that each entry fits into a single request to a bucket.
func TestAppend_SpreadsLargeFactsOverEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		a := openNode(t, s, "a")
		a.becomeLeader()
		large := strings.Repeat("x", consensus.MaxFactBytes)
		facts := []string{"1", large, "2", large[1:], large[:consensus.MaxFactBytes/2]}
		a.facts = facts
		a.Append([]byte(facts[0]), []byte(facts[1]), []byte(facts[2]), []byte(facts[3]), []byte(facts[4]))
		a.commit()
		for o := range s.List(t.Context(), "log/", "") {
			if o.Size > 5_000_000 {
				t.Errorf("%s has %d bytes", o.Name, o.Size)
			}
		}
		if b := openNode(t, s, "b"); !b.awaitFacts(facts) {
			t.Errorf("the follower's %d facts differ from the leader's", len(b.facts))
		}
	})
}

func TestRename_ChangesNameAndKeepsFacts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := store.NewMemory()
		if _, err := Rename(t.Context(), s); err == nil {
			t.Error("Rename succeeds without a log")
		}
		a := openNode(t, s, "a")
		a.becomeLeader()
		a.commit("1")
		a.Close()
		name, err := Rename(t.Context(), s)
		if err != nil {
			t.Fatal(err)
		}
		b := openNode(t, s, "b")
		b.becomeLeader()
		if led := b.notifications[len(b.notifications)-1]; led != any(consensus.BecameLeader{LogName: name, Term: 3}) {
			t.Errorf("got %+v, want the log %v in term 3", led, name)
		}
		b.commit("2")
		openNode(t, s, "c").wantFacts(t, "1", "2")
	})
}

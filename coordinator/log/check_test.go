package log

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// testLog is a log with two snapshots and later entries. Its methods damage it.
type testLog struct {
	*store.Memory
	t         *testing.T
	facts     []string
	snapshots []string
	lastEntry consensus.EntryNumber
	unlisted  string // List omits this object, as if it were created during the listing
}

func (l *testLog) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		for o, err := range l.Memory.List(ctx, prefix, after) {
			if o.Name != l.unlisted && !yield(o, err) {
				return
			}
		}
	}
}

func newTestLog(t *testing.T) *testLog {
	l := &testLog{Memory: store.NewMemory(), t: t}
	a := openNode(t, l, "a")
	a.becomeLeader()
	for countObjects(t, l, "log/snapshot-") < 2 {
		a.commit(fmt.Sprint(len(a.facts)))
		synctest.Wait()
	}
	for range 5 {
		a.commit(fmt.Sprint(len(a.facts)))
	}
	a.Close()
	l.facts, l.lastEntry = a.facts, a.lastDurableEntry
	for o := range l.List(t.Context(), "log/snapshot-", "") {
		l.snapshots = append(l.snapshots, o.Name)
	}
	return l
}

func (l *testLog) readObject(name string) []byte {
	r, err := l.Read(l.t.Context(), name, 0, -1)
	if err != nil {
		l.t.Fatal(err)
	}
	data, _ := io.ReadAll(r)
	return data
}

func (l *testLog) replaceObject(name string, data []byte) {
	l.Delete(l.t.Context(), name)
	if err := l.Create(l.t.Context(), name, bytes.NewReader(data)); err != nil {
		l.t.Fatal(err)
	}
}

func (l *testLog) flipBit(name string) {
	data := slices.Clone(l.readObject(name))
	data[len(data)/2] ^= 1
	l.replaceObject(name, data)
}

// Check must find and name each kind of damage. A coordinator that opens the same log must agree with Check: it
// either leads with all facts, or doesn't lead at all.
func TestCheck_ReportsEachKindOfDamage(t *testing.T) {
	for _, c := range []struct {
		name, finding string
		readable      bool
		damage        func(*testLog)
	}{
		{"nothing", "", true, func(*testLog) {}},
		{"an entry is created during the listing", "", true, func(l *testLog) { l.unlisted = (l.lastEntry - 2).ObjectName() }},
		{"an entry is damaged", "checksum", false, func(l *testLog) { l.flipBit((l.lastEntry - 1).ObjectName()) }},
		{"an entry is torn", "torn", false, func(l *testLog) {
			l.replaceObject(l.lastEntry.ObjectName(), l.readObject(l.lastEntry.ObjectName())[:90])
		}},
		{"an entry is empty", "not written by Millrace", false, func(l *testLog) { l.replaceObject(l.lastEntry.ObjectName(), nil) }},
		{"an entry is missing", "it is missing", false, func(l *testLog) { l.Delete(l.t.Context(), (l.lastEntry - 2).ObjectName()) }},
		{"an entry has the wrong number", "it holds entry", false, func(l *testLog) {
			l.replaceObject(l.lastEntry.ObjectName(), l.readObject((l.lastEntry - 1).ObjectName()))
		}},
		{"an entry belongs to another log", "it belongs to the log", false, func(l *testLog) {
			l.replaceObject(l.lastEntry.ObjectName(), newTestLog(l.t).readObject(l.lastEntry.ObjectName()))
		}},
		{"the newest snapshot is damaged", "checksum", true, func(l *testLog) { l.flipBit(l.snapshots[1]) }},
		{"an entry before the newest snapshot is damaged", "checksum", true, func(l *testLog) { l.flipBit((l.lastEntry - 8).ObjectName()) }},
		{"both snapshots are damaged", "checksum", false, func(l *testLog) { l.flipBit(l.snapshots[0]); l.flipBit(l.snapshots[1]) }},
		{"the newest snapshot is damaged, and its last entries are missing", "checksum", false, func(l *testLog) {
			l.flipBit(l.snapshots[1])
			for n := l.lastEntry - 8; n <= l.lastEntry; n++ {
				l.Delete(l.t.Context(), n.ObjectName())
			}
		}},
		{"a snapshot has the wrong name", "it holds log/snapshot-", true, func(l *testLog) { l.replaceObject(l.snapshots[0], l.readObject(l.snapshots[1])) }},
		{"the folder has an unrelated object", "not a valid entry name", true, func(l *testLog) { l.replaceObject("log/notes.txt", []byte("hello")) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newTestLog(t)
				c.damage(l)
				report, err := Check(t.Context(), l, func(consensus.Notification) {})
				if err != nil || report.IsRestorable != c.readable || !strings.Contains(fmt.Sprint(report.Findings), c.finding) || c.finding == "" != (len(report.Findings) == 0) {
					t.Errorf("got %+v, %v, want finding %q and readable %v", report, err, c.finding, c.readable)
				}
				l.checkOpen(c.readable)
			})
		})
	}
}

// checkOpen checks that a coordinator leads with all facts, or reports damage and never leads.
func (l *testLog) checkOpen(readable bool) {
	b := openNode(l.t, l, "b")
	b.RequestLeadership(0)
	if readable {
		b.advanceUntilTrue(func() bool { return b.isLeader })
		if !slices.Equal(b.facts, l.facts) {
			l.t.Errorf("the leader has facts %v, want %v", b.facts, l.facts)
		}
		if hasReceived[consensus.LogDamaged](b) {
			l.t.Errorf("a readable log is reported as damaged: %v", b.notifications)
		}
		return
	}
	b.advanceUntilTrue(func() bool { return hasReceived[consensus.LogDamaged](b) })
	for end := time.After(time.Minute); ; {
		select {
		case <-b.Ready():
			b.handleNotifications()
		case <-end:
			if b.isLeader {
				l.t.Errorf("a coordinator leads from a damaged log with facts %v of %v", b.facts, l.facts)
			}
			return
		}
	}
}

// A coordinator stops at a damaged entry. Once the entry is repaired, the coordinator reports that it can
// continue.
func TestDamage_RepairedEntryResumesLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLog(t)
		s := storetest.NewCorruptingStore(l)
		s.CorruptByte(l.lastEntry.ObjectName(), 50, storetest.AllReads)
		b := openNode(t, s, "b")
		b.RequestLeadership(0)
		b.advanceUntilTrue(func() bool { return hasReceived[consensus.LogDamaged](b) })
		s.CorruptByte("", 0, 0)
		b.advanceUntilTrue(func() bool { return b.isLeader && hasReceived[consensus.LogResumed](b) })
		b.wantFacts(t, l.facts...)
	})
}

// The only usable snapshot is read a second time, and is reported if it is still damaged.
func TestDamage_OnlySnapshotIsReadTwiceBeforeReportingCorruption(t *testing.T) {
	for _, reads := range []int{1, storetest.AllReads} {
		synctest.Test(t, func(t *testing.T) {
			l := newTestLog(t)
			l.flipBit(l.snapshots[1])
			s := storetest.NewCorruptingStore(l)
			s.CorruptByte(l.snapshots[0], 50, reads)
			b := openNode(t, s, "b")
			b.RequestLeadership(0)
			b.advanceUntilTrue(func() bool { return b.isLeader || hasReceived[consensus.LogDamaged](b) })
			if last := fmt.Sprint(b.notifications[len(b.notifications)-1]); b.isLeader != (reads == 1) || !b.isLeader && !strings.Contains(last, l.snapshots[1]) {
				t.Errorf("%d damaged reads: the news are %v", reads, b.notifications)
			}
		})
	}
}

// When old log objects are deleted, a damaged snapshot must not count as a replacement for an older, intact
// snapshot.
func TestCompaction_KeepsLastIntactSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLog(t)
		l.flipBit(l.snapshots[1])
		b := openNode(t, l, "b")
		b.becomeLeader()
		b.RequestSnapshot(func() []byte { return nil })
		// Commit two facts. The snapshot is written after the first fact, and old objects are deleted after the
		// second.
		for _, fact := range []string{"1", "2"} {
			b.commit(fact)
			synctest.Wait()
		}
		l.readObject(l.snapshots[0])
	})
}

func TestRename_ToleratesDamagedSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLog(t)
		l.flipBit(l.snapshots[1])
		if _, err := Rename(t.Context(), l); err != nil {
			t.Error(err)
		}
	})
}

// vanishingEntryStore is a store in which entry 2 is listed, but is reported as missing on the first few reads.
type vanishingEntryStore struct {
	store.Store
	failuresLeft int
}

func (s *vanishingEntryStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if name == consensus.EntryNumber(2).ObjectName() && s.failuresLeft > 0 {
		s.failuresLeft--
		return nil, store.ErrMissing
	}
	return s.Store.Read(ctx, name, offset, length)
}

func TestCheck_RetriesIfEntriesAreDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &vanishingEntryStore{Store: store.NewMemory()}
		a := openNode(t, s, "a")
		a.becomeLeader()
		a.commit("1")
		a.Close()
		for times, works := range map[int]bool{2: true, 3: false} {
			s.failuresLeft = times
			if _, err := Check(t.Context(), s, func(consensus.Notification) {}); (err == nil) != works {
				t.Errorf("an entry vanished %d times: got %v, want success %v", times, err, works)
			}
		}
	})
}

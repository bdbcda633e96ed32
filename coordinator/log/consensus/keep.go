package consensus

import (
	"slices"
	"time"
)

const (
	// worthSnapshot is a threshold: a snapshot is due once writing the new entries has taken this long in total. A
	// new leader reads that many entries in a few seconds.
	worthSnapshot = time.Minute
	// growth is a threshold: a snapshot is due once the new entries are this many times as large as the last
	// snapshot. It is above 1 because a byte of a snapshot costs more CPU time than a byte of an entry.
	growth = 4
	// snapshotPause is the pause after a snapshot has failed.
	snapshotPause = time.Minute
)

// On a store that is nearly full, snapshots are more frequent. Every call writes a log entry, and only a snapshot
// frees the space of those entries and of removed jobs.
const (
	blockBytes     = 4 << 10         // disk space of the smallest entry
	reclaimEntries = 16              // the number of entries that justifies a snapshot
	reclaimPause   = 2 * time.Second // the pause between snapshots of a small state
	reclaimRate    = 4 << 20         // bytes of state that add a second to that pause
	keptSnapshots  = 2               // a removed job takes space until this many snapshots are written
)

// keeping is a machine's state for snapshots and sweeps.
type keeping struct {
	last    Ref // the newest snapshot that is known to exist
	size    int // the size of its state, in bytes
	busy    bool
	saving  Ref
	after   Time // the earliest time for the next snapshot
	grown   int  // bytes of the entries since the last snapshot
	entries int  // the number of entries since the last snapshot
	covered struct{ grown, entries int }
	create  time.Duration // the smoothed time to write an entry

	lowSpace bool // the store was nearly full at the last entry
	tried    Time // when the last snapshot was written, or failed
	repeats  int  // snapshots since the last fact
}

// reclaimAt returns when a snapshot is due to free space, and false if none is needed.
func (k *keeping) reclaimAt() (Time, bool) {
	return k.tried + reclaimPause + Time(k.size/reclaimRate)*time.Second, k.lowSpace && k.repeats < keptSnapshots
}

func (k *keeping) count(bytes int) {
	k.grown += bytes
	k.entries++
}

func (k *keeping) time(d time.Duration) { k.create += (d - k.create) / 8 }

// WantsSnapshot reports whether to call Snapshot. A snapshot is due if the entries since the last snapshot are
// much larger than that snapshot, would take long to read, or take space that is needed.
func (m *Machine) WantsSnapshot() bool {
	k := &m.keeping
	at, reclaims := k.reclaimAt()
	switch {
	case m.phase != leading || k.busy:
		return false
	case reclaims && m.now >= at:
		return true
	case m.now < k.after:
		return false
	case k.lowSpace && k.entries >= max(reclaimEntries, k.size/blockBytes):
		return true
	}
	return k.grown >= max(m.config.SnapshotBytes, growth*k.size) || time.Duration(k.entries)*k.create >= worthSnapshot
}

// save orders a snapshot at the current place.
func (m *Machine) save(state func() []byte) {
	k := &m.keeping
	k.saving = m.place.Ref()
	k.covered.grown, k.covered.entries = k.grown, k.entries
	m.orders = append(m.orders, Save{m.place, state})
}

// saved handles a finished snapshot, and orders a sweep up to the previous snapshot. The previous snapshot and the
// entries after it are kept, because replicas may be reading them, and because the newest snapshot may turn out to
// be damaged.
func (m *Machine) saved(a Saved) {
	k := &m.keeping
	if a.Snapshot != k.saving {
		return // it belongs to an earlier term
	}
	k.busy, k.saving, k.tried, k.after, k.size = false, Ref{}, m.now, 0, a.Bytes
	if a.Err != nil {
		k.after, k.repeats = m.now+snapshotPause, 0
		return
	}
	k.grown -= k.covered.grown
	k.entries -= k.covered.entries
	if k.last.Number > 0 {
		m.orders = append(m.orders, Sweep{Through: k.last.Number, Keep: m.place.Terms})
	}
	k.last = a.Snapshot
}

// Needless reports whether the sweep deletes an object.
func (o Sweep) Needless(object string) bool {
	if r, ok := ParseRef(object); ok {
		return r.Number < o.Through
	}
	n, ok := ParseEntry(object)
	_, keep := slices.BinarySearch(o.Keep, n)
	return ok && n <= o.Through && !keep
}

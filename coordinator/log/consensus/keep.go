package consensus

import (
	"slices"
	"time"
)

const (
	// worthSnapshot is how long it may have taken to write the entries since the
	// last snapshot. Reading them, many at once, takes a new leader some seconds.
	worthSnapshot = time.Minute
	// snapshotPause follows a snapshot that could not be written.
	snapshotPause = time.Minute
)

// On a store that is nearly full, snapshots are more frequent. Only a snapshot frees the space
// of removed jobs, and of the entry that every call writes.
const (
	blockBytes     = 4 << 10         // disk space of the smallest entry
	reclaimEntries = 16              // entries that are worth a snapshot
	reclaimPause   = 2 * time.Second // between snapshots of a small state
	reclaimRate    = 4 << 20         // bytes of state that add a second to that pause
	keptSnapshots  = 2               // a removed job takes space until so many were written
)

// keeping is what a machine knows of snapshots and of what they make needless.
type keeping struct {
	last    Ref // the newest one that is known to exist
	size    int // of the last one's state, in bytes
	busy    bool
	saving  Ref
	after   Time // no new one before
	grown   int  // bytes of the entries since the last one
	entries int  // since the last one
	covered struct{ grown, entries int }
	create  time.Duration // what an entry takes, smoothed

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

// WantsSnapshot says whether it is time to call Snapshot: the entries since the
// last one have outgrown it, would take long to read, or take space that is needed.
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
	return k.grown >= max(m.config.SnapshotBytes, k.size) || time.Duration(k.entries)*k.create >= worthSnapshot
}

// save writes what all entries so far came to.
func (m *Machine) save(state func() []byte) {
	k := &m.keeping
	k.saving = m.place.Ref()
	k.covered.grown, k.covered.entries = k.grown, k.entries
	m.orders = append(m.orders, Save{m.place, state})
}

// saved deletes what the last snapshot but one made needless. One more than is
// needed stays, with the entries after it: for those who are reading it, and in
// case that the newest is damaged.
func (m *Machine) saved(a Saved) {
	k := &m.keeping
	if a.Snapshot != k.saving {
		return // of an earlier term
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

// Needless says whether an object is to be deleted.
func (o Sweep) Needless(object string) bool {
	if r, ok := ParseRef(object); ok {
		return r.Number < o.Through
	}
	n, ok := ParseEntry(object)
	_, keep := slices.BinarySearch(o.Keep, n)
	return ok && n <= o.Through && !keep
}

package consensus

import (
	"slices"
	"time"
)

const (
	// worthSnapshot is the write time of new entries that makes a snapshot due. A new leader reads
	// that many entries in a few seconds.
	worthSnapshot = time.Minute
	// growth is the size of new entries that makes a snapshot due, as a multiple of the last
	// snapshot's size. A byte of a snapshot costs more processor time than a byte of an entry.
	growth = 4
	// snapshotPause is the pause after a snapshot has failed.
	snapshotPause = time.Minute
)

// On a store that is nearly full, snapshots are more frequent. Only a snapshot frees the space
// of removed jobs, and of the entry that every call writes.
const (
	blockBytes     = 4 << 10         // disk space of the smallest entry
	reclaimEntries = 16              // entries that are worth a snapshot
	reclaimPause   = 2 * time.Second // between snapshots of a small state
	reclaimRate    = 4 << 20         // bytes of state that add a second to that pause
	keptSnapshots  = 2               // a removed job takes space until this many are written
)

// keeping is a machine's state for snapshots and sweeps.
type keeping struct {
	last    Ref // the newest snapshot that is known to exist
	size    int // of its state, in bytes
	busy    bool
	saving  Ref
	after   Time // the earliest time for the next one
	grown   int  // bytes of the entries since the last one
	entries int  // since the last one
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

// WantsSnapshot reports whether to call Snapshot: the entries since the last one are much larger
// than it, would take long to read, or take space that is needed.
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

// saved orders a sweep up to the previous snapshot. That snapshot and its later entries stay, for
// replicas that are reading it, and in case the newest is damaged.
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

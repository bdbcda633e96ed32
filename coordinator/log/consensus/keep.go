package consensus

import (
	"slices"
	"time"
)

const (
	// worthSnapshot limits how long a new leader needs to catch up. A snapshot is due once the entries since the
	// last snapshot have taken this long to write, in total. A new leader can read that many entries in a few
	// seconds.
	worthSnapshot = time.Minute
	// growth limits the size of the log. A snapshot is due once the entries since the last snapshot are this many
	// times as large as that snapshot. The factor is above 1 because a snapshot costs more CPU time per byte than
	// an entry does.
	growth = 4
	// snapshotPause is the pause after a snapshot has failed.
	snapshotPause = time.Minute
)

// These constants make snapshots more frequent when the store is nearly full. Every API call writes a log entry,
// and only a snapshot frees the space that entries and removed jobs take.
const (
	blockBytes     = 4 << 10         // disk space of the smallest entry
	reclaimEntries = 16              // the number of entries that justifies a snapshot
	reclaimPause   = 2 * time.Second // the pause between snapshots of a small state
	reclaimRate    = 4 << 20         // the pause grows by one second for this many bytes of state
	keptSnapshots  = 2               // a removed job's space is freed after this many snapshots
)

// keeping is the part of a machine's state that controls when to write snapshots and delete old entries.
type keeping struct {
	last    Ref // the newest snapshot that is known to exist
	size    int // the size of the state in the last snapshot, in bytes
	busy    bool
	saving  Ref
	after   Time // the earliest time for the next snapshot
	grown   int  // bytes of the entries since the last snapshot
	entries int  // the number of entries since the last snapshot
	covered struct{ grown, entries int }
	create  time.Duration // the smoothed time to write an entry

	lowSpace bool // the store was nearly full at the last entry
	tried    Time // when the last snapshot was written, or failed
	repeats  int  // the number of snapshots since the last fact was appended
}

// reclaimAt returns when the next snapshot should be written to free space in a nearly full store. It returns
// false if no such snapshot is needed.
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

// save issues the order to write a snapshot at the current entry.
func (m *Machine) save(state func() []byte) {
	k := &m.keeping
	k.saving = m.place.Ref()
	k.covered.grown = k.grown
	k.covered.entries = k.entries
	m.orders = append(m.orders, Save{m.place, state})
}

// saved handles a finished snapshot. It orders the deletion of everything before the previous snapshot. The
// previous snapshot and the entries after it are kept, because replicas may be reading them, and because the
// newest snapshot may turn out to be damaged.
func (m *Machine) saved(a Saved) {
	k := &m.keeping
	if a.Snapshot != k.saving {
		return // ignore a snapshot that was ordered in an earlier term
	}
	k.busy = false
	k.saving = Ref{}
	k.tried = m.now
	k.after = 0
	k.size = a.Bytes
	if a.Err != nil {
		k.after = m.now + snapshotPause
		k.repeats = 0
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

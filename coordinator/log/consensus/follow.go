package consensus

import (
	"errors"
	"fmt"
	"slices"
)

const (
	looksEvery = 12 // a follower lists the store after this many polls without a new entry
	keptMarks  = 8
)

// reading is a machine's state while it follows the log.
type reading struct {
	window int   // how many entries to read at once
	whole  bool  // a listing has confirmed the log's end since the last restart
	missed int   // how often the next entry was missing
	load   Ref   // the snapshot that is being read
	marks  []Ref // this replica's checksums at recent entries that may have a snapshot
	// term is the number of the entry that began this machine's own term. The machine starts to lead once it has
	// read up to that entry.
	term   Number
	damage // unlike the other fields, this survives a restart

	lastRead Time // when a read last succeeded
	silence  Time // see Machine.Silence
}

// damage is what a machine knows about objects that it could not use.
type damage struct {
	doubted Number // the entry that caused the last restart
	blocked Number // the entry at which Damaged was reported; 0 if there is none
	suspect Ref    // the last snapshot that seemed damaged, and is read a second time
	corrupt []Ref  // snapshots that were damaged in both reads
}

var (
	errMissing      = errors.New("it is missing, but later entries exist")
	errLastSnapshot = errors.New("it is damaged, and the entries that it covers are gone")
)

// restart discards the replica, and looks for a snapshot.
func (m *Machine) restart() {
	m.phase = restarting
	m.reading = reading{damage: m.reading.damage}
}

func (m *Machine) looked(a Looked) {
	if a.Err != nil {
		m.rest(a.Err)
		return
	}
	m.served()
	switch m.phase {
	case restarting:
		m.choose(a.Snapshots)
	case confirming:
		m.confirm(a)
	case elected:
		m.verify(a)
	}
}

// choose loads the newest undamaged snapshot.
func (m *Machine) choose(snapshots []Ref) {
	m.reading.load = m.newest(snapshots)
	m.phase = loading
	if m.reading.load == (Ref{}) {
		m.restore(&Snapshot{})
	}
}

func (m *Machine) newest(snapshots []Ref) Ref {
	for _, s := range slices.Backward(snapshots) {
		if !slices.Contains(m.reading.corrupt, s) {
			return s
		}
	}
	return Ref{}
}

// lastSnapshot returns the newest listed snapshot, damaged or not. It is zero if there is none.
func (a Looked) lastSnapshot() Ref {
	if len(a.Snapshots) == 0 {
		return Ref{}
	}
	return a.Snapshots[len(a.Snapshots)-1]
}

func (m *Machine) loaded(a Loaded) {
	if a.Err != nil {
		m.phase = restarting // the snapshot may have been deleted, so list the snapshots again
		m.rest(a.Err)
		return
	}
	m.served()
	s, err := DecodeSnapshot(a.Data)
	if err == nil && s.Ref() != m.reading.load {
		err = fmt.Errorf("it holds %s", s.Ref().Object())
	}
	switch r := &m.reading; {
	case err == nil:
		m.restore(s)
	case r.suspect != r.load: // read the snapshot once more, in case it was corrupted in transit
		r.suspect = r.load
	default:
		m.emit(Skipped{fmt.Errorf("%s: %w", r.load.Object(), err)})
		r.corrupt = append(r.corrupt, r.load)
		m.phase = restarting
	}
}

// restore continues from a snapshot.
func (m *Machine) restore(s *Snapshot) {
	m.place = s.Place
	m.phase = following
	m.reading.window = 1
	m.reading.marks = nil
	m.reading.silence = 0
	m.keeping = keeping{last: s.Ref(), size: len(s.State)}
	m.unblock()
	m.emit(Restored{s.State})
	if s.Number > 0 {
		m.reading.marks = []Ref{s.Ref()}
		m.emit(Led{s.Term, s.Leader})
	}
}

// read applies fetched entries.
func (m *Machine) read(a Fetched) {
	if a.Err != nil {
		m.rest(a.Err)
		return
	}
	m.served()
	m.countSilence(len(a.Entries))
	bytes := 0
	for _, data := range a.Entries {
		if err := m.follow(data); err != nil {
			m.doubt(err)
			return
		}
		if m.place.Number == m.reading.term {
			m.lead()
			return
		}
		bytes += len(data)
	}
	switch {
	case len(a.Entries) < m.reading.window:
		m.end()
	case bytes < MaxEntry:
		m.reading.window = min(2*m.reading.window, maxWindow)
	default:
		m.reading.window = 1
	}
}

// follow applies one entry. It returns an error if the entry is not a valid successor of the last entry.
func (m *Machine) follow(data []byte) error {
	e, err := DecodeEntry(data)
	if err != nil {
		return err
	}
	if err := m.place.Follow(e); err != nil {
		return err
	}
	if len(e.Facts) > 0 { // a heartbeat is no reason to poll faster
		m.pause = 0
	}
	m.unblock()
	m.keeping.count(len(data))
	switch {
	case e.Kind == TermBegan && e.Number != m.reading.term:
		m.emit(Led{e.Term, e.Writer})
	case e.Kind == StateKept:
		m.mark()
	}
	if e.Kind != TermBegan && len(e.Facts) > 0 {
		m.emit(Facts(e.Facts))
	}
	return nil
}

// mark records this replica's checksum at an entry that may have a snapshot. A snapshot's name contains a checksum
// too, so a later comparison shows whether this replica has diverged.
func (m *Machine) mark() {
	r := &m.reading
	r.marks = append(r.marks, m.place.Ref())
	r.marks = r.marks[max(0, len(r.marks)-keptMarks):]
	m.keeping.grown = 0
	m.keeping.entries = 0
}

// doubt handles an entry that is not a valid successor of the previous entry. The first time, doubt restarts the
// replica, because the replica itself may be wrong: after a long pause, it may have read an entry that a stale
// leader wrote in place of a deleted entry. If the same entry fails again after the restart, doubt reports it as
// damaged.
func (m *Machine) doubt(err error) {
	n := m.place.Number + 1
	if m.reading.doubted != n {
		m.restart()
		m.reading.doubted = n
		return
	}
	m.phase = confirming
	m.block(n.Object(), err)
}

// block pauses the machine because a damaged or missing object keeps it from reaching the next entry. It reports
// the damage only once.
func (m *Machine) block(object string, err error) {
	if n := m.place.Number + 1; m.reading.blocked != n {
		m.reading.blocked = n
		m.emit(Damaged{fmt.Errorf("%s: %w", object, err)})
	}
	m.rest(err)
}

// unblock emits Resumed once the machine has got past the damaged entry that blocked it.
func (m *Machine) unblock() {
	if r := &m.reading; r.blocked != 0 && m.place.Number >= r.blocked {
		r.blocked = 0
		m.emit(Resumed{})
	}
}

// end handles the case that the next entry is missing. Either the entry is not written yet, or it was deleted
// after a snapshot, or it is lost.
func (m *Machine) end() {
	r := &m.reading
	r.window = 1
	r.missed++
	// This machine has begun a term, but the entries before that term were deleted. So it can't lead.
	if r.term != 0 {
		m.giveUp()
	}
	if !r.whole || r.missed%looksEvery == 0 {
		m.phase = confirming
		return
	}
	m.stay()
}

// confirm finds out why the next entry is missing.
func (m *Machine) confirm(a Looked) {
	n := m.place.Number + 1
	m.phase = following
	m.reading.whole = a.Next == 0
	switch last := a.lastSnapshot(); {
	case m.newest(a.Snapshots).Number >= n:
		m.choose(a.Snapshots)
	case last.Number >= n && a.Next != n:
		m.reading.whole = false
		m.block(last.Object(), errLastSnapshot)
	case a.Next == 0:
		m.stay()
	case a.Next > n:
		m.block(n.Object(), errMissing)
	default: // the entry was written in the meantime, so read it after a short pause
		m.rest(nil)
	}
}

// stay is called when the machine has read to the end of the log. If the machine wants to lead and the wanted term
// has not begun yet, stay starts a campaign. Otherwise the machine waits for the next entry.
func (m *Machine) stay() {
	isTermTaken := m.wantedTerm != 0 && m.place.Term >= m.wantedTerm
	isChallengeOutdated := m.challengedAt != 0 && m.place.Number != m.challengedAt
	if m.wantsLead && (isTermTaken || isChallengeOutdated) {
		m.giveUp()
	}
	if m.wantsLead {
		m.campaign()
		return
	}
	m.rest(nil)
}

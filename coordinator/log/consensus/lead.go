package consensus

import (
	"bytes"
	"cmp"
	"math"
	"slices"
)

// maxDraft is the size limit of a draft entry. It leaves room for a header and the longest fact.
const maxDraft = MaxFact + 1<<10

// writing is a machine's state while it leads or campaigns.
type writing struct {
	sent    *draft // the entry being written; later drafts wait for its result
	since   Time
	unsure  bool     // the write's result is unknown, so the entry must be read back
	drafts  []*draft // the entries that wait to be written; the last one collects new facts
	drafted Number   // the entry number of the last draft

	hasHeartbeats bool
	idleSince     Time // when the last write ended
}

// Lead asks to become the leader in the given term, or in the next term if term is 0. A later Step returns Leading
// on success, or Deposed if another coordinator was faster.
func (m *Machine) Lead(term Term) {
	if m.phase != leading {
		m.wantsLead = true
		m.wantedTerm = term
		m.challengedAt = 0
		m.Wake()
	}
}

// Append adds facts to the next entry. It keeps the facts together in one entry if they fit. If the machine is not
// the leader, Append drops the facts.
func (m *Machine) Append(facts ...[]byte) {
	if m.phase != leading || len(facts) == 0 {
		return
	}
	m.keeping.repeats = 0
	together := 0
	for _, f := range facts {
		together += room(f)
	}
	d := m.draft(together)
	for _, f := range facts {
		if len(f) > MaxFact {
			panic("consensus: a fact is longer than MaxFact")
		}
		if !d.fits(room(f)) {
			d = m.draft(room(f))
		}
		d.add(f)
	}
}

// Barrier returns a mark, which is an entry number to wait for. A Durable event for that mark proves two things:
// all facts appended before the call are in the log, and this machine was still the leader after the call.
func (m *Machine) Barrier() Number {
	if m.phase != leading {
		return math.MaxUint64 // a mark that is never reached
	}
	return m.draft(0).number
}

// Snapshot requests a snapshot. The argument must encode the state that results from all facts appended so far.
// The snapshot is saved once these facts are durable. The request is ignored while another snapshot is being
// saved.
func (m *Machine) Snapshot(state func() []byte) {
	if m.phase != leading || m.keeping.busy {
		return
	}
	d := m.draft(0)
	d.state = state
	d.closed = true
	m.keeping.busy = true
	m.keeping.repeats++
}

// draft returns the last queued draft if it has the given number of bytes free. Otherwise it queues a new draft,
// and returns that.
func (m *Machine) draft(room int) *draft {
	w := &m.writing
	if n := len(w.drafts); n > 0 && w.drafts[n-1].fits(room) {
		return w.drafts[n-1]
	}
	w.drafted++
	w.drafts = append(w.drafts, newDraft(w.drafted, m.config.Writer))
	return w.drafts[len(w.drafts)-1]
}

// campaign prepares the entry that begins this machine's term. At this point, the machine knows which number the
// entry must have, but its replica may lack some of the earlier history.
func (m *Machine) campaign() {
	name := m.place.Log
	if m.config.Rename || m.place.Number == 0 {
		name = m.config.Fresh
	}
	d := newDraft(m.place.Number+1, m.config.Writer)
	d.add(name[:])
	d.finish(m.header(d, TermBegan, max(m.wantedTerm, m.place.Term+1)))
	m.writing = writing{sent: d, since: m.now}
	m.phase = campaigning
}

func (m *Machine) header(d *draft, k Kind, t Term) *Entry {
	return &Entry{Kind: k, Log: m.place.Log, Number: d.number, Term: t, Writer: m.config.Writer, Nonce: m.config.Nonce}
}

// write issues the next order for the current draft. The order creates the entry, or reads it back if the result
// of the last write is unknown.
func (m *Machine) write() {
	w := &m.writing
	if at, ok := m.nextHeartbeat(); ok && m.now >= at {
		m.draft(0)
	}
	if w.sent == nil && len(w.drafts) > 0 {
		w.sent = w.drafts[0]
		w.since = m.now
		w.drafts = slices.Delete(w.drafts, 0, 1)
		m.finish(w.sent)
	}
	switch {
	case w.sent == nil:
	case w.unsure:
		m.ask(Fetch{w.sent.number, 1})
	default:
		m.ask(Create{w.sent.number, w.sent.data})
	}
}

func (m *Machine) finish(d *draft) {
	kind := FactsAdded
	if d.closed {
		kind = StateKept
	}
	header := m.header(d, kind, m.place.Term)
	header.Before = m.place.Sum
	d.finish(header)
}

func (m *Machine) created(a Created) {
	m.keeping.lowSpace = a.LowSpace
	if a.Err == nil {
		m.made()
		return
	}
	m.err = a.Err
	m.writing.unsure = true
}

// settle handles an entry that was read back after a write with an unknown result. It compares the bytes to find
// out whether this machine or another coordinator wrote the entry.
func (m *Machine) settle(a Fetched) {
	m.writing.unsure = false
	switch {
	case a.Err != nil || len(a.Entries) == 0:
		m.rest(cmp.Or(a.Err, m.err)) // pause, and then write the same bytes again
	case bytes.Equal(a.Entries[0], m.writing.sent.data):
		m.made()
	default:
		m.lost()
	}
}

// made is called when this machine's entry is known to be in the log.
func (m *Machine) made() {
	m.served()
	m.pause = 0
	if m.phase == campaigning {
		m.phase = elected
		return
	}
	d := m.writing.sent
	m.writing.sent = nil
	m.writing.idleSince = m.now
	m.place.pass(d.number, d.digest)
	m.keeping.count(len(d.data))
	m.keeping.time(m.now - m.writing.since)
	m.emit(Durable{d.number})
	if d.closed {
		m.save(d.state)
	}
}

// lost is called when another coordinator has written an entry under the number that this machine tried to use.
func (m *Machine) lost() {
	m.served()
	wasCandidate := m.phase == campaigning
	m.giveUp()
	if wasCandidate {
		m.phase = following // a candidate has applied no facts of its own, so it needs no restart
		return
	}
	m.restart()
}

// giveUp stops leading or campaigning.
func (m *Machine) giveUp() {
	if m.wantsLead || m.phase == leading {
		m.emit(Deposed{})
	}
	m.wantsLead = false
	m.writing = writing{}
	m.reading.term = 0
	m.keeping.busy = false
}

// verify checks that the entry that began this machine's term is part of the log's real history. A machine that
// was paused may have written that entry in place of a deleted entry. A later snapshot reveals this, and the
// machine then gives up. If the entry is valid but the replica has diverged, the machine restores the newest
// snapshot and leads from there.
func (m *Machine) verify(a Looked) {
	own := m.writing.sent
	newest := a.lastSnapshot()
	switch {
	case newest.Number >= own.number:
		m.giveUp()
		m.restart()
	case a.Next != 0: // another coordinator has already taken over
		m.giveUp()
		m.phase = following
	case newest == Ref{} || slices.Contains(m.reading.marks, newest):
		m.keeping.last = m.newest(a.Snapshots)
		m.reading.term = own.number
		m.read(Fetched{Entries: [][]byte{own.data}})
	default:
		m.reading.term = own.number
		m.choose(a.Snapshots)
	}
}

// lead makes this machine the leader. It is called once the machine has read all entries up to the first entry of
// its own term.
func (m *Machine) lead() {
	m.phase = leading
	m.wantsLead = false
	m.reading.term = 0
	m.writing = writing{drafted: m.place.Number}
	m.emit(Leading{m.place.Log, m.place.Term})
}

package consensus

import (
	"bytes"
	"cmp"
	"math"
	"slices"
)

// maxDraft is the size limit of a draft. The longest fact and a header fit.
const maxDraft = MaxFact + 1<<10

// writing is a machine's state while it leads or campaigns.
type writing struct {
	sent    *draft // being written; later drafts wait until its result is known
	since   Time
	unsure  bool     // the write's result is unknown, so the entry must be read back
	drafts  []*draft // queued after sent; the last one collects new facts
	drafted Number   // the number of the last draft
}

// Lead asks to become the leader in the given term, or in the next term if term is 0. The answer is Leading, or
// Deposed if another coordinator was faster.
func (m *Machine) Lead(term Term) {
	if m.phase != leading {
		m.wantsLead, m.wantedTerm = true, term
		m.Wake()
	}
}

// Append adds facts to the next entry. They stay in one entry if they fit. A machine that doesn't
// lead drops them.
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

// Promise returns a mark. Once Durable reports the mark, all facts appended before the call are in the log, and
// this machine is known to have still been the leader after the call.
func (m *Machine) Promise() Number {
	if m.phase != leading {
		return math.MaxUint64 // a mark that is never reached
	}
	return m.draft(0).number
}

// Snapshot takes a function that encodes the state after all appended facts. The snapshot is saved when those
// facts are durable. The request is ignored while another snapshot is being saved.
func (m *Machine) Snapshot(state func() []byte) {
	if m.phase != leading || m.keeping.busy {
		return
	}
	d := m.draft(0)
	d.state, d.closed = state, true
	m.keeping.busy = true
	m.keeping.repeats++
}

// draft returns a queued draft with enough room.
func (m *Machine) draft(room int) *draft {
	w := &m.writing
	if n := len(w.drafts); n > 0 && w.drafts[n-1].fits(room) {
		return w.drafts[n-1]
	}
	w.drafted++
	w.drafts = append(w.drafts, newDraft(w.drafted, m.config.Writer))
	return w.drafts[len(w.drafts)-1]
}

// campaign prepares the entry that begins a term. The machine knows the entry's number, but may
// have missed history before it.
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

// write orders the next step for the current draft: create it, or read it back.
func (m *Machine) write() {
	w := &m.writing
	if w.sent == nil && len(w.drafts) > 0 {
		w.sent, w.since = w.drafts[0], m.now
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
	m.err, m.writing.unsure = a.Err, true
}

// settle compares an entry's bytes to find out who wrote it.
func (m *Machine) settle(a Fetched) {
	m.writing.unsure = false
	switch {
	case a.Err != nil || len(a.Entries) == 0:
		m.rest(cmp.Or(a.Err, m.err)) // then retry with the same bytes
	case bytes.Equal(a.Entries[0], m.writing.sent.data):
		m.made()
	default:
		m.lost()
	}
}

// made handles an entry of this machine that is now in the log.
func (m *Machine) made() {
	m.served()
	m.pause = 0
	if m.phase == campaigning {
		m.phase = elected
		return
	}
	d := m.writing.sent
	m.writing.sent = nil
	m.place.pass(d.number, d.digest)
	m.keeping.count(len(d.data))
	m.keeping.time(m.now - m.writing.since)
	m.emit(Durable{d.number})
	if d.closed {
		m.save(d.state)
	}
}

// lost handles an entry that another coordinator wrote first.
func (m *Machine) lost() {
	m.served()
	wasCandidate := m.phase == campaigning
	m.giveUp()
	if wasCandidate {
		m.phase = following // it applied no facts of its own, so its replica is valid
		return
	}
	m.restart()
}

// giveUp stops leading or campaigning.
func (m *Machine) giveUp() {
	if m.wantsLead || m.phase == leading {
		m.emit(Deposed{})
	}
	m.wantsLead, m.writing, m.reading.term = false, writing{}, 0
	m.keeping.busy = false
}

// verify checks that the entry that began this term is part of the log's history. A paused machine may have
// written that entry in place of a deleted entry, in which case a later snapshot exists. If the replica has
// diverged, the machine restores the newest snapshot and leads from there.
func (m *Machine) verify(a Looked) {
	own, newest := m.writing.sent, a.lastSnapshot()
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

// lead starts leading, after all entries up to the term's first are read.
func (m *Machine) lead() {
	m.phase, m.wantsLead, m.reading.term = leading, false, 0
	m.writing = writing{drafted: m.place.Number}
	m.emit(Leading{m.place.Log, m.place.Term})
}

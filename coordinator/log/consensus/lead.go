package consensus

import (
	"bytes"
	"cmp"
	"math"
	"slices"
)

// maxDraft is how long a draft may become: a longest fact and a header fit.
const maxDraft = MaxFact + 1<<10

// writing is what a machine writes.
type writing struct {
	sent    *draft // under way; nothing else is written until it is settled
	since   Time
	unsure  bool     // it may have been made, or somebody else's: reading it tells
	drafts  []*draft // to be written after it; the last one gathers
	drafted Number   // of the last draft
}

// Lead asks to lead the log: in a term, or with 0 in the next one whatever it
// is. Leading is the answer, or Deposed, when somebody else was faster.
func (m *Machine) Lead(term Term) {
	if m.phase != leading {
		m.wantsLead, m.wantedTerm = true, term
		m.Wake()
	}
}

// Append adds facts to what is written next. They are in one entry if they fit
// in one. Who doesn't lead has nothing to add, and they are dropped.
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

// Promise returns a mark. Once Durable tells of it, all that was appended before
// is in the log, and this one still led after it was asked.
func (m *Machine) Promise() Number {
	if m.phase != leading {
		return math.MaxUint64 // never
	}
	return m.draft(0).number
}

// Snapshot gives what all facts that were appended came to. It is written once
// they are. While another one is being written, it is dropped.
func (m *Machine) Snapshot(state func() []byte) {
	if m.phase != leading || m.keeping.busy {
		return
	}
	d := m.draft(0)
	d.state, d.sealed = state, true
	m.keeping.busy = true
	m.keeping.repeats++
}

// draft is an entry that isn't under way yet, and has room.
func (m *Machine) draft(room int) *draft {
	w := &m.writing
	if n := len(w.drafts); n > 0 && w.drafts[n-1].fits(room) {
		return w.drafts[n-1]
	}
	w.drafted++
	w.drafts = append(w.drafts, newDraft(w.drafted, m.config.Writer))
	return w.drafts[len(w.drafts)-1]
}

// stand begins a term. Where it begins is known, what was before it perhaps not.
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

// write makes the entry that is under way, or finds out who did, or takes the
// next one.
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
	if d.sealed {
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

// settle finds out who made an entry, by its bytes.
func (m *Machine) settle(a Fetched) {
	m.writing.unsure = false
	switch {
	case a.Err != nil || len(a.Entries) == 0:
		m.rest(cmp.Or(a.Err, m.err)) // and then the same bytes again
	case bytes.Equal(a.Entries[0], m.writing.sent.data):
		m.made()
	default:
		m.lost()
	}
}

// made is for an entry that is in the log.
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
	if d.sealed {
		m.save(d.state)
	}
}

// lost is for an entry that somebody else made.
func (m *Machine) lost() {
	m.served()
	stood := m.phase == campaigning
	m.giveUp()
	if stood {
		m.phase = following // nothing was appended: what it holds is in the log
		return
	}
	m.restart()
}

// giveUp ends leading, or trying to.
func (m *Machine) giveUp() {
	if m.wantsLead || m.phase == leading {
		m.emit(Deposed{})
	}
	m.wantsLead, m.writing, m.reading.term = false, writing{}, 0
	m.keeping.busy = false
}

// verify finds out whether the entry that began a term is in the history. It
// isn't if this one had slept, and entries were deleted meanwhile: a snapshot is
// past it then. Nor may it lead from a state that has strayed from the history.
func (m *Machine) verify(a Looked) {
	own := m.writing.sent
	newest := Ref{}
	if n := len(a.Snapshots); n > 0 {
		newest = a.Snapshots[n-1]
	}
	switch {
	case newest.Number >= own.number:
		m.giveUp()
		m.restart()
	case a.Next != 0: // somebody took over already
		m.giveUp()
		m.phase = following
	case newest == Ref{} || slices.Contains(m.reading.marks, newest):
		m.keeping.last = newest
		m.reading.term = own.number
		m.read(Fetched{Entries: [][]byte{own.data}})
	default:
		m.reading.term = own.number
		m.choose(a.Snapshots)
	}
}

// lead begins to write. All entries up to the one that began the term are read.
func (m *Machine) lead() {
	m.phase, m.wantsLead, m.reading.term = leading, false, 0
	m.writing = writing{drafted: m.place.Number}
	m.emit(Leading{m.place.Log, m.place.Term})
}

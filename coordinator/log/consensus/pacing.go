package consensus

import "time"

// This file decides when the leader starts to write its next entry. An entry costs about the same however few facts it
// contains, so two timers make entries fewer and larger:
//
//   - Lingering. An entry that nobody awaits collects facts for MaxLinger, or until the caller calls Hurry. A short job
//     can thus put its submission and its end into one entry, and the entry with its end doesn't queue behind the write
//     of an earlier one.
//   - Pacing. The number of facts in an entry shows how busy the leader is, so the next entry starts no sooner than
//     PausePerFact for each of them, up to MaxPause. A small entry causes no pause. The pause counts from the start of
//     the write, so it has no effect on a store that takes longer than MaxPause.
//
// The timers only delay the start of a write. They change neither the order of facts nor what an entry proves.

const (
	// MaxLinger is how long an entry that nobody awaits collects facts.
	MaxLinger = 5 * time.Millisecond
	// PausePerFact is how much each fact of an entry delays the start of the next entry.
	PausePerFact = 100 * time.Microsecond
	// MinPause is the shortest pause that is taken at all. An idle process sleeps for at least a millisecond, so on a
	// fast store, a shorter pause would delay a lone client by much more than its length.
	MinPause = time.Millisecond
	// MaxPause limits the total of these delays, and thus the latency that pacing adds under load.
	MaxPause = 5 * time.Millisecond
)

// pacingState is the part of a leader's state that determines when the next write starts.
type pacingState struct {
	lastAwaitedEntry EntryNumber // entries up to this one don't linger
	lastSeenDraft    EntryNumber // the newest draft that a step has seen
	lingerEndsAt     Time        // when lastSeenDraft stops lingering
	pauseEndsAt      Time        // when the pause after the previous entry ends
}

// Hurry reports that somebody awaits the entries that were begun so far, by Append or Barrier, so that they don't
// linger.
func (m *Machine) Hurry() { m.writer.pacing.lastAwaitedEntry = m.writer.lastDraftNumber }

// requestPromptEntry makes the leader write an entry without lingering, even if there are no new facts.
func (m *Machine) requestPromptEntry() {
	m.ensureDraft(0)
	m.Hurry()
}

// startLingerTimer starts the timer of a new draft. Step does this, because Append and Barrier don't receive the time.
func (m *Machine) startLingerTimer() {
	w := &m.writer
	if w.pacing.lastSeenDraft < w.lastDraftNumber {
		w.pacing.lastSeenDraft = w.lastDraftNumber
		w.pacing.lingerEndsAt = m.now + MaxLinger
	}
}

// startPause starts the pause that follows the entry whose write begins now.
func (m *Machine) startPause(d *draftEntry) {
	if pause := time.Duration(d.factCount) * PausePerFact; pause >= MinPause {
		m.writer.pacing.pauseEndsAt = m.now + min(pause, MaxPause)
	}
}

// nextWriteAt returns when the write of the oldest queued draft may start. It returns false if no draft is queued, or
// if a write is running.
func (m *Machine) nextWriteAt() (Time, bool) {
	w := &m.writer
	if w.inFlightDraft != nil || len(w.queuedDrafts) == 0 {
		return 0, false
	}

	switch d := w.queuedDrafts[0]; {
	case len(w.queuedDrafts) > 1 || d.isSnapshotPoint: // waiting gains nothing, because the draft accepts no more facts
		return m.now, true
	case d.number <= w.pacing.lastAwaitedEntry:
		return w.pacing.pauseEndsAt, true
	default:
		return max(w.pacing.pauseEndsAt, w.pacing.lingerEndsAt), true
	}
}

package stream

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// In an unordered stream each slice is one record, and its results are written as soon as it has an answer. The
// stream's positions still advance in order. So the progress lists the records that were written early, and a
// later keeper drops their results.

// early is a range of a fragment whose results are written, although earlier records are unfinished.
type early struct {
	Fragment string
	From, To int64
}

func (k *keeper) unordered() bool { return k.job.GetSpec().GetSink().GetUnordered() }

// cutsSingly reports whether each slice must be one record. That holds in an unordered stream, and as long as an
// earlier job's early records remain.
func (k *keeper) cutsSingly() bool { return k.unordered() || len(k.Early) > 0 }

// wroteEarly reports whether the results of a slice are written already.
func (k *keeper) wroteEarly(s *slice) bool {
	return len(k.Early) > 0 && !slices.ContainsFunc(s.pieces, func(p sources.Piece) bool {
		covers := func(e early) bool { return e.Fragment == p.Fragment && e.From <= p.From && p.To <= e.To }
		return len(p.Text) > 0 && !slices.ContainsFunc(k.Early, covers)
	})
}

// addEarly adds a piece to the early ranges, and joins it with its neighbours.
func (k *keeper) addEarly(p sources.Piece) {
	added := early{p.Fragment, p.From, p.To}
	var others []early
	for _, e := range k.Early {
		if e.Fragment == p.Fragment && e.From <= p.To && p.From <= e.To {
			added.From, added.To = min(added.From, e.From), max(added.To, e.To)
		} else {
			others = append(others, e)
		}
	}
	k.Early = append(others, added)
}

// forgetEarly drops the ranges that the positions have passed.
func (k *keeper) forgetEarly() {
	k.Early = slices.DeleteFunc(k.Early, func(e early) bool { return e.To <= k.Positions[e.Fragment] })
}

// writeEarly commits the results of the answered slices, wherever they are in the queue. A slice with a bad record
// waits for its turn, because only then is that record set aside.
func (l *lease) writeEarly() error {
	for entry := range l.crew.queue.All() {
		t := entry.Value
		passed := t.answer != nil && t.err == nil && len(t.answer.bad) == 0
		if !passed || t.written || l.wroteEarly(t.slice) {
			continue
		}
		t.written = true
		l.results.Take(&t.answer.made)
		for _, p := range t.slice.pieces {
			l.addEarly(p)
		}
	}
	if l.results.Empty() {
		return nil
	}
	l.Epoch++
	return l.commit()
}

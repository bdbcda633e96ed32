package stream

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// In an unordered stream, each bundle is one record, and the bundle's results are written as soon as it is answered.
// The stream's positions still advance in order, so they can lag behind the written results. The progress
// therefore lists the records that were written early. If a later driver processes these records again, it drops
// their results.

// early is a range of records in a fragment whose results have been written, although earlier records are
// unfinished.
type early struct {
	Fragment string
	From, To int64
}

func (d *driver) unordered() bool { return d.job.GetSpec().GetSink().GetUnordered() }

// cutsSingly reports whether each bundle must be a single record. This is the case in an unordered stream. It is
// also the case while k.Early still lists records that an earlier, unordered job wrote.
func (d *driver) cutsSingly() bool { return d.unordered() || len(d.Early) > 0 }

// wroteEarly reports whether the results of a bundle are written already.
func (d *driver) wroteEarly(s *bundle) bool {
	return len(d.Early) > 0 && !slices.ContainsFunc(s.pieces, func(p sources.Piece) bool {
		covers := func(e early) bool { return e.Fragment == p.Fragment && e.From <= p.From && p.To <= e.To }
		return len(p.Text) > 0 && !slices.ContainsFunc(d.Early, covers)
	})
}

// addEarly records in k.Early that a piece's results were written out of order. It merges the piece's range with
// adjacent ranges.
func (d *driver) addEarly(p sources.Piece) {
	added := early{p.Fragment, p.From, p.To}
	var others []early
	for _, e := range d.Early {
		if e.Fragment == p.Fragment && e.From <= p.To && p.From <= e.To {
			added.From = min(added.From, e.From)
			added.To = max(added.To, e.To)
		} else {
			others = append(others, e)
		}
	}
	d.Early = append(others, added)
}

// forgetEarly removes from k.Early the ranges that now lie before the stream's positions.
func (d *driver) forgetEarly() {
	d.Early = slices.DeleteFunc(d.Early, func(e early) bool { return e.To <= d.Positions[e.Fragment] })
}

// writeEarly commits the results of all answered bundles, even if earlier bundles are unfinished. The exception is a
// bundle with a bad record. It waits until it reaches the front of the queue, because bad records are dead-lettered
// only there.
func (l *lease) writeEarly() error {
	for entry := range l.crew.queue.All() {
		t := entry.Value
		passed := t.answer != nil && t.err == nil && len(t.answer.bad) == 0
		if !passed || t.written || l.wroteEarly(t.bundle) {
			continue
		}
		t.written = true
		l.results.Take(&t.answer.made)
		for _, p := range t.bundle.pieces {
			l.addEarly(p)
		}
	}
	if l.results.Empty() {
		return nil
	}
	l.Epoch++
	return l.commit()
}

package stream

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// In an unordered stream, each bundle is one record, and the bundle's results are written as soon as it is answered.
// The stream's positions still advance in order, so they can lag behind the written results. The progress
// therefore lists the records that were written early. If a later driver processes these records again, it drops
// their results.

// outOfOrderRange is a range of records in a fragment whose results have been written, although earlier records are
// unfinished.
type outOfOrderRange struct {
	Fragment string
	From, To int64
}

func (d *driver) isUnordered() bool { return d.job.GetSpec().GetSink().GetUnordered() }

// needsSingleRecordBundles reports whether each bundle must be a single record. This is the case in an unordered stream. It is
// also the case while k.Early still lists records that an earlier, unordered job wrote.
func (d *driver) needsSingleRecordBundles() bool {
	return d.isUnordered() || len(d.OutOfOrderRanges) > 0
}

// wasWrittenOutOfOrder reports whether the results of a bundle are written already.
func (d *driver) wasWrittenOutOfOrder(b *bundle) bool {
	return len(d.OutOfOrderRanges) > 0 && !slices.ContainsFunc(b.chunks, func(chunk sources.Chunk) bool {
		covers := func(e outOfOrderRange) bool {
			return e.Fragment == chunk.Fragment && e.From <= chunk.From && chunk.To <= e.To
		}
		return len(chunk.Text) > 0 && !slices.ContainsFunc(d.OutOfOrderRanges, covers)
	})
}

// addOutOfOrderRange records in k.Early that a piece's results were written out of order. It merges the piece's range with
// adjacent ranges.
func (d *driver) addOutOfOrderRange(chunk sources.Chunk) {
	added := outOfOrderRange{chunk.Fragment, chunk.From, chunk.To}
	var others []outOfOrderRange
	for _, e := range d.OutOfOrderRanges {
		if e.Fragment == chunk.Fragment && e.From <= chunk.To && chunk.From <= e.To {
			added.From = min(added.From, e.From)
			added.To = max(added.To, e.To)
		} else {
			others = append(others, e)
		}
	}
	d.OutOfOrderRanges = append(others, added)
}

// trimOutOfOrderRanges removes from k.Early the ranges that now lie before the stream's positions.
func (d *driver) trimOutOfOrderRanges() {
	d.OutOfOrderRanges = slices.DeleteFunc(d.OutOfOrderRanges, func(e outOfOrderRange) bool { return e.To <= d.Positions[e.Fragment] })
}

// commitOutOfOrder commits the results of all answered bundles, even if earlier bundles are unfinished. The exception is a
// bundle with a bad record. It waits until it reaches the front of the queue, because bad records are dead-lettered
// only there.
func (l *leasedDriver) commitOutOfOrder() error {
	for entry := range l.pool.queue.All() {
		t := entry.Value
		passed := t.result != nil && t.err == nil && len(t.result.badRecords) == 0
		if !passed || t.isCommitted || l.wasWrittenOutOfOrder(t.bundle) {
			continue
		}
		t.isCommitted = true
		l.pendingResults.MoveFrom(&t.result.output)
		for _, chunk := range t.bundle.chunks {
			l.addOutOfOrderRange(chunk)
		}
	}
	if l.pendingResults.IsEmpty() {
		return nil
	}
	l.Epoch++
	return l.commitResults()
}

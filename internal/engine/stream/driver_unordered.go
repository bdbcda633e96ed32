package stream

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// In an unordered stream, each bundle is one record, and the bundle's results are written as soon as it finishes. The
// stream's positions still advance in order, so they can lag behind the written results. For example, if the record at
// 10 is slow and those from 20 to 40 have finished, the position stays at 10, and progress.OutOfOrderRanges contains
// [20, 40). If a later driver processes these records again, it drops their results.

// outOfOrderRange is a range of records whose results have been written, although earlier records are unfinished.
type outOfOrderRange struct {
	Fragment string
	From, To int64
}

func (d *driver) isUnordered() bool { return d.job.GetSpec().GetSink().GetUnordered() }

// needsSingleRecordBundles reports whether each bundle must be a single record. This is the case in an unordered
// stream. It is also the case while OutOfOrderRanges still lists records that an earlier, unordered job wrote.
func (d *driver) needsSingleRecordBundles() bool {
	return d.isUnordered() || len(d.OutOfOrderRanges) > 0
}

// wasWrittenOutOfOrder reports whether the results of all of a bundle's records have already been written.
func (d *driver) wasWrittenOutOfOrder(b *bundle) bool {
	if len(d.OutOfOrderRanges) == 0 {
		return false
	}
	for _, chunk := range b.chunks {
		containsChunk := func(r outOfOrderRange) bool {
			return r.Fragment == chunk.Fragment && r.From <= chunk.From && chunk.To <= r.To
		}
		if len(chunk.Text) > 0 && !slices.ContainsFunc(d.OutOfOrderRanges, containsChunk) {
			return false
		}
	}
	return true
}

// addOutOfOrderRange records that a chunk's results were written out of order, and merges adjacent ranges.
func (d *driver) addOutOfOrderRange(chunk sources.Chunk) {
	added := outOfOrderRange{chunk.Fragment, chunk.From, chunk.To}
	var others []outOfOrderRange
	for _, e := range d.OutOfOrderRanges {
		if e.Fragment == chunk.Fragment && e.From <= chunk.To && chunk.From <= e.To { // overlapping or adjacent
			added.From = min(added.From, e.From)
			added.To = max(added.To, e.To)
		} else {
			others = append(others, e)
		}
	}
	d.OutOfOrderRanges = append(others, added)
}

// trimOutOfOrderRanges removes the ranges that now lie before the stream's positions.
func (d *driver) trimOutOfOrderRanges() {
	d.OutOfOrderRanges = slices.DeleteFunc(d.OutOfOrderRanges, func(e outOfOrderRange) bool { return e.To <= d.Positions[e.Fragment] })
}

// commitOutOfOrder commits the results of all finished bundles, even if earlier bundles are unfinished. The exception
// is a bundle with a bad record. It waits until it reaches the front of the queue, because bad records are
// dead-lettered only there.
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

package stream

import (
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// spreads reports whether a stream's input is cut into small bundles and spread over many executors. This is not
// done for plain SQL, which is cheaper to run in large epochs on the driver's own slot.
func spreads(plan *workpb.StreamStep) bool {
	return slices.ContainsFunc(plan.GetRows(), func(s *workpb.Step) bool {
		return s.GetSql() == nil && s.GetRead() == nil && s.GetEncode() == nil
	})
}

// firstBundleBytes returns the size of a stream's first bundle. Usually that bundle is a single record, because a
// call may be slow. A program that reads a whole batch, such as sort, gets a few lines together, because its
// result depends on where the batch ends.
func firstBundleBytes(plan *workpb.StreamStep) int64 {
	readsBatches := func(s *workpb.Step) bool { return s.GetCommand() != nil && !s.GetCommand().GetEach() }
	if slices.ContainsFunc(plan.GetRows(), readsBatches) {
		return 1 << 10
	}
	return 1
}

// nextBundle returns how many bytes the next bundle may have, and how long a record may wait for the bundle to fill.
func (d *driver) nextBundle(behind bool) (bytes int64, interval time.Duration) {
	if d.cutsSingly() {
		return 1, 0
	}
	if spreads(d.plan) {
		return min(d.bundles.Size(behind), d.perKey.epochBytes()), min(d.pace.Interval(), d.bundles.LongestWait())
	}
	return min(d.pace.Most(), d.perKey.epochBytes()), d.pace.Interval()
}

// nextCut returns when the next bundle should be cut, and the measured size for it; see take. The time is zero if
// no record is waiting.
func (d *driver) nextCut(now time.Time) (due time.Time, most int64) {
	size, since, ended, _ := d.buffer.Waiting() //nolint:errcheck // the caller's loop handles it
	if size == 0 {
		return due, 0
	}
	due = since.Add(d.delay)
	most, interval := d.nextBundle(now.Sub(due) > d.pace.Ceiling)
	if d.cutsBatches() {
		first, complete := d.buffer.Gathered(d.delay)
		due, _ = d.batches.Due(first, complete, &d.bundles)
	} else if full := size >= most || ended && d.delay == 0; !full {
		due = due.Add(interval)
	}
	if due.Before(now) {
		return now, most
	}
	return due, most
}

// feed cuts the bundles that are due, as long as executors have room for them. It returns the time at which the
// next bundle is due, or the zero time if the driver must wait for records or answers.
func (l *lease) feed(now time.Time) time.Time {
	enlarged := l.enlargedBundle()
	for l.dispatch(now) && !l.halted() && !l.hasFullEpoch() {
		due, most := l.nextCut(now)
		if !due.Equal(now) {
			return due
		}
		if !l.tablesReady(now) || !l.cutNew(max(most, enlarged), now) {
			break
		}
	}
	return time.Time{}
}

// dispatch tells the queue whether more bundles will follow, and calls crew.dispatch. It is not used during a
// replay.
func (l *lease) dispatch(now time.Time) (room bool) {
	_, _, ended, failure := l.buffer.Waiting() // ignore a failure here: the caller's loop handles it
	due, _ := l.nextCut(now)
	l.crew.queue.More = due.Equal(now) || ended && !due.IsZero()
	l.endUndecidableWait(ended && failure == nil, now)
	return l.crew.dispatch(now)
}

// enlargedBundle returns the bundle size at which the waiting bytes would be divided evenly among the slots. It
// returns 0 if the stream's bundles may not be enlarged.
func (d *driver) enlargedBundle() int64 {
	if !spreads(d.plan) || d.delay > 0 || d.cutsSingly() {
		return 0
	}
	size, _, _, _ := d.buffer.Waiting() //nolint:errcheck // the caller's loop handles it
	return d.bundles.Enlarged(size / int64(max(d.crew.queue.Slots(), d.crew.queue.Lanes)))
}

// cut adds pieces of input to the queue as one bundle. It returns false if there are no pieces.
func (l *lease) cut(pieces []sources.Piece, now time.Time) bool {
	if len(pieces) == 0 {
		return false
	}
	t := &task{cut: now, bytes: sizeOf(pieces)}
	entry := l.crew.queue.Cut(t, t.bytes, l.typicalBundle.expect(t.bytes))
	t.bundle = &bundle{
		pieces: pieces, bound: max(entry.Bound, l.Ended), since: l.Since, snapshots: maps.Clone(l.tables.snapshots),
		maySkip: l.a.MaySkip, again: l.blamesRecords(), proven: l.worked.Load(),
	}
	return true
}

// passEmpty advances the positions over input that has no records. No bundle is cut for such input, so without this
// step its fragments would never count as idle.
func (d *driver) passEmpty() {
	if d.crew.queue.Len() == 0 {
		d.pass(d.buffer.TakeEmpty())
		d.buffer.SetProcessed(d.Positions)
	}
}

// learn updates the driver's speed estimates with the time that the steps took for a bundle of the given size.
func (d *driver) learn(bytes int64, took time.Duration) {
	d.bundles.Learn(bytes, took)
	d.scaler.answered(bytes, took)
	d.typicalBundle.learn(bytes, took)
}

// typicalBundle is the moving average of the size and duration of recent bundles.
type typicalBundle struct{ bytes, seconds float64 }

func (u *typicalBundle) learn(bytes int64, took time.Duration) {
	weight := 0.2
	if u.bytes == 0 {
		weight = 1
	}
	u.bytes += weight * (float64(bytes) - u.bytes)
	u.seconds += weight * (took.Seconds() - u.seconds)
}

// expect estimates the time from sending a bundle until its answer arrives. It prefers to overestimate, because a
// bundle that seems to be a straggler is run a second time.
func (u *typicalBundle) expect(bytes int64) time.Duration {
	const unknown, transport = time.Second, 20 * time.Millisecond
	if u.bytes == 0 {
		return unknown
	}
	return transport + time.Duration(u.seconds*max(float64(bytes)/u.bytes, 1)*float64(time.Second))
}

// blamesRecords reports whether a crash of a step should be blamed on a record. That is the case if this lease is
// already a retry, or if no retry is possible.
func (l *lease) blamesRecords() bool {
	spec := l.job.GetSpec()
	retries := jobspec.AllLimits(spec).OfBatches(l.job.GetStage()).Retries
	noRetries := retries != nil && *retries == 0
	return l.a.Number > 1 || noRetries || spec.GetSource().GetStdin()
}

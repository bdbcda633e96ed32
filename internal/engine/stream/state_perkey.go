package stream

import (
	"cmp"
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a function that has a state for each key (`state_by`). The driver calls it itself, over the rows of
// each epoch in their order. It can't run with the stateless steps, because those are repeated to find a bad row, and
// run out of order during an outage. A call whose retries fail ends the job before its epoch is committed.
// checkpoint_changelog.go saves the states.
//
// A key expires after state_ttl without a record, and the function then receives a last call for it. Expiry uses the
// stream's own TTL clock, which runs only while the source is read up to the present. That clock stands still during a
// restart, a backlog or an outage of the source, when a key may have records that the driver hasn't seen. A record may
// also be read but not yet applied, so keys expire only up to progress.AppliedTTLClock, the time on that clock before
// which all input is applied.

// statefulFunction is a driver's function with a state for each key.
type statefulFunction struct {
	states          *keystate.Table
	memoryBudget    memoryBudget
	steps           []chain.PreparedStep // the function, and the steps after it
	stateTTL        time.Duration        // 0 if keys never expire
	epochSizer      autotune.BundleSizer // measures the function's time for each byte of input
	ttlClock        time.Duration        // the time on the TTL clock
	ttlCountedUntil time.Time            // the time in the source up to which that clock has counted
}

// openStatefulFunc creates the stateful function, if the plan has one.
func (d *driver) openStatefulFunc(makeStep func(*workpb.Step) (processor.Step, error), memory memoryBudget) (err error) {
	steps := d.plan.GetStateful()
	if len(steps) == 0 {
		return nil
	}
	ttl := steps[0].GetPython().GetOptions().GetStateTtl().AsDuration()
	f := &statefulFunction{memoryBudget: memory, stateTTL: ttl, ttlCountedUntil: time.Now()}
	f.states = keystate.New(f.memoryBudget.updateUsage)
	f.states.MaxExpiredKeys = 1 // until expireKeysBefore has measured the function
	f.epochSizer = autotune.BundleSizer{LatencyTarget: d.epochTuner.LatencyTarget, FirstBundleBytes: 1, OneRecordPerCall: true}
	d.statefulFunc = f
	f.steps, err = chain.PrepareSteps(steps, makeStep)
	return err
}

func (f *statefulFunction) close() error {
	if f == nil {
		return nil
	}
	f.memoryBudget.updateUsage(0)
	return chain.Close(f.steps)
}

// maxEpochBytes returns how much input an epoch may have, so that a slow function's results keep coming.
func (f *statefulFunction) maxEpochBytes() int64 {
	if f == nil {
		return math.MaxInt64
	}
	return f.epochSizer.NextBundleBytes(true)
}

// isStatefulEpochFull reports whether the finished bundles are all that the function can take in one epoch.
func (d *driver) isStatefulEpochFull() bool {
	if d.statefulFunc == nil {
		return false
	}
	ready := d.pool.queue.ReadyCount()
	bytes := int64(0)
	for e := range d.pool.queue.All() {
		if ready == 0 {
			break
		}
		bytes += e.Value.inputBytes
		ready--
	}
	return bytes >= d.statefulFunc.maxEpochBytes()
}

// advanceTTLClock advances the TTL clock to the time up to which the source has been read, and returns an estimate of
// the present time on that clock. A gap counts for at most sources.UnreachableTimeout, because nothing is known about
// the source during a longer one.
func (d *driver) advanceTTLClock(now time.Time) time.Duration {
	f := d.statefulFunc
	f.ttlClock = max(f.ttlClock, d.AppliedTTLClock) // a new driver continues from the saved time
	if f.stateTTL == 0 {
		return f.ttlClock
	}
	if readTo := d.inputBuffer.CaughtUpUntil(); readTo.After(f.ttlCountedUntil) {
		f.ttlClock += min(readTo.Sub(f.ttlCountedUntil), sources.UnreachableTimeout)
		f.ttlCountedUntil = readTo
	}
	return f.ttlClock + min(max(now.Sub(f.ttlCountedUntil), 0), sources.UnreachableTimeout)
}

// applyStatefulEpoch calls the function for an epoch's rows.
func (l *leasedDriver) applyStatefulEpoch(e *epoch) error {
	began := time.Now()
	l.statefulFunc.states.Now = l.advanceTTLClock(began)
	l.statefulFunc.states.ExpireBefore = 0
	err := l.callStatefulFunc(e.output.Records)
	l.statefulFunc.epochSizer.RecordBundle(e.inputBytes, time.Since(began))
	return err
}

// expireIdleKeys expires the keys that have had no record for the job's state_ttl.
func (l *leasedDriver) expireIdleKeys(now time.Time) error {
	if l.statefulFunc == nil || l.statefulFunc.stateTTL == 0 || l.isDryRun {
		return nil
	}

	// The applied time lags behind the clock by the wait of the oldest record that is not applied yet.
	l.advanceTTLClock(now)
	arrived := cmp.Or(l.inputBuffer.OldestWrittenAt(), now)
	for b := range l.pool.queuedBundles {
		arrived = b.chunks[0].WrittenAt
		break
	}
	waited := max(now.Sub(arrived), 0)
	l.AppliedTTLClock = max(l.AppliedTTLClock, l.statefulFunc.ttlClock-waited)
	expiredAny, err := l.expireKeysBefore(l.AppliedTTLClock - l.statefulFunc.stateTTL)
	if expiredAny {
		l.pool.postEvent(func() {}) // more keys may be due, so the driver must not wait
	}
	return err
}

// expireAllKeys expires all keys at the end of the input.
func (l *leasedDriver) expireAllKeys() error {
	for {
		if expiredAny, err := l.expireKeysBefore(keystate.MaxTime); err != nil || !expiredAny {
			return err
		}
	}
}

// targetExpiryEpochTime is roughly how long one epoch spends on expiring keys, so that new records and Ctrl-C need not
// wait until all of them have expired.
const targetExpiryEpochTime = 200 * time.Millisecond

// expireKeysBefore makes the last calls for some of the keys whose last record came before a time, and commits them as
// an epoch. It reports whether there was such a key.
func (l *leasedDriver) expireKeysBefore(before time.Duration) (expiredAny bool, _ error) {
	states := l.statefulFunc.states
	states.ExpireBefore = before
	keys := len(states.ExpiredKeys())
	if keys == 0 {
		return false, nil
	}
	l.Epoch++
	began := time.Now()
	if err := l.callStatefulFunc(nil); err != nil {
		return false, err
	}

	// Size the next epoch for the target time at the measured speed, but let it grow at most fourfold.
	keysInTargetTime := keys * int(targetExpiryEpochTime) / max(int(time.Since(began)), 1)
	states.MaxExpiredKeys = max(min(keysInTargetTime, 4*keys), 1)
	return true, l.commitResults()
}

// callStatefulFunc runs the function over rows and the expired keys, and then the later steps over its results.
func (l *leasedDriver) callStatefulFunc(rows []arrow.RecordBatch) error {
	f := l.statefulFunc
	a := *l.attempt
	a.KeyStates = f.states
	// By default, a stream dead-letters a record if its calls keep failing. Here all later results of its key would
	// then be wrong, so the user must ask for that.
	a.MaySkipBadRecords = a.MaySkipBadRecords && l.job.GetSpec().GetLimits().GetMaxBad() != nil
	var output sink.EpochResults
	defer output.Release()
	if err := l.runChainOnDriver(l.ctx, &a, f.steps[:1], iterateBatches(rows), &output); err != nil {
		return err
	}
	if len(f.steps) == 1 {
		l.pendingResults.MoveFrom(&output)
		return nil
	}
	if output.RecordCount() == 0 {
		return nil
	}
	return l.runIsolatingBadRows(l.plan.GetStateful()[1:], f.steps[1:], output.Records, &l.pendingResults)
}

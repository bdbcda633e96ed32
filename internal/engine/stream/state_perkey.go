package stream

import (
	"cmp"
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/keystate"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/pace"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The driver calls a function with `state_by` itself, over the rows of each epoch in their order. The function runs
// apart from the other steps, because those are repeated to find a bad row, and are probed with later rows. A call
// whose retries fail ends the job before its epoch is committed. checkpoint_changes.go saves the states.
//
// A key expires by the stream's own clock. That clock runs only while the source is read up to the present, so it
// stands still during a restart, a backlog or an outage of the source. A key's next record may also be read but not
// yet applied. So keys expire only up to progress.Watched, the time on that clock before which all input is applied.

// perKey is a driver's function with a state for each key.
type perKey struct {
	states  *keystate.Table
	memory  allowance
	links   []chain.Link  // the function, and the steps after it
	ttl     time.Duration // 0 if keys never expire
	speed   pace.Bundles  // measures the function's time for each byte of input
	watched time.Duration // the clock of expiry
	readTo  time.Time     // the time in the source up to which that clock has counted
}

// openPerKey makes the function with state, if the plan has one.
func (d *driver) openPerKey(makeStep func(*workpb.Step) (processor.Step, error), memory allowance) (err error) {
	steps := d.plan.GetStateful()
	if len(steps) == 0 {
		return nil
	}
	p := &perKey{memory: memory, ttl: steps[0].GetPython().GetOptions().GetStateTtl().AsDuration(), readTo: time.Now()}
	p.states = keystate.New(p.memory.use)
	p.states.MostExpired = 1
	p.speed = pace.Bundles{Target: d.pace.Ceiling, First: 1, OneByOne: true}
	d.perKey = p
	p.links, err = chain.New(steps, makeStep)
	return err
}

func (p *perKey) close() error {
	if p == nil {
		return nil
	}
	p.memory.use(0)
	return chain.Close(p.links)
}

// epochBytes returns how much input an epoch may have, so that a slow function's results keep coming.
func (p *perKey) epochBytes() int64 {
	if p == nil {
		return math.MaxInt64
	}
	return p.speed.Size(true)
}

// hasFullEpoch reports whether the answered bundles are all that the function can take in one epoch.
func (d *driver) hasFullEpoch() bool {
	if d.perKey == nil {
		return false
	}
	ready := d.crew.queue.Ready()
	bytes := int64(0)
	for e := range d.crew.queue.All() {
		if ready == 0 {
			break
		}
		bytes += e.Value.bytes
		ready--
	}
	return bytes >= d.perKey.epochBytes()
}

// watch advances the clock of expiry, and returns the present time on it. A gap counts for at most sources.Outage,
// since nothing is known about the source during a longer one.
func (d *driver) watch(now time.Time) time.Duration {
	p := d.perKey
	p.watched = max(p.watched, d.Watched) // a new driver continues from the saved time
	if p.ttl == 0 {
		return p.watched
	}
	if readTo := d.buffer.ReadUpTo(); readTo.After(p.readTo) {
		p.watched += min(readTo.Sub(p.readTo), sources.Outage)
		p.readTo = readTo
	}
	return p.watched + min(max(now.Sub(p.readTo), 0), sources.Outage)
}

// applyPerKey calls the function for an epoch's rows.
func (l *lease) applyPerKey(e *epoch) error {
	began := time.Now()
	l.perKey.states.Now = l.watch(began)
	l.perKey.states.ExpireBefore = 0
	err := l.callPerKey(e.made.Records)
	l.perKey.speed.Learn(e.bytes, time.Since(began))
	return err
}

// expireSilent ends the keys that have had no record for the job's state_ttl.
func (l *lease) expireSilent(now time.Time) error {
	if l.perKey == nil || l.perKey.ttl == 0 || l.dryRun {
		return nil
	}
	l.watch(now)
	arrived := cmp.Or(l.buffer.FirstWritten(), now)
	for s := range l.crew.bundles {
		arrived = s.pieces[0].Written
		break
	}
	waited := max(now.Sub(arrived), 0)
	l.Watched = max(l.Watched, l.perKey.watched-waited)
	some, err := l.expire(l.Watched - l.perKey.ttl)
	if some {
		l.crew.post(func() {}) // more keys may be due, so the driver must not wait
	}
	return err
}

// expireAll ends all keys at the end of the input.
func (l *lease) expireAll() error {
	for {
		if some, err := l.expire(keystate.Forever); err != nil || !some {
			return err
		}
	}
}

// expiryEpoch is about how long the last calls of one epoch take, so that new records and Ctrl-C need not wait for all.
const expiryEpoch = 200 * time.Millisecond

// expire makes the last calls for some of the keys whose last record came before a time, and commits them as an
// epoch. It reports whether there was such a key.
func (l *lease) expire(before time.Duration) (some bool, _ error) {
	states := l.perKey.states
	states.ExpireBefore = before
	keys := len(states.Expired())
	if keys == 0 {
		return false, nil
	}
	l.Epoch++
	began := time.Now()
	if err := l.callPerKey(nil); err != nil {
		return false, err
	}
	fitting := keys * int(expiryEpoch) / max(int(time.Since(began)), 1)
	states.MostExpired = max(min(fitting, 4*keys), 1)
	return true, l.commit()
}

// callPerKey runs the function over rows and then over the expired keys, and runs the later steps over its results.
func (l *lease) callPerKey(rows []arrow.RecordBatch) error {
	p := l.perKey
	a := *l.a
	a.States = p.states
	// By default, a stream dead-letters a record if its calls keep failing. Here all later results of its key would
	// then be wrong, so the user must ask for that.
	a.MaySkip = a.MaySkip && l.job.GetSpec().GetLimits().GetMaxBad() != nil
	var made sink.Results
	defer made.Release()
	if err := l.through(l.ctx, &a, p.links[:1], records(rows), &made); err != nil {
		return err
	}
	if len(p.links) == 1 {
		l.results.Take(&made)
		return nil
	}
	if made.Count() == 0 {
		return nil
	}
	return l.eachAlone(l.plan.GetStateful()[1:], p.links[1:], made.Records, &l.results)
}

package stream

import (
	"cmp"
	"math"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/stream/pace"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// sampleEvery is how often a driver reconsiders the number of slots that it needs.
const sampleEvery = 100 * time.Millisecond

// scaler gathers the measurements from which package pace chooses the number of slots.
type scaler struct {
	pace.Slots
	work    pace.Work // the work done since the last sample
	sampled time.Time
	arrived int64 // the total bytes that had arrived at the time of the last sample
}

// mostSlots returns how many slots the stream can use.
func (d *driver) mostSlots() int {
	switch lanes := d.crew.queue.Lanes; {
	case !spreads(d.plan):
		return 1
	case lanes > 1:
		return (lanes-1)/lanesPerSlot + 1
	}
	return cmp.Or(int(jobspec.AllLimits(d.job.GetSpec()).OfBatches(d.job.GetStage()).GetConcurrency()), math.MaxInt32)
}

// behind reports whether results are overdue because records are queueing up. The records' age alone doesn't show
// that, because records may already be old when they arrive.
func (d *driver) behind(waiting int64, oldest, now time.Time) bool {
	if waiting == 0 || now.Sub(oldest)-d.delay <= d.pace.Ceiling {
		return false
	}
	if d.cutsBatches() { // an incomplete batch waits on purpose
		_, complete := d.buffer.Gathered(d.delay)
		return !complete.IsZero() || d.crew.queue.Unstarted() > 0
	}
	full, _ := d.nextBundle(false)
	return waiting > full || !d.crew.queue.Room(now)
}

// rescale takes a sample if one is due, and reports whether the wanted number of slots has changed.
func (d *driver) rescale(behind bool, now time.Time) (changed bool) {
	c := &d.scaler
	c.work.Elapsed = now.Sub(cmp.Or(c.sampled, d.began))
	if c.work.Elapsed < sampleEvery {
		return false
	}
	slots := d.crew.queue.Slots()
	atOnce := max(d.crew.queue.Lanes/slots, 1) // the number of bundles that run at once on each slot
	c.Most = d.mostSlots()
	c.work.Steps /= time.Duration(atOnce)
	if !spreads(d.plan) { // plain SQL runs on the driver's slot
		c.work.Driver += c.work.Steps
		c.work.Steps = 0
	}
	arrived, backlog := d.buffer.Flow()
	before := c.Wanted()
	sample := pace.Sample{
		Work:    c.work,
		Slots:   slots,
		Arrived: arrived - c.arrived,
		Backlog: backlog + d.crew.queue.Unstarted(),
		Behind:  behind,
	}
	waits := d.crew.queue.Outage().InARow >= queue.Several
	if !waits { // ignore the cost during an outage, because more slots wouldn't help
		sample.Cost = d.cost(behind) / float64(atOnce)
		sample.Settled = d.bundles.Settled()
	}
	c.Learn(sample)
	// Records are waiting, but the calls are so slow that none has finished and been measured. Double the slots.
	if noAnswers := behind && c.work.Bundles == 0; d.unordered() && noAnswers && !waits {
		c.Raise(2 * slots)
	}
	c.work = pace.Work{}
	c.sampled = now
	c.arrived = arrived
	return c.Wanted() != before
}

// cost returns the time that the steps take per byte, in seconds. A backlog makes bundles larger and cheaper, unless
// the job names their size.
func (d *driver) cost(behind bool) float64 {
	measured := d.bundles.Cost(behind)
	if d.batches.Records == 0 || measured == 0 {
		return measured
	}
	return d.typicalBundle.seconds / d.typicalBundle.bytes
}

// answered records the size of an answered bundle and the time that the steps took for it.
func (c *scaler) answered(bytes int64, took time.Duration) {
	c.work.Add(pace.Work{Bundles: 1, Bytes: bytes, Steps: took})
}

// applied records how long an epoch took. It is called right after the epoch's commit.
func (c *scaler) applied(began, commitBegan time.Time) {
	c.work.Add(pace.Work{Driver: commitBegan.Sub(began), Sink: time.Since(commitBegan)})
}

// limit returns which part of the stream is currently its bottleneck.
func (d *driver) limit() pb.StreamLimit {
	if d.notice.status != "" {
		return pb.StreamLimit_STREAM_LIMIT_STEPS
	}
	switch d.scaler.Limit() {
	case pace.Source:
		return pb.StreamLimit_STREAM_LIMIT_SOURCE
	case pace.Sink:
		return pb.StreamLimit_STREAM_LIMIT_SINK
	case pace.Driver:
		return pb.StreamLimit_STREAM_LIMIT_DRIVER
	}
	return pb.StreamLimit_STREAM_LIMIT_STEPS
}

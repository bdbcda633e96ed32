// Package pace derives three settings from a stream's latency target: how long to collect records for a bundle
// (Pace), the size of bundles (Bundles) and the number of slots (Slots). A size or an interval that the job names
// replaces the first two (Wanted). The ledger decides which slots the stream gets. The package reads no clock.
//
// An epoch of n records takes about a + b·n seconds. Each epoch pays the fixed cost a, so the cheapest interval
// between epochs is the longest one that meets the target. The linear model is from T. Das et al., Adaptive Stream
// Processing using Dynamic Batch Sizing, SoCC 2014. Backing off at once after a missed target is from D. Crankshaw
// et al., Clipper, NSDI 2017.
package pace

import (
	"math"
	"time"
)

const (
	// forget is the minimum weight of a new epoch in the model. Long epochs weigh more, so the effect of a slow
	// start fades soon.
	forget = 0.05
	// remember is how many seconds an unusually slow epoch is remembered. Epochs that close windows are rare, but
	// must meet the target too.
	remember = 30
	// probe is the number of epochs between probes. A probe is an epoch with half the usual interval. Comparing
	// epochs of different sizes reveals their fixed cost.
	probe = 4
	// busy is the largest fraction of the time that may be spent on processing epochs.
	busy = 0.8
	// cheap is the fraction of a core below which the fixed costs of epochs are negligible. The interval is not
	// lengthened beyond that point.
	cheap = 0.05
	// dear is the fraction of a core that may be spent on the fixed costs of epochs when the latency target can't
	// be met.
	dear = 0.5
	// aim is the fraction of the latency target that the interval is planned for. The rest is a margin for model
	// errors and for delivering results.
	aim = 0.75
	// near is the fraction of the latency target above which the interval is shortened immediately.
	near = 0.9
	// aside is the largest fraction of the latency target that is reserved as a margin for unusually slow epochs.
	aside = 0.25
	// step is the largest relative change of the interval per epoch. The limit doesn't apply when the latency is
	// near the target.
	step = 0.1
)

// Pace models the cost of epochs, and chooses how long each epoch collects records (the interval). Only Ceiling
// needs to be set.
type Pace struct {
	// Ceiling is the latency target.
	Ceiling time.Duration

	epochs               int
	weight, n, w, nn, nw float64 // least-squares sums over epochs; n is records and w is seconds
	rate                 float64 // the arrival rate, in records per second
	spread               float64 // how much longer slow epochs take than the model predicts, in seconds
	interval             float64 // in seconds; 0 before the first epoch
	speed                float64 // the throughput of large epochs, in bytes a second
}

// The size limit of the first epoch, and the bounds on the size limit of later epochs, in bytes.
const (
	firstBytes = 1 << 20
	minBytes   = 64 << 10
	maxBytes   = 4 << 20
)

// within is how long an epoch may take while there is a backlog.
const within = time.Second

// Most returns how many bytes an epoch may have, so that results keep coming during a backlog.
func (p *Pace) Most() int64 {
	if p.speed == 0 {
		return firstBytes
	}
	fixed, _ := p.Model() // a smaller epoch doesn't reduce the fixed cost
	return max(minBytes, min(maxBytes, int64(p.speed*max(within.Seconds()/2, 2*fixed))))
}

// Epoch holds the measurements of one epoch.
type Epoch struct {
	// Records and Bytes are the epoch's size. Gathered is how long its first record waited before the epoch began.
	Records  int64
	Bytes    int64
	Gathered time.Duration
	// Took is the time for processing and committing.
	Took time.Duration
	// Age is the latency of the oldest record.
	Age time.Duration
}

// Learn updates the model and the interval with the measurements of one epoch.
func (p *Pace) Learn(e Epoch) {
	n := float64(e.Records)
	w := e.Took.Seconds()
	if now := float64(e.Bytes) / max(w, 1e-6); now > p.speed || e.Bytes >= min(p.Most(), firstBytes)/2 {
		p.speed = now
	}
	if p.weight > 0 {
		a, b := p.Model()
		p.spread *= 1 - min(e.Gathered.Seconds()/remember, forget)
		p.spread = max(p.spread, min(w-a-b*n, p.Ceiling.Seconds()*aside))
	}
	p.epochs++
	old := 1 - max(forget, min(e.Gathered.Seconds()/2, 0.3))
	for _, s := range []struct {
		sum *float64
		x   float64
	}{{&p.weight, 1}, {&p.n, n}, {&p.w, w}, {&p.nn, n * n}, {&p.nw, n * w}} {
		*s.sum = *s.sum*old + s.x
	}
	if gathered := e.Gathered.Seconds(); gathered > 0 {
		now := n / gathered
		if p.rate == 0 {
			p.rate = now
		}
		p.rate += max(forget, min(gathered, 1)) * (now - p.rate)
	}
	p.adjust(e.Age)
}

// Model returns the fixed cost per epoch and the cost per record, in seconds. Both come from a least-squares fit
// in which recent epochs weigh more.
func (p *Pace) Model() (epoch, record float64) {
	if p.weight == 0 {
		return 0, 0
	}
	mean := p.n / p.weight
	meanW := p.w / p.weight
	if spread := p.nn/p.weight - mean*mean; spread > 1e-3*mean*mean {
		record = max(p.nw/p.weight-mean*meanW, 0) / spread
	}
	record = min(record, meanW/max(mean, 1))
	return max(meanW-record*mean, 0), record
}

// adjust chooses the next interval, given the latency of the last epoch.
func (p *Pace) adjust(age time.Duration) {
	a, b := p.Model()
	load := b * p.rate // the fraction of a core that the per-record costs use
	longest := (aim*p.Ceiling.Seconds() - p.spread - a) / (1 + load)
	shortest := a / max(busy-load, 0.01)
	// The target can't be met. Lengthen the interval, so that less CPU is spent the further the target is out of
	// reach.
	if longest < shortest {
		shortest = max(shortest, shortest*shortest/max(longest, 1e-9))
	}
	// Cap the interval, because under high load enough records arrive while the previous epoch is being processed.
	shortest = min(shortest, a/dear)
	want := max(shortest, min(longest, a/cheap), 0)
	switch {
	case p.interval == 0:
		p.interval = want
	case age.Seconds() > near*p.Ceiling.Seconds():
		p.interval = max(min(p.interval*(1-step), want), shortest)
	case math.Abs(want-p.interval) > p.interval*step/2:
		p.interval += max(-step*p.interval, min(step*p.interval+1e-4, want-p.interval))
	}
}

// Interval returns how long to collect more records after the first record of an epoch has arrived.
func (p *Pace) Interval() time.Duration {
	interval := p.interval
	if p.epochs%probe == probe-1 {
		interval /= 2
	}
	return time.Duration(interval * float64(time.Second))
}

// Cost estimates how many cores are needed to meet a latency target at the given rate, in records per second. It
// also reports whether the target can be met.
func (p *Pace) Cost(ceiling time.Duration, rate float64) (cores float64, held bool) {
	a, b := p.Model()
	load := b * rate
	longest := (aim*ceiling.Seconds() - p.spread - a) / (1 + load)
	shortest := a / max(busy-load, 0.01)
	interval := max(shortest, min(longest, a/cheap), 1e-4)
	return a*min(1/interval, rate) + load, longest >= shortest && load < busy
}

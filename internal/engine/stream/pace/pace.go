// Package pace turns a stream's latency target into the time for which records gather (Pace), the size of
// slices (Slices) and the number of slots (Slots). The ledger decides which slots the stream gets. The
// package reads no clock.
//
// An epoch of n records takes about a + b·n, so the longest interval that meets the target is the cheapest.
// The linear model is from T. Das et al., Adaptive Stream Processing using Dynamic Batch Sizing, SoCC
// 2014. Backing off at once after a missed target is from D. Crankshaw et al., Clipper, NSDI 2017.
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
	// probe says how often the interval is halved: once in this many epochs. The difference in size reveals an
	// epoch's fixed cost.
	probe = 4
	// busy is the share of the time that processing may take.
	busy = 0.8
	// cheap is a share of a core. Once fixed costs take less than this share, a longer interval is not worthwhile.
	cheap = 0.05
	// dear is the share of a core that fixed costs may take if the target can't be met.
	dear = 0.5
	// aim is the share of the target that is used. The rest covers model errors and delivery.
	aim = 0.75
	// near is a share of the target. If the latency exceeds it, the interval is shortened at once.
	near = 0.9
	// aside is the largest share of the target that is reserved for slow epochs.
	aside = 0.25
	// step limits the interval's relative change, unless the latency is near the target.
	step = 0.1
)

// Pace models the cost of epochs, and chooses the interval. Only Ceiling needs to be set.
type Pace struct {
	// Ceiling is the latency target.
	Ceiling time.Duration

	epochs               int
	weight, n, w, nn, nw float64 // least-squares sums over epochs; n is records and w is seconds
	rate                 float64 // records a second
	spread               float64 // how far slow epochs exceed the model, in seconds
	interval             float64 // in seconds; 0 before the first epoch
	speed                float64 // the throughput of large epochs, in bytes a second
}

// The size limits of the first epoch and of later ones, in bytes.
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
	fixed, _ := p.Model() // smaller epochs don't reduce it
	return max(minBytes, min(maxBytes, int64(p.speed*max(within.Seconds()/2, 2*fixed))))
}

// Epoch holds the measurements of one epoch.
type Epoch struct {
	// Records and Bytes are its size, and Gathered is how long its first record waited.
	Records  int64
	Bytes    int64
	Gathered time.Duration
	// Took is the time for processing and committing.
	Took time.Duration
	// Age is the latency of the oldest record.
	Age time.Duration
}

// Learn takes an epoch into account.
func (p *Pace) Learn(e Epoch) {
	n, w := float64(e.Records), e.Took.Seconds()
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

// Model returns the seconds per epoch and per record. It fits them by least squares, and recent epochs
// weigh more.
func (p *Pace) Model() (epoch, record float64) {
	if p.weight == 0 {
		return 0, 0
	}
	mean, meanW := p.n/p.weight, p.w/p.weight
	if spread := p.nn/p.weight - mean*mean; spread > 1e-3*mean*mean {
		record = max(p.nw/p.weight-mean*meanW, 0) / spread
	}
	record = min(record, meanW/max(mean, 1))
	return max(meanW-record*mean, 0), record
}

// adjust chooses the next interval, given the latency of the last epoch.
func (p *Pace) adjust(age time.Duration) {
	a, b := p.Model()
	load := b * p.rate // as a share of one core
	longest := (aim*p.Ceiling.Seconds() - p.spread - a) / (1 + load)
	shortest := a / max(busy-load, 0.01)
	if longest < shortest { // the further the target is out of reach, the less CPU is spent on it
		shortest = max(shortest, shortest*shortest/max(longest, 1e-9))
	}
	shortest = min(shortest, a/dear) // under a high load, enough records gather during the previous epoch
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

// Interval returns how long the first record of an epoch waits for others.
func (p *Pace) Interval() time.Duration {
	interval := p.interval
	if p.epochs%probe == probe-1 {
		interval /= 2
	}
	return time.Duration(interval * float64(time.Second))
}

// Cost returns how many cores a latency target takes at a rate of records per second, and whether it can
// be met.
func (p *Pace) Cost(ceiling time.Duration, rate float64) (cores float64, held bool) {
	a, b := p.Model()
	load := b * rate
	longest := (aim*ceiling.Seconds() - p.spread - a) / (1 + load)
	shortest := a / max(busy-load, 0.01)
	interval := max(shortest, min(longest, a/cheap), 1e-4)
	return a*min(1/interval, rate) + load, longest >= shortest && load < busy
}

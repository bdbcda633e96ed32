package sim

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// This file simulates a stream's driver. While the leases of a serial job run, the driver passes records through
// the real queue and clock. The real ledger leases its executors. The executors' answers may get lost, arrive
// twice, arrive late, or reach a later driver. The simulated driver has no state, so it continues from the sink's
// committed offsets without a replay.

const (
	// driverTick is the interval at which a driver polls its source.
	driverTick = 100 * time.Millisecond
	// bundleTime is how long an executor is expected to take for a bundle. answerWithin is how long a driver waits
	// before it gives up on an executor.
	bundleTime, answerWithin = 100 * time.Millisecond, 2 * time.Second
)

// partitions are the names of a stream's partitions.
var partitions = [...]string{"a", "b"}

// recordTime returns the time at which a record reaches its partition. This is also the record's event time, so no
// record is late. After every five records, a partition pauses for long enough to count as idle.
func recordTime(partition, record int) moment {
	return moment(record)*150*time.Millisecond + moment(record/5*(2+partition))*time.Second
}

// wall converts a moment to the time.Time that the stream's queue and clock use.
func wall(m moment) time.Time { return time.Unix(0, int64(m)) }

// bundle is a run of consecutive records of one partition.
type bundle struct{ partition, from, to int }

// answer is the result of one run of a bundle. Two real runs of a bundle may give different results. To model this,
// the simulation compares answers by their addresses.
type answer struct {
	bundle
	name queue.Name
	late bool // the run has dropped a record as late
}

// pending is a bundle in a queue.
type pending struct {
	bundle
	answer *answer
}

// driver is a stream's driver in one process of a worker.
type driver struct {
	worker *worker
	life   int // the incarnation of the worker's process
	sink   *streamSink
	lease  *attempt // the driver's latest lease
	queue  *queue.Queue[pending]
	clock  *clock.Clock
	cut    [len(partitions)]int
	wants  uint32
	crew   []executor // its executors, not counting its own slot

	heard       moment // when the source last answered
	silentUntil moment
}

// executor is a connected executor lease.
type executor struct {
	id     queue.ExecutorID
	worker *worker
	lease  *attempt
}

// drive runs a driver for a lease of a serial stage. If this worker's driver had the previous lease, that driver
// continues. Otherwise a new driver starts, and fences off the earlier drivers.
func (k *worker) drive(a *attempt) {
	sink := &a.def.sink
	p := sink.driver
	continues := p != nil && p.worker == k && p.lease.Range.To == a.Range.From
	if !continues || p.lease.run.class != model.ClassDone || p.life != k.life {
		p = &driver{
			worker: k,
			life:   k.life,
			sink:   sink,
			queue:  queue.New[pending](fmt.Sprint(a.Fence)),
			clock:  clock.New(time.Millisecond, time.Second),
			cut:    sink.next,
		}
		p.queue.Speculate = a.def.settings.GetSpeculate()
		p.queue.Join(true)
		sink.begin(p)
	}
	p.lease = a
	a.driver = p
	p.tick(a)
}

// status returns a driver's report. The driver may be nil.
func (p *driver) status() *pb.StreamStatus {
	if p == nil {
		return nil
	}
	return &pb.StreamStatus{WantedSlots: p.wants}
}

// tick does the driver's periodic work, until the driver's lease ends or the sink fences the driver off.
func (p *driver) tick(a *attempt) {
	k := p.worker
	w := p.worker.w
	if p.sink.driver != p || !slices.Contains(k.attempts, a) {
		return
	}
	if p.wants == 0 || w.chance(0.03) {
		p.wants = uint32(w.pick(1, 6))
		k.later(0, func() { k.step(session.UrgentProgressMade{}) })
	}
	p.connect()
	p.apply()
	p.read()
	k.later(driverTick, func() { p.tick(a) })
}

// connect adds the job's running executors to the crew, and removes the executors that have ended.
func (p *driver) connect() {
	for _, x := range p.crew {
		if !slices.Contains(x.worker.attempts, x.lease) {
			p.queue.Leave(x.id)
		}
	}
	for _, k := range p.worker.w.workers {
		for _, a := range k.attempts {
			ours := a.Kind == model.KindExecute && a.def == p.lease.def
			if ours && !slices.ContainsFunc(p.crew, func(x executor) bool { return x.lease == a }) {
				p.crew = append(p.crew, executor{p.queue.Join(false), k, a})
			}
		}
	}
}

// apply commits the bundles at the front of the queue that have their answers.
func (p *driver) apply() {
	b := p.worker.w.checker
	for e := p.queue.Pop(); e != nil; e = p.queue.Pop() {
		if e.Close {
			b.checkClose(p.sink, e.Bound)
			continue
		}
		s := e.Value.bundle
		b.checkCommit(p.sink, e.Name, e.Value.answer)
		p.clock.See(partitions[s.partition], clock.At(wall(recordTime(s.partition, s.to-1))))
	}
}

// read polls the source, which sometimes doesn't answer. It then cuts the new records into bundles, and closes the
// finished windows.
func (p *driver) read() {
	w := p.worker.w
	if w.chance(0.02) {
		p.silentUntil = w.now + w.between(0, 4*time.Second)
	}
	if w.now >= p.silentUntil {
		p.heard = w.now
	}
	quiet := map[string]time.Time{}
	for i, name := range partitions {
		waits := func() bool { return recordTime(i, p.cut[i]) <= p.heard }
		for p.assign(); waits() && p.queue.Room(wall(w.now)); p.assign() {
			from := p.cut[i]
			for most := from + w.pick(1, 6); waits() && p.cut[i] < most; {
				p.cut[i]++
			}
			p.queue.Cut(pending{bundle: bundle{i, from, p.cut[i]}}, 1, bundleTime)
		}
		quiet[name] = time.Time{}
		if !waits() {
			quiet[name] = wall(recordTime(i, p.cut[i]-1))
		}
	}
	p.clock.Update(quiet, wall(p.heard))
	if mark, _ := p.clock.Watermark(); mark > p.queue.Bound() {
		p.queue.Close(pending{}, mark)
	}
}

// assign sends the waiting bundles to executors.
func (p *driver) assign() {
	w := p.worker.w
	for _, order := range p.queue.Assign(wall(w.now)) {
		e := order.Bundle
		s := order.Bundle.Value.bundle
		got := &answer{bundle: s, name: e.Name, late: clock.At(wall(recordTime(s.partition, s.from))) < e.Bound}
		w.checker.checkBundleRun(p, e.Name)
		if i := slices.IndexFunc(p.crew, func(x executor) bool { return x.id == order.To }); i >= 0 {
			p.send(p.crew[i], got)
		} else {
			p.worker.later(w.between(0, 2*bundleTime), func() { p.receive(order.To, got) })
		}
	}
}

// send runs a bundle on an executor lease. The answer goes to whichever driver the job has when the answer arrives.
func (p *driver) send(x executor, got *answer) {
	w := p.worker.w
	w.note("remote bundle")
	for range one(w, []int{0, 1, 1, 1, 1, 1, 1, 2}) {
		x.worker.later(w.between(0, one(w, []moment{bundleTime, 3 * bundleTime, 2 * answerWithin})), func() {
			to := p.sink.driver
			w.after(0, func() { to.worker.run(to.life, func() { to.receive(x.id, new(*got)) }) })
		})
	}
	p.worker.later(answerWithin, func() {
		delete(p.sink.running, got.name)
		p.queue.Return(x.id, got.name)
	})
}

// receive passes an answer to the queue.
func (p *driver) receive(from queue.ExecutorID, got *answer) {
	if p.sink.first[got.name] == nil {
		p.sink.first[got.name] = got
	}
	if e := p.queue.Answer(from, got.name, 1); e != nil {
		e.Value.answer = got
	}
}

// execute returns the outcome of an executor lease.
func (k *worker) execute() *workpb.Outcome {
	if k.broken || k.w.chance(0.1) {
		return failure(one(k.w, []model.OutcomeClass{model.ClassRetryable, model.ClassFatal, model.ClassIneligible, model.ClassKilledMemory}), "the executor broke")
	}
	return &workpb.Outcome{Class: model.ClassDone}
}

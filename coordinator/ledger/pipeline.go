package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// This file schedules the stages of a pipeline; state/pipeline.go has their queues. A free slot goes to the last
// stage that can use it, and a producer waits while its consumer has enough records (backpressure).

const (
	// queuedBatches is how many batches should wait for each slot of a consumer.
	queuedBatches = 2
	// queuedBytes bounds those batches, for each slot. A queue can still hold queuedBatches whole calls.
	queuedBytes = 16 << 20
	// The outputs behind a slow batch may reach heldQueues times the queue's size, and at least Config.UnreadBytes.
	heldQueues = 4
	// startUp is the time after its first finished batch in which a producer doesn't run far ahead of the others.
	// They are often slow only because their processes start.
	startUp = 5 * time.Second
	// hostWait is the least time for which a batch waits for a worker that has loaded its function.
	hostWait = 5 * time.Second
	// failureWait is the most time that a failure waits for the running batches of earlier stages.
	failureWait = time.Minute
)

// flow is the volatile state of a stage in a pipeline.
type flow struct {
	startUpEnd  plan.Time     // 0 before its first finished batch
	width       plan.Position // that the free positions cover
	recordBytes float64       // the size of the latest records in its queue; 0 if unknown
	queueSize   float64       // the records that should wait for it
	anyGroup    *group        // includes the workers of all stages of the job

	hosts     map[plan.WorkerID]int // the most leases that each worker has had at once
	processes int                   // the sum of hosts
	loading   time.Duration         // the longest start of a process
	hostsOnly plan.Time             // until then, no further process starts
	hasTimer  bool                  // for hostsOnly
}

func (k *work) inPipeline() bool { return k.flow.anyGroup != nil }
func (k *work) isFed() bool      { return k.runsSteps() && k.job.IsFed(k.stage) }

// consumer returns the work that the stage feeds, or nil.
func (k *work) consumer() *work {
	if !k.plan.GetFeeds() {
		return nil
	}
	return k.job.workAt(k.stage + 1)
}

// beginFlow sets up a stage of a pipeline.
func (l *Ledger) beginFlow(k *work) {
	anyStage := &work{job: k.job, plan: &workpb.StagePlan{}}
	k.flow = flow{width: k.durable.Width, anyGroup: l.acquireGroup(anyStage), hosts: map[plan.WorkerID]int{}}
	if k.isFed() {
		l.grow(k)
	}
}

// passOn follows a finished range of a producer.
func (l *Ledger) passOn(k, consumer *work) {
	if k.durable.Batches == 1 {
		k.flow.startUpEnd = l.now.Add(startUp)
		l.scheduleJob(k.job, k.flow.startUpEnd, l.requeue)
	}
	l.grow(consumer)
}

// grow frees the positions that a consumer has gained.
func (l *Ledger) grow(k *work) {
	g := k.durable
	if n := len(g.Queue.List); n > 0 {
		last := g.Queue.List[n-1]
		k.flow.recordBytes = float64(cut.OutputBytes(last.Value)) / float64(last.To-last.From)
	}
	k.layout = cut.OfRecords(k.plan.Cut, g.Width, int64(min(k.flow.recordBytes*float64(g.Width), 1<<60)))
	if g.Width > k.flow.width {
		k.free.Add(k.flow.width, g.Width)
		k.flow.width, k.basis = g.Width, l.state.Facts // a failover could give these positions other records
	}
}

// endingWith returns a work that has ended, and the stages of its pipeline that are complete now too.
func (j *job) endingWith(k *work) []*work {
	if !k.inPipeline() {
		return []*work{k}
	}
	return slices.DeleteFunc(slices.Clone(j.works), func(other *work) bool { return !other.durable.Complete() })
}

// callPositions returns the positions of one call.
func (k *work) callPositions() plan.Position { return plan.Position(max(k.calls().GetPositions(), 1)) }

// wholeCalls shortens the last free range of a growing stage, so that a call waits until it is full.
func (k *work) wholeCalls(from, to plan.Position) plan.Position {
	if !k.durable.Growing || to < k.durable.Width {
		return to
	}
	if k.job.MaxBad().Share > 0 { // one outcome must follow the last record's arrival, because it checks the share
		to--
	}
	return to - (to-from)%k.callPositions()
}

// yield returns how many records a position gives; 0 if unknown.
func (k *work) yield() float64 {
	return float64(k.durable.Sum.GetRecordsOut()) / float64(max(k.durable.Done.Size, 1))
}

// sizeQueues updates the size of each queue of a job. A size depends on that of the next queue.
func (l *Ledger) sizeQueues(j *job) {
	for _, k := range slices.Backward(j.works) {
		if consumer := k.consumer(); consumer != nil {
			consumer.flow.queueSize = l.queueSize(k, consumer)
		}
	}
}

// queueSize returns how many records should wait between two stages, so that neither runs out of work.
func (l *Ledger) queueSize(producer, consumer *work) float64 {
	writers, readers := float64(l.slotsFor(producer)), float64(l.slotsFor(consumer))
	calls := max(readers*float64(consumer.callPositions()), writers*float64(producer.callPositions())*producer.yield())
	if consumer.durable.Batches == 0 { // its model may still be loading
		return calls + 1
	}
	records := queuedBatches * readers * float64(consumer.callPace.Usual(&l.cfg.Sizes, l.mostFor(consumer)))
	if size := consumer.flow.recordBytes; size > 0 {
		records = min(records, max(writers, readers)*queuedBytes/size)
	}
	return max(records, queuedBatches*calls)
}

// mostFor returns the positions that a batch needs for a LIMIT, or to fill its share of a queue; 0 for any number.
func (l *Ledger) mostFor(k *work) plan.Position {
	switch c := k.consumer(); {
	case k.limited():
		return k.callsForLimit(l.slotsFor(k))
	case c == nil || k.yield() <= 0:
		return 0
	default:
		return plan.Position(min(math.Ceil(c.flow.queueSize/queuedBatches/float64(l.slotsFor(k))/k.yield()), 1<<60))
	}
}

// feedable returns the last position at which a producer's batch may start, or -1. A producer never waits for a
// consumer that has nothing to do.
func (l *Ledger) feedable(k, consumer *work) plan.Position {
	g, next, size := k.durable, consumer.durable, consumer.flow.queueSize
	tooMuch := func(bytes float64, outputs int) bool {
		return bytes >= max(float64(l.cfg.UnreadBytes), heldQueues*size*consumer.flow.recordBytes) || outputs >= unorderedLead*l.cfg.UnreadOutputs
	}
	queueIsHeld := tooMuch(float64(next.Queued())*consumer.flow.recordBytes, len(next.Queue.List)-next.Queue.After(next.Front))
	isStarting := l.now < k.flow.startUpEnd && k.job.works[len(k.job.works)-1].durable.Batches == 0
	ahead := float64(g.Sum.GetRecordsOut() - int64(next.Width))
	switch {
	case float64(consumer.free.Size) >= size, queueIsHeld && len(consumer.tasks.List) > 0:
		return -1
	case tooMuch(float64(g.Bytes), len(g.Done.List)-g.Done.After(g.Front)), isStarting && ahead >= size:
		return g.Front
	}
	return g.Width
}

// failing is a consumer's failure that has not ended its job yet.
type failing struct {
	stage int
	fault *facts.Fault
}

// failAt fails a job because of a range. The earlier stages of a pipeline first finish their running batches, so that a
// retry doesn't repeat those calls.
func (l *Ledger) failAt(k *work, r plan.Range, fault *facts.Fault) {
	j := k.job
	if j.failing == nil {
		if !k.isFed() || !j.runsBefore(k.stage) {
			l.endJob(j, state.PhaseFailed, fault)
			return
		}
		j.failing = &failing{k.stage, fault}
		l.scheduleJob(j, l.now.Add(failureWait), l.failureDue(j.failing))
	}
	l.cancelRange(k, r.From, r.To, "the job fails")
	l.requeue(j)
}

// failureDue returns the timer that ends a job with a failure, unless the job was retried since.
func (l *Ledger) failureDue(f *failing) func(*job) {
	return func(j *job) {
		if j.failing == f {
			l.endJob(j, state.PhaseFailed, f.fault)
		}
	}
}

// runsBefore reports whether a stage before the given one has a lease.
func (j *job) runsBefore(stage int) bool {
	return j.findWork(func(k *work) bool { return k.stage < stage && k.leases > 0 }) != nil
}

// A stage of a pipeline often waits for records. If any free slot got its next batch, every worker would load its
// model. So a stage with a concurrency waits a while for the workers that have its processes (delay scheduling:
// M. Zaharia et al., EuroSys 2010).

// keepsHosts reports whether that rule holds for the stage.
func (l *Ledger) keepsHosts(k *work) bool {
	return !l.cfg.OneWorker && k.inPipeline() && k.needs.Warm > 0 && k.mostSlots() > 0
}

// awaitHosts begins the wait of a stage that has got a batch to lease.
func (l *Ledger) awaitHosts(k *work) {
	if k.flow.hostsOnly = l.now.Add(max(hostWait, min(k.flow.loading, maxSlice))); !k.flow.hasTimer {
		l.hostsDue(k)
	}
}

// hostsDue offers a stage to all workers once its wait is over.
func (l *Ledger) hostsDue(k *work) {
	if k.flow.hasTimer = l.now < k.flow.hostsOnly; k.flow.hasTimer {
		l.scheduleJob(k.job, k.flow.hostsOnly, func(*job) { l.hostsDue(k) })
	} else {
		l.newWork = true
	}
}

// wouldLoadAgain reports whether a lease on a worker would start more processes than the stage can use at once.
func (l *Ledger) wouldLoadAgain(k *work, w *workers.Worker) bool {
	if l.now >= k.flow.hostsOnly || l.leasesOn(k, w) < k.flow.hosts[w.Worker] {
		return false
	}
	return k.flow.processes >= k.mostSlots()
}

// noteHost follows a new lease on a worker.
func (l *Ledger) noteHost(k *work, w *workers.Worker) {
	if l.keepsHosts(k) && l.leasesOn(k, w) > k.flow.hosts[w.Worker] {
		k.flow.hosts[w.Worker]++
		k.flow.processes++
	}
}

// leasesOn counts the leases of a stage that have a slot on a worker.
func (l *Ledger) leasesOn(k *work, w *workers.Worker) (n int) {
	for _, x := range l.loads[w].leases {
		if x.task.work == k && !x.guest() {
			n++
		}
	}
	return n
}

// offeredGroup returns the workers that should look at a job, whose first work with a batch to lease is given.
func (j *job) offeredGroup(first *work) *group {
	if j.findWork(func(k *work) bool { return k.offered && k.group != first.group }) == nil {
		return first.group
	}
	return cmp.Or(first.flow.anyGroup, first.group)
}

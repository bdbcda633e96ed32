package ledger

import (
	"cmp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/slow"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// The ledger measures each stage for package slow, which says why a job is slow. The measurements are
// not logged, so they begin again after a failover.

// startMeter begins to measure a stage.
func (k *stage) startMeter() {
	k.meter = slow.Stage{Plan: k.job.Plan, Limits: k.limits}
	if k.runsSteps() && !k.commits() {
		k.meter.Number = k.index
	}
	if k.scans() {
		k.meter.Layout = k.layout
	}
}

// waitOf returns the reason why a job isn't running more batches. The argument is the job's slowest stage.
func (l *Ledger) waitOf(k *stage) slow.Wait {
	switch j := k.job; {
	case j.queue != nil && j.leases == 0:
		// The batch has hit a full disk, and waits for a worker with free space.
		if len(k.ready) > 0 && k.ready[0].noRoom.class == plan.ClassNoRoom {
			return slow.Room
		}
		return slow.Slot
	case j.queue != nil, j.Paused, j.Phase.Over(), k.role == roleStream:
	case l.awaitsRoom(k).Kind != why.Nothing:
		return slow.Room
	case k.breaker.until > 0:
		return slow.Backoff
	case !k.hasUnleased() && len(k.batches.List) > k.leasedBatches():
		return slow.Backoff
	case !k.hasUnleased():
		return slow.Tail
	case l.readable(k) < 0:
		return slow.Reader
	case k.limits.GetConcurrency() > 0 && k.full() && l.hasSpareSlots(k):
		return slow.Limit
	}
	return slow.Nothing
}

// hasSpareSlots reports whether the cluster has free slots, and the stage uses fewer slots than its eligible
// workers have.
func (l *Ledger) hasSpareSlots(k *stage) bool {
	return l.fleet.Free > 0 && (k.shared() || k.group.slots > k.job.leases)
}

// meterWait records the job's current reason for waiting. The waiting time is attributed only to the job's slowest
// stage.
func (l *Ledger) meterWait(j *job) {
	slowest, running := l.bottleneck(j), 0
	for _, k := range j.openStages {
		if running += k.leasedBatches(); k != slowest {
			k.meter.Enter(l.now, slow.Nothing, k.leasedBatches())
		}
	}
	slowest.meter.Enter(l.now, l.waitOf(slowest), running)
}

// bottleneck returns the job's oldest stage that is not held back by backpressure from its consumer.
func (l *Ledger) bottleneck(j *job) *stage {
	return j.findStage(func(k *stage) bool { return k.consumer() == nil || l.readable(k) >= 0 })
}

// meterSlots notes how many batches of a stage could run at once.
func (l *Ledger) meterSlots(k *stage) { k.meter.Slots = min(l.slotsFor(k), l.coresFor(k)) }

// measured returns a lease's measurements in the form that package slow uses.
func (x *lease) measured(to plan.Position, records int64, took plan.Duration) slow.Batch {
	b := slow.Batch{Number: x.batch.number, Worker: x.worker.Worker, From: x.batch.from, To: to, Slots: x.slots, Records: records, Took: took}
	b.Input, b.OnLink = cmp.Or(x.report.GetInput(), x.attempt.Input()), linkTime(x.link.wait)
	for _, call := range x.report.GetCalls() {
		if call.Time.AsDuration() > took/2 {
			b.SlowRecord = cmp.Or(call.Name, call.File)
		}
	}
	return b
}

// withStage analyses why an open stage is slow, and returns these findings combined with the earlier findings.
func (l *Ledger) withStage(earlier slow.Findings, k *stage, at plan.Time) slow.Findings {
	j := k.job
	if k.meter.Brief(at) {
		return earlier
	}
	m := slow.Moment{Now: at}
	m.Error, m.Failures = j.chronicle.MostFailures()
	for _, x := range k.activeLeases() {
		if !x.running {
			continue
		}
		m.RunningTime += max(x.link.at.Sub(x.began), 0)
		if m.RunningOnLinks.Add(x.link.wait); x.link.wait != nil {
			m.HeldUp = append(m.HeldUp, x.measured(x.batch.to, 0, 0))
		}
		if own := at.Sub(x.began) - x.heldUp(at); own > m.Oldest.Took {
			m.Oldest = x.measured(x.batch.to, x.read.GetRecords(), own)
			m.Oldest.Running, m.Oldest.SlowRecord = !j.Phase.Over(), x.slowRecord
		}
	}
	// Use the stream's status report only while a keeper is running. Otherwise the report is out of date.
	if !j.Phase.Over() && k.keeper() != nil {
		m.Stream = k.stream
	}
	return earlier.With(k.meter, m)
}

// keepFindings is called when a stage ends, and saves the reasons why the stage was slow.
func (l *Ledger) keepFindings(k *stage) {
	if found := l.withStage(l.findings[k.job.ID], k, l.now); len(found) > 0 {
		l.findings[k.job.ID] = found
	}
}

// slowReasons returns why a job is or was slower than it could be.
func (l *Ledger) slowReasons(v *why.Job, at plan.Time) []*pb.SlowReason {
	found, elapsed := l.findings[v.ID], v.Stats.Elapsed-v.Stats.Paused
	switch j := l.jobs[v.ID]; {
	case j == nil:
	case j.oldest().role == roleStream: // for a stream, only the current state matters, not its history
		found, elapsed = l.withStage(nil, j.oldest(), at), 0
	default:
		for _, k := range j.openStages {
			found = l.withStage(found, k, at)
		}
	}
	return found.Reasons(elapsed)
}

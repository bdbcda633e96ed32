package ledger

import (
	"cmp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/bottleneck"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The ledger measures each stage for package bottleneck, which says why a job is slow. The measurements are
// not logged, so they begin again after a failover.

// startMeter begins to measure a stage.
func (s *stage) startMeter() {
	s.meter = bottleneck.StageMetrics{Plan: s.job.Plan, Limits: s.limits}
	if s.runsSteps() && !s.commits() {
		s.meter.StageNumber = s.index
	}
	if s.scans() {
		s.meter.Layout = s.layout
	}
}

// waitOf returns the reason why a job isn't running more batches. The argument is the job's slowest stage.
func (l *Ledger) waitOf(stage *stage) bottleneck.WaitReason {
	switch job := stage.job; {
	case job.queue != nil && job.leases == 0:
		// The batch has hit a full disk, and waits for a worker with free space.
		if len(stage.ready) > 0 && stage.ready[0].diskFull.class == model.ClassDiskFull {
			return bottleneck.WaitForDiskSpace
		}
		return bottleneck.WaitForSlot
	case job.queue != nil, job.IsPaused, job.Phase.HasEnded(), stage.role == roleStream:
	case l.awaitsRoom(stage).Kind != placement.OK:
		return bottleneck.WaitForDiskSpace
	case stage.breaker.until > 0:
		return bottleneck.WaitForBackoff
	case !stage.hasUnleased() && len(stage.batches.List) > stage.leasedBatches():
		return bottleneck.WaitForBackoff
	case !stage.hasUnleased():
		return bottleneck.WaitForLastBatches
	case l.readable(stage) < 0:
		return bottleneck.WaitForReader
	case stage.isThrottled() && !stage.full():
		return bottleneck.WaitForRateLimit
	case stage.limits.GetConcurrency() > 0 && stage.full() && l.hasSpareSlots(stage):
		return bottleneck.WaitForConcurrencyLimit
	}
	return bottleneck.NotWaiting
}

// hasSpareSlots reports whether the cluster has free slots, and the stage uses fewer slots than its eligible
// workers have.
func (l *Ledger) hasSpareSlots(stage *stage) bool {
	return l.fleet.FreeSlots > 0 && (stage.shared() || stage.group.slots > stage.job.leases)
}

// meterWait records the job's current reason for waiting. The waiting time is attributed only to the job's slowest
// stage.
func (l *Ledger) meterWait(job *job) {
	slowest := l.bottleneck(job)
	running := 0
	for _, stage := range job.openStages {
		running += stage.leasedBatches()
		if stage != slowest {
			stage.meter.SetWaitState(l.now, bottleneck.NotWaiting, stage.leasedBatches())
		}
	}
	slowest.meter.SetWaitState(l.now, l.waitOf(slowest), running)
}

// bottleneck returns the job's oldest stage that is not held back by backpressure from its consumer.
func (l *Ledger) bottleneck(job *job) *stage {
	return job.findStage(func(stage *stage) bool { return stage.consumer() == nil || l.readable(stage) >= 0 })
}

// meterSlots notes how many batches of a stage could run at once.
func (l *Ledger) meterSlots(stage *stage) {
	stage.meter.AvailableSlots = min(l.slotsFor(stage), l.coresFor(stage))
}

// meterFetch notes between which hosts a successful attempt has waited for the outputs of other workers.
func (l *Ledger) meterFetch(stage *stage, reader *workers.Worker, wait *workpb.LinkWait) {
	hostOf := func(worker *workers.Worker) string { return cmp.Or(worker.Host, string(worker.ID)) }
	if shuffleServer := l.fleet.Get(model.WorkerID(wait.GetShuffleServer())); shuffleServer != nil {
		stage.meter.RecordShuffleFetch(hostOf(reader), hostOf(shuffleServer), wait)
	}
}

// measured returns a lease's measurements in the form that package bottleneck uses.
func (ls *lease) measured(to model.Position, records int64, took model.Duration) bottleneck.BatchSample {
	b := bottleneck.BatchSample{
		Number:   ls.batch.number,
		Worker:   ls.worker.ID,
		From:     ls.batch.from,
		To:       to,
		Slots:    ls.slots,
		Records:  records,
		WorkTime: took,
	}
	b.InputName = cmp.Or(ls.report.GetInput(), ls.attempt.InputName())
	b.LinkWait = linkTime(ls.link.wait)
	for _, call := range ls.report.GetCalls() {
		if call.Time.AsDuration() > took/2 {
			b.SlowRecord = cmp.Or(call.Name, call.File)
		}
	}
	return b
}

// withStage analyses why an open stage is slow, and returns these findings combined with the earlier findings.
func (l *Ledger) withStage(earlier bottleneck.Findings, stage *stage, at model.Time) bottleneck.Findings {
	job := stage.job
	if stage.meter.IsTooBriefToDiagnose(at) {
		return earlier
	}
	m := bottleneck.LiveStatus{Now: at}
	m.MostFrequentError, m.MostFrequentErrorCount = job.history.MostFrequentFailure()
	for _, lease := range stage.activeLeases() {
		if !lease.running {
			continue
		}
		m.RunningBatchTime += max(lease.link.at.Sub(lease.began), 0)
		m.RunningLinkWaits.Add(lease.link.wait)
		if lease.link.wait != nil {
			m.BatchesDelayedByLinks = append(m.BatchesDelayedByLinks, lease.measured(lease.batch.to, 0, 0))
		}
		if own := at.Sub(lease.began) - lease.heldUp(at); own > m.OldestRunningBatch.WorkTime {
			m.OldestRunningBatch = lease.measured(lease.batch.to, lease.read.GetRecords(), own)
			m.OldestRunningBatch.IsRunning = !job.Phase.HasEnded()
			m.OldestRunningBatch.SlowRecord = lease.slowRecord
		}
	}
	// Use the stream's status report only while a driver is running. Otherwise the report is out of date.
	if !job.Phase.HasEnded() && stage.driver() != nil {
		m.StreamStatus = stage.stream
	}
	return earlier.WithStage(stage.meter, m)
}

// keepFindings is called when a stage ends, and saves the reasons why the stage was slow.
func (l *Ledger) keepFindings(stage *stage) {
	if found := l.withStage(l.findings[stage.job.ID], stage, l.now); len(found) > 0 {
		l.findings[stage.job.ID] = found
	}
}

// slowReasons returns why a job is or was slower than it could be.
func (l *Ledger) slowReasons(v *placement.JobView, at model.Time) []*pb.SlowReason {
	found := l.findings[v.ID]
	elapsed := v.Stats.Elapsed - v.Stats.PausedTime
	switch job := l.jobs[v.ID]; {
	case job == nil:
	case job.oldest().role == roleStream: // for a stream, only the current state matters, not its history
		found = l.withStage(nil, job.oldest(), at)
		elapsed = 0
	default:
		for _, stage := range job.openStages {
			found = l.withStage(found, stage, at)
		}
	}
	return found.TopReasons(elapsed)
}

package ledger

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file decides whether the workers that a pool would start could run a batch. Because those workers don't exist
// yet, the ledger applies its usual checks to a hypothetical worker, which it derives from the pool's declaration and
// from the pool's most recently attached worker. It also assumes that a pool's workers are alike, so a batch
// that one of them is unable to run usually rules out the whole pool.

// checkPoolEligibility returns why a pool's new workers could not run a batch, or placement.OK. A failure on one worker
// usually disqualifies the whole pool. It doesn't if another of the pool's workers is running a batch of the job,
// or if the pool can still try another host.
func (l *Ledger) checkPoolEligibility(p *pool, batch *batch) placement.Reason {
	runsInPool := func(lease *lease) bool { return lease.isStartConfirmed && l.workerPool(lease.worker) == p }
	if failure := l.poolIneligibility(p, batch); failure != nil && !slices.ContainsFunc(l.jobLeases(batch.stage.job), runsInPool) {
		return placement.Reason{Kind: placement.WorkerIneligible, Detail: cmp.Or(failure.reason, "one has failed")}
	}
	return l.checkSuitabilityAndTime(batch, l.hypotheticalPoolWorker(p, batch.stage))
}

// checkPoolGrowth returns why a pool should not start workers for a batch, or placement.OK. A cordon stops the growth, but
// leaves the pool eligible, so that the job waits for the operator instead of failing.
func (l *Ledger) checkPoolGrowth(p *pool, batch *batch) placement.Reason {
	isOpen := func(host string) bool { return !l.state.IsCordoned("", host, p.labels) }
	if !isOpen("") || len(p.UsableHosts) > 0 && !slices.ContainsFunc(p.UsableHosts, isOpen) {
		return placement.Reason{Kind: placement.WorkerCordoned}
	}
	return l.checkPoolEligibility(p, batch)
}

// poolIneligibility returns the ineligibility of a pool's worker that its new workers would probably have too, or nil.
// If only one host has shown an ineligibility, the pool may first try another.
func (l *Ledger) poolIneligibility(p *pool, batch *batch) *ineligibility {
	failures := slices.DeleteFunc(slices.Concat(batch.stage.ineligibilities, batch.ineligibilities), func(x ineligibility) bool {
		return !model.IsWorkerSpecificFailure(x.class)
	})
	i := slices.IndexFunc(failures, func(x ineligibility) bool { return x.pool == p })
	if i < 0 {
		return nil
	}

	own := &failures[i]
	isOnlyHost := !slices.ContainsFunc(failures, func(x ineligibility) bool { return x.host != own.host })
	if isOnlyHost && l.now < own.startedAt.Add(l.cfg.UnschedulableTimeout) && l.canStartOnOtherHost(p, own.host) {
		return nil
	}
	return own
}

// clearPoolBlame is called when a worker finishes a batch, and stops blaming the worker's pool for the stage's earlier
// failures. The success shows that individual machines caused those failures.
func (l *Ledger) clearPoolBlame(stage *stage, worker *workers.Worker) {
	for i := range stage.ineligibilities {
		if entry := &stage.ineligibilities[i]; entry.pool != nil && entry.pool == l.workerPool(worker) {
			entry.pool = nil
		}
	}
}

// firstEligiblePool returns the first pool whose new workers could run the batch, or nil. It skips pools in which the
// batch has already failed.
func (l *Ledger) firstEligiblePool(batch *batch) *pool {
	for _, p := range l.pools {
		if l.poolIneligibility(p, batch) == nil && l.checkPoolEligibility(p, batch).Kind == placement.OK {
			return p
		}
	}
	return nil
}

// expectedPoolSlots returns how many batches of a stage the pools could run at once.
func (l *Ledger) expectedPoolSlots(stage *stage) (slots int) {
	for _, p := range l.pools {
		if worker := l.hypotheticalPoolWorker(p, stage); stage.group.checkRequirements(worker).Kind == placement.OK {
			slots += int(p.Max) * min(stage.group.maxConcurrentLeases(worker), maxExpectedPoolSlots)
		}
	}
	return min(slots, maxExpectedPoolSlots, cmp.Or(stage.concurrencyLimit(), slots))
}

// explainPools describes the state of the pools that could run a batch. If no pool could run it, the result says
// why.
func (l *Ledger) explainPools(batch *batch) []placement.Reason {
	var eligible, ineligible []placement.Reason
	for _, p := range l.pools {
		if r := l.checkPoolGrowth(p, batch); r.Kind == placement.OK {
			eligible = append(eligible, placement.PoolStateReason(p.Pool))
		} else {
			ineligible = append(ineligible, placement.PoolIneligibleReason(p.Name, r))
		}
	}

	if len(eligible) > 0 {
		return eligible
	}
	return ineligible
}

// hypotheticalPoolWorker returns a model of the worker that a pool would start now. The model is based on the pool's
// last worker, but the pool's machines may have changed since that worker left. So the model is assumed to meet the
// stage's needs, unless the last worker has been attached at some time since the job began.
func (l *Ledger) hypotheticalPoolWorker(p *pool, stage *stage) *workers.Worker {
	worker := &workers.Worker{
		RelativeSpeed: 1,
		Hello: workers.Hello{
			Labels:      p.labels,
			Slots:       unknownWorkerCapacity,
			GPUs:        unknownWorkerCapacity,
			MemoryBytes: math.MaxInt64,
			Processors:  stage.group.processors,
		},
	}
	if p.declaresGPUs() {
		worker.GPUs = p.gpusPerWorker()
	}
	sample := p.lastAttachedWorker
	if sample != nil {
		worker.Slots = sample.Slots
	}
	worker.Slots = cmp.Or(int(p.Kind.GetSlots()), worker.Slots)

	if sample == nil {
		return worker
	}
	isOutdated := !sample.IsAttached && sample.DisconnectedAt < max(stage.job.RunStartedAt(), p.firstReportedAt)
	if isOutdated {
		return worker
	}

	worker.Processors = sample.Processors
	worker.MemoryBytes = sample.MemoryBytes
	worker.GPUs = p.gpusPerWorker()
	// Trust the last worker's GPUs over the pool's declaration, because all workers of a pool are alike.
	if p.Name != "" {
		worker.GPUs = sample.GPUs
	}

	// Assume a slightly shorter lifetime, because some workers take longer to start.
	if p.maxWorkerLifetime > 0 {
		worker.ScheduledLifetime = p.maxWorkerLifetime
		worker.ScheduledShutdownAt = l.now.Add(p.maxWorkerLifetime - p.maxWorkerLifetime/freshLifetimeDivisor/2)
	}
	return worker
}

// recordLatestWorkerForLabels remembers a newly attached worker as the model for all workers with the same labels.
func (l *Ledger) recordLatestWorkerForLabels(worker *workers.Worker) {
	hasSameLabels := func(other *workers.Worker) bool { return maps.Equal(other.Labels, worker.Labels) }
	l.latestWorkerPerLabelSet = slices.DeleteFunc(l.latestWorkerPerLabelSet, hasSameLabels)
	excess := max(len(l.latestWorkerPerLabelSet)+1-maxRememberedLabelSets, 0)
	l.latestWorkerPerLabelSet = append(l.latestWorkerPerLabelSet[excess:], worker)

	if p := l.workerPool(worker); p != nil {
		p.lastAttachedWorker = worker
		p.maxWorkerLifetime = max(p.maxWorkerLifetime, worker.ScheduledLifetime)
		p.lacksWorkersSince = model.Never
	}
}

package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Job returns a view of a job as of the given time.
func (l *Ledger) Job(id plan.JobID, at plan.Time) (why.Job, bool) {
	sj := l.state.Job(id)
	if sj == nil {
		return why.Job{}, false
	}
	return l.view(sj, max(at, l.now)), true
}

func (l *Ledger) view(sj *state.Job, at plan.Time) why.Job {
	v := why.Job{Job: sj, Stats: why.StatsOf(sj, at), Skew: l.state.Skew}
	if sj.Phase.Over() {
		v.Expires = l.expires(sj)
	}
	v.Reasons = l.slowReasons(&v, at)
	var layout *cut.Layout
	if j := l.jobs[sj.ID]; j != nil && j.stageAt(1) != nil {
		layout = j.stageAt(1).layout
	}
	v.Stats.Items = v.CountItems(layout)
	if j := l.jobs[sj.ID]; j != nil {
		v.Stats.Running, v.Stats.Wasted = int64(j.leases), j.wasted
		v.Stats.Time.Add(j.time)
		v.CutOff, v.Programs = j.cutOff, l.programsOf(j)
		for _, k := range j.openStages {
			l.addRunning(&v, k, at)
			if v.Unable == nil && len(k.excluded)+len(k.executors.excluded) > 0 {
				v.Unable = l.unfit(&batch{stage: k, excluded: k.executors.excluded})
			}
		}
		v.Stats.Remaining = l.remaining(j, v.Stats.Remaining)
		k := j.oldest()
		v.Stats.Stream = k.stream
		if x := k.keeper(); x != nil {
			// Prefer the stage's last status, because a new lease has none at first. After a failure, show only
			// the new attempt's status.
			if v.Stats.Status = x.read.GetStatus(); x.batch.tries == 1 {
				v.Stats.Status = k.status
			}
		}
	}
	return v
}

// Workers returns a view of each known worker, sorted by name. A worker is known if it is attached, was attached
// recently, is cordoned, or is a gossip member.
func (l *Ledger) Workers(at plan.Time) []why.Worker {
	var list []why.Worker
	for _, w := range l.fleet.All() {
		list = append(list, why.WorkerOf(w, max(at, l.now)))
	}
	for _, id := range l.state.Cordoned {
		if l.fleet.Get(id) == nil {
			absent := &workers.Worker{Hello: workers.Hello{Worker: id}, Cordoned: true}
			list = append(list, why.Worker{Worker: absent, State: pb.WorkerState_WORKER_STATE_AWAY, Reason: "it is cordoned and not attached"})
		}
	}
	slices.SortFunc(list, func(a, b why.Worker) int { return cmp.Compare(a.Worker.Worker, b.Worker.Worker) })
	return list
}

// Worker returns a view of a worker as of the given time.
func (l *Ledger) Worker(id plan.WorkerID, at plan.Time) (why.Worker, bool) {
	if w := l.fleet.Get(id); w != nil {
		return why.WorkerOf(w, max(at, l.now)), true
	}
	return why.Worker{}, false
}

// Explain returns why a job's batches are waiting, the most immediate reason first. The list is
// empty if the job has ended or no batch waits.
func (l *Ledger) Explain(id plan.JobID) (reasons []why.Reason) {
	j := l.jobs[id]
	if j == nil {
		return nil
	}
	if j.failing != nil {
		return []why.Reason{{Kind: why.Failing}}
	}
	k := l.neediest(j)
	if r := l.blocked(k); r.Kind != why.Nothing {
		return []why.Reason{r}
	}
	leased, failed, suspects, first, lastError := 0, 0, 0, plan.Never, ""
	for _, x := range k.batches.List {
		switch t := x.Value; {
		case t.phase == batchLeased:
			leased++
		case t.phase == batchSuspect:
			suspects++
		// Don't count this batch as waiting, because it will not be retried.
		case t.usedUp() && k.job.leases > 0:
		case t.retryAt > l.now:
			failed++
			if t.retryAt < first {
				first, lastError = t.retryAt, t.lastErr.reason
			}
		}
	}
	if n := len(l.awaited); n > 0 && k.withheld > 0 {
		reasons = append(reasons, why.Reason{Kind: why.Gathering, N: n, For: l.awaitBy.Sub(l.now)})
	}
	if failed > 0 {
		reasons = append(reasons, why.Reason{Kind: why.Backoff, Name: lastError, N: failed, For: first.Sub(l.now)})
	}
	if suspects > 0 {
		reasons = append(reasons, why.Reason{Kind: why.Suspect, N: suspects})
	}
	if next := l.next(k); next != nil {
		reasons = slices.Concat(reasons, l.explainWorkers(next), l.explainPools(next))
	} else if k.unpacked {
		reasons = append(reasons, why.Reason{Kind: why.Packing})
	} else if k.hasUnleased() && k.withheld == 0 && l.mayAwaitReader(k) {
		reasons = append(reasons, why.Reason{Kind: why.Reader})
	} else if leased > 0 && k.role != roleStream { // a stream with a lease counts as running, not as waiting
		reasons = append(reasons, why.Reason{Kind: why.Leased, N: leased + j.leases - k.leases})
	} else if len(reasons) == 0 && k.isFed() && j.leases > 0 { // the stage waits for records from a running batch
		reasons = append(reasons, why.Reason{Kind: why.Leased, N: j.leases})
	}
	if n := k.index; n > 0 && j.awaitsInputs(n+1) {
		reasons = append(reasons, why.Reason{Kind: why.Later, Name: plan.Label(k.job.Plan, n+1), N: int(k.durable.Done.Size), M: int(k.durable.Width)})
	}
	return reasons
}

// mayAwaitReader reports whether a slow reader of the result is the only possible reason why the stage's free
// positions are not leased.
func (l *Ledger) mayAwaitReader(k *stage) bool {
	if k.inPipeline() {
		return k.consumer() == nil && l.readable(k) < 0
	}
	return k.role != roleStream
}

// neediest returns the open stage that best explains why a job is waiting. Its first choice is a stage that waits
// for a worker. Its second choice is a stage that waits for anything except its own running leases.
func (l *Ledger) neediest(j *job) *stage {
	if j.oldest().inPipeline() {
		return cmp.Or(j.firstOffered(), j.findStage(func(k *stage) bool { return k.withheld > 0 }), l.bottleneck(j))
	}
	waits := func(k *stage) bool { return k.hasUnleased() || len(k.batches.List) > k.leasedBatches() }
	return cmp.Or(j.firstOffered(), j.findStage(waits), j.oldest())
}

// leasedBatches returns the number of the stage's leases, not counting duplicates from speculative execution.
func (k *stage) leasedBatches() int { return k.leases - len(k.duplicates) }

// awaitsInputs reports whether the given stage exists, reads the outputs of other stages, and has not begun.
func (j *job) awaitsInputs(index int) bool {
	if index >= len(j.Stages) || plan.Scans(j.StagePlan(index)) {
		return false
	}
	return j.stageAt(index) == nil && !j.Stages[index].Complete()
}

// hasUnleased reports whether the stage has necessary work without a lease: free positions, or a batch that is
// ready to run.
func (k *stage) hasUnleased() bool {
	last := k.enoughAt()
	return k.free.Size > 0 && k.free.List[0].From <= last || len(k.ready) > 0 && k.ready[0].from <= last
}

// next returns the stage's next batch to lease, or nil.
func (l *Ledger) next(k *stage) *batch {
	for _, t := range k.ready {
		if l.leasable(t) {
			return t
		}
	}
	if from, to, ok := l.uncut(k); ok {
		return &batch{stage: k, kind: k.kind(), from: from, to: to, uncut: true}
	}
	if l.lacksExecutor(k) {
		return k.newExecutor()
	}
	return nil
}

// explainWorkers returns the reasons why no worker takes a batch. It uses the same check (fit) as granting a lease
// does.
func (l *Ledger) explainWorkers(t *batch) []why.Reason {
	var reasons []why.Reason
	attached := 0
	for _, w := range l.fleet.All() {
		if !w.Attached || t.stage.group.isForOthers(w) {
			continue
		}
		attached++
		r := l.fit(t, w)
		if r.Kind == why.Nothing && w.Demand() == workers.Ahead {
			// The batch would fit, but the worker has no free slot, and another batch comes first.
			r.Kind = why.Busy
		}
		if r.Kind == why.Nothing {
			continue
		}
		if r.Kind == why.Busy && l.starves(t, w) {
			r.Kind = why.Streaming
		}
		i := slices.IndexFunc(reasons, func(x why.Reason) bool { return x.Kind == r.Kind && x.Name == r.Name })
		if i < 0 {
			i, reasons = len(reasons), append(reasons, why.Reason{Kind: r.Kind, Name: r.Name})
		}
		reasons[i].N++
	}
	if attached == 0 && l.cfg.Planner != "" {
		return []why.Reason{{Kind: why.NoHosts}}
	}
	if attached == 0 {
		return []why.Reason{{Kind: why.NoWorkers}}
	}
	for i := range reasons {
		reasons[i].M = attached
	}
	return reasons
}

// unfit returns the workers that are excluded from a batch, sorted by name. It omits a detached worker, unless the
// worker's exclusion applies to its whole pool.
func (l *Ledger) unfit(t *batch) (list []why.Unfit) {
	for _, x := range slices.Concat(t.stage.excluded, t.excluded) {
		w := l.fleet.Get(x.worker)
		if matters := x.pool != nil || w != nil && w.Attached; matters && x.reason != "" {
			list = append(list, why.Unfit{Worker: x.worker, Reason: x.reason})
		}
	}
	slices.SortFunc(list, func(a, b why.Unfit) int { return cmp.Compare(a.Worker, b.Worker) })
	return list
}

// maxNamed limits how many reasons a message lists, and how many workers it names for each reason.
const maxNamed = 5

// describeUnfit returns a text that says why workers are excluded. It lists each reason once, followed by the
// workers that it applies to.
func describeUnfit(list []why.Unfit) string {
	var reasons []string
	names := map[string][]string{}
	for _, x := range list {
		if names[x.Reason] == nil {
			reasons = append(reasons, x.Reason)
		}
		names[x.Reason] = append(names[x.Reason], string(x.Worker))
	}
	parts := make([]string, 0, maxNamed+1)
	for _, reason := range reasons[:min(len(reasons), maxNamed)] {
		named := names[reason]
		if more := len(named) - maxNamed; more > 0 {
			named = append(named[:maxNamed:maxNamed], fmt.Sprintf("%d more", more))
		}
		parts = append(parts, strings.Join(named, ", ")+": "+reason)
	}
	if more := len(reasons) - maxNamed; more > 0 {
		parts = append(parts, fmt.Sprintf("and %d reasons more", more))
	}
	return strings.Join(parts, "; ")
}

package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Job returns a view of a job as of the given time.
func (l *Ledger) Job(id model.JobID, at model.Time) (placement.Job, bool) {
	sj := l.state.Job(id)
	if sj == nil {
		return placement.Job{}, false
	}
	return l.view(sj, max(at, l.now)), true
}

func (l *Ledger) view(sj *state.Job, at model.Time) placement.Job {
	v := placement.Job{Job: sj, Stats: placement.StatsOf(sj, at), Skew: l.state.Skew}
	if sj.Phase.Over() {
		v.Expires = l.expires(sj)
	}
	v.Reasons = l.slowReasons(&v, at)
	var layout *batching.Layout
	if job := l.jobs[sj.ID]; job != nil && job.stageAt(1) != nil {
		layout = job.stageAt(1).layout
	}
	v.Stats.Items = v.CountItems(layout)
	if job := l.jobs[sj.ID]; job != nil {
		v.Stats.Running = int64(job.leases)
		v.Stats.Wasted = job.wasted
		v.Stats.Time.Add(job.time)
		v.CutOff = job.cutOff
		v.Programs = l.programsOf(job)
		for _, stage := range job.openStages {
			l.addRunning(&v, stage, at)
			l.addFixedCost(&v, stage)
			if v.Ineligible == nil && len(stage.ineligibilities)+len(stage.executors.ineligibilities) > 0 {
				v.Ineligible = l.unfit(&batch{stage: stage, ineligibilities: stage.executors.ineligibilities})
			}
		}
		v.Stats.Remaining = l.remaining(job, v.Stats.Remaining)
		stage := job.oldest()
		v.Stats.Stream = stage.stream
		if lease := stage.driver(); lease != nil {
			// Prefer the stage's last status, because a new lease has none at first. After a failure, show only
			// the new attempt's status.
			v.Stats.Status = lease.read.GetStatus()
			if lease.batch.tries == 1 {
				v.Stats.Status = stage.status
			}
		}
	}
	return v
}

// Workers returns a view of each known worker, sorted by name. A worker is known if it is attached, was attached
// recently, is cordoned, or is a gossip member.
func (l *Ledger) Workers(at model.Time) []placement.Worker {
	var list []placement.Worker
	for _, worker := range l.fleet.All() {
		list = append(list, l.viewOf(worker, at))
	}
	for _, id := range l.state.Cordoned {
		if l.fleet.Get(id) == nil {
			absent := &workers.Worker{Hello: workers.Hello{Worker: id}, Cordoned: true}
			list = append(list, placement.Worker{Worker: absent, State: pb.WorkerState_WORKER_STATE_DISCONNECTED, Reason: "it is cordoned and not attached"})
		}
	}
	slices.SortFunc(list, func(a, b placement.Worker) int { return cmp.Compare(a.Worker.Worker, b.Worker.Worker) })
	return list
}

func (l *Ledger) viewOf(worker *workers.Worker, at model.Time) placement.Worker {
	v := placement.WorkerOf(worker, max(at, l.now))
	v.ExcludedJobs = len(l.ExcludedFrom(worker.Host))
	if v.ExcludedJobs > 0 && v.Reason == "" {
		v.Reason = "its host is excluded from " + placement.Count(v.ExcludedJobs, "job", "jobs") + ", after repeated failures that no other host has reproduced"
	}
	return v
}

// Worker returns a view of a worker as of the given time.
func (l *Ledger) Worker(id model.WorkerID, at model.Time) (placement.Worker, bool) {
	if worker := l.fleet.Get(id); worker != nil {
		return l.viewOf(worker, at), true
	}
	return placement.Worker{}, false
}

// Explain returns why a job's batches are waiting, the most immediate reason first. The list is
// empty if the job has ended or no batch waits.
func (l *Ledger) Explain(id model.JobID) (reasons []placement.Reason) {
	job := l.jobs[id]
	if job == nil {
		return nil
	}
	if job.failing != nil {
		return []placement.Reason{{Kind: placement.Failing}}
	}
	stage := l.neediest(job)
	if r := l.blocked(stage); r.Kind != placement.Nothing {
		return []placement.Reason{r}
	}
	leased := 0
	failed := 0
	suspects := 0
	first := model.Never
	lastError := ""
	for _, x := range stage.batches.List {
		switch batch := x.Value; {
		case batch.phase == batchLeased:
			leased++
		case batch.phase == batchSuspect:
			suspects++
		// Don't count this batch as waiting, because it will not be retried.
		case batch.usedUp() && stage.job.leases > 0:
		case batch.retryAt > l.now:
			failed++
			if batch.retryAt < first {
				first = batch.retryAt
				lastError = batch.lastErr.reason
			}
		}
	}
	if n := len(l.awaited); n > 0 && stage.withheld > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.Gathering, N: n, For: l.awaitBy.Sub(l.now)})
	}
	if failed > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.Backoff, Name: lastError, N: failed, For: first.Sub(l.now)})
	}
	if suspects > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.Suspect, N: suspects})
	}
	if next := l.next(stage); next != nil {
		reasons = slices.Concat(reasons, l.explainWorkers(next), l.explainPools(next))
	} else if stage.awaitsSpill {
		reasons = append(reasons, placement.Reason{Kind: placement.Spilling})
	} else if stage.hasUnleased() && stage.withheld == 0 && l.mayAwaitReader(stage) {
		reasons = append(reasons, placement.Reason{Kind: placement.Reader})
	} else if leased > 0 && stage.role != roleStream { // a stream with a lease counts as running, not as waiting
		reasons = append(reasons, placement.Reason{Kind: placement.Leased, N: leased + job.leases - stage.leases})
	} else if len(reasons) == 0 && stage.isFed() && job.leases > 0 { // the stage waits for records from a running batch
		reasons = append(reasons, placement.Reason{Kind: placement.Leased, N: job.leases})
	}
	if n := stage.index; n > 0 && job.awaitsInputs(n+1) {
		reasons = append(reasons, placement.Reason{
			Kind: placement.Later,
			Name: model.Label(stage.job.Plan, n+1),
			N:    int(stage.durable.Done.Size),
			M:    int(stage.durable.Width),
		})
	}
	return reasons
}

// mayAwaitReader reports whether a slow reader of the result is the only possible reason why the stage's free
// positions are not leased.
func (l *Ledger) mayAwaitReader(stage *stage) bool {
	if stage.inPipeline() {
		return stage.consumer() == nil && l.readable(stage) < 0
	}
	return stage.role != roleStream
}

// neediest returns the open stage that best explains why a job is waiting. Its first choice is a stage that waits
// for a worker. Its second choice is a stage that waits for anything except its own running leases.
func (l *Ledger) neediest(job *job) *stage {
	if job.oldest().inPipeline() {
		return cmp.Or(job.firstOffered(), job.findStage(func(stage *stage) bool { return stage.withheld > 0 }), l.bottleneck(job))
	}
	waits := func(stage *stage) bool { return stage.hasUnleased() || len(stage.batches.List) > stage.leasedBatches() }
	return cmp.Or(job.firstOffered(), job.findStage(waits), job.oldest())
}

// leasedBatches returns the number of the stage's leases, not counting duplicates from speculative execution.
func (s *stage) leasedBatches() int { return s.leases - len(s.duplicates) }

// awaitsInputs reports whether the given stage exists, reads the outputs of other stages, and has not begun.
func (j *job) awaitsInputs(index int) bool {
	if index >= len(j.Stages) || model.Scans(j.StagePlan(index)) {
		return false
	}
	return j.stageAt(index) == nil && !j.Stages[index].Complete()
}

// explainWorkers returns the reasons why no worker takes a batch. It uses the same check (fit) as granting a lease
// does.
func (l *Ledger) explainWorkers(batch *batch) []placement.Reason {
	var reasons []placement.Reason
	attached := 0
	for _, worker := range l.fleet.All() {
		if !worker.Attached || batch.stage.group.isForOthers(worker) {
			continue
		}
		attached++
		r := l.fit(batch, worker)
		if r.Kind == placement.Nothing && worker.Demand() == workers.Ahead {
			// The batch would fit, but the worker has no free slot, and another batch comes first.
			r.Kind = placement.Busy
		}
		if r.Kind == placement.Nothing {
			continue
		}
		// Nothing is preempted to plan a job that could not run afterwards, so say why it couldn't.
		if lacks := batch.stage.job.firstStepGroup().missing(worker); batch.stage.plan == nil && lacks.Kind == placement.LacksMemory {
			r = lacks
		}
		if r.Kind == placement.Busy && l.starves(batch, worker) {
			r.Kind = placement.Streaming
		}
		i := slices.IndexFunc(reasons, func(x placement.Reason) bool { return x.Kind == r.Kind && x.Name == r.Name })
		if i < 0 {
			i = len(reasons)
			reasons = append(reasons, placement.Reason{Kind: r.Kind, Name: r.Name})
		}
		reasons[i].N++
	}
	if attached == 0 && l.cfg.Planner != "" {
		return []placement.Reason{{Kind: placement.NoHosts}}
	}
	if attached == 0 {
		return []placement.Reason{{Kind: placement.NoWorkers}}
	}
	for i := range reasons {
		reasons[i].M = attached
	}
	return reasons
}

// unfit returns the workers that lack something for a batch, sorted by name. It omits a detached worker, unless the
// worker's ineligibility applies to its whole pool.
func (l *Ledger) unfit(batch *batch) (list []placement.Unfit) {
	for _, x := range slices.Concat(batch.stage.ineligibilities, batch.ineligibilities) {
		worker := l.fleet.Get(x.worker)
		if matters := x.pool != nil || worker != nil && worker.Attached; matters && x.reason != "" {
			list = append(list, placement.Unfit{Worker: x.worker, Reason: x.reason})
		}
	}
	slices.SortFunc(list, func(a, b placement.Unfit) int { return cmp.Compare(a.Worker, b.Worker) })
	return list
}

// maxNamed limits how many reasons a message lists, and how many workers it names for each reason.
const maxNamed = 5

// describeUnfit returns a text that says what workers lack. It lists each reason once, followed by the
// workers that it applies to.
func describeUnfit(list []placement.Unfit) string {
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

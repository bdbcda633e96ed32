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
func (l *Ledger) Job(id model.JobID, at model.Time) (placement.JobView, bool) {
	sj := l.state.Job(id)
	if sj == nil {
		return placement.JobView{}, false
	}
	return l.view(sj, max(at, l.now)), true
}

func (l *Ledger) view(sj *state.Job, at model.Time) placement.JobView {
	v := placement.JobView{Job: sj, Stats: placement.ComputeJobStats(sj, at), ClockSkew: l.state.ClockSkew}
	if sj.Phase.HasEnded() {
		v.ExpiresAt = l.expires(sj)
	}
	v.SlowReasons = l.slowReasons(&v, at)
	var layout *batching.Layout
	if job := l.jobs[sj.ID]; job != nil && job.stageAt(1) != nil {
		layout = job.stageAt(1).layout
	}
	v.Stats.Items = v.CountItemProgress(layout)
	if job := l.jobs[sj.ID]; job != nil {
		v.Stats.ActiveLeases = int64(job.leases)
		v.Stats.DiscardedAttempts = job.wasted
		v.Stats.SlotTime.Add(job.time)
		v.LostAttempts = job.cutOff
		v.RunningPrograms = l.programsOf(job)
		for _, stage := range job.openStages {
			l.addRunning(&v, stage, at)
			l.addFixedCost(&v, stage)
			if v.IneligibleWorkers == nil && len(stage.ineligibilities)+len(stage.executors.ineligibilities) > 0 {
				v.IneligibleWorkers = l.unfit(&batch{stage: stage, ineligibilities: stage.executors.ineligibilities})
			}
		}
		v.Stats.TimeLeft = l.remaining(job, v.Stats.TimeLeft)
		stage := job.oldest()
		v.Stats.StreamStatus = stage.stream
		if lease := stage.driver(); lease != nil {
			// Prefer the stage's last status, because a new lease has none at first. After a failure, show only
			// the new attempt's status.
			v.Stats.StreamStatusText = lease.read.GetStatus()
			if lease.batch.tries == 1 {
				v.Stats.StreamStatusText = stage.status
			}
		}
	}
	return v
}

// Workers returns a view of each known worker, sorted by name. A worker is known if it is attached, was attached
// recently, is cordoned, or is a gossip member.
func (l *Ledger) Workers(at model.Time) []placement.WorkerView {
	var list []placement.WorkerView
	for _, worker := range l.fleet.All() {
		list = append(list, l.viewOf(worker, at))
	}
	for _, id := range l.state.CordonedWorkers {
		if l.fleet.Get(id) == nil {
			absent := &workers.Worker{Hello: workers.Hello{ID: id}, IsCordoned: true}
			list = append(list, placement.WorkerView{Worker: absent, State: pb.WorkerState_WORKER_STATE_DISCONNECTED, StateReason: "it is cordoned and not attached"})
		}
	}
	slices.SortFunc(list, func(a, b placement.WorkerView) int { return cmp.Compare(a.Worker.ID, b.Worker.ID) })
	return list
}

func (l *Ledger) viewOf(worker *workers.Worker, at model.Time) placement.WorkerView {
	v := placement.NewWorkerView(worker, max(at, l.now))
	v.ExcludedJobCount = len(l.ExcludedFrom(worker.Host))
	if v.ExcludedJobCount > 0 && v.StateReason == "" {
		v.StateReason = "its host is excluded from " + placement.FormatCount(v.ExcludedJobCount, "job", "jobs") + ", after repeated failures that no other host has reproduced"
	}
	return v
}

// Worker returns a view of a worker as of the given time.
func (l *Ledger) Worker(id model.WorkerID, at model.Time) (placement.WorkerView, bool) {
	if worker := l.fleet.Get(id); worker != nil {
		return l.viewOf(worker, at), true
	}
	return placement.WorkerView{}, false
}

// Explain returns why a job's batches are waiting, the most immediate reason first. The list is
// empty if the job has ended or no batch waits.
func (l *Ledger) Explain(id model.JobID) (reasons []placement.Reason) {
	job := l.jobs[id]
	if job == nil {
		return nil
	}
	if job.failing != nil {
		return []placement.Reason{{Kind: placement.JobFailing}}
	}
	stage := l.neediest(job)
	if r := l.blocked(stage); r.Kind != placement.OK {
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
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsReconnects, Count: n, TimeLeft: l.awaitBy.Sub(l.now)})
	}
	if failed > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.InRetryBackoff, Detail: lastError, Count: failed, TimeLeft: first.Sub(l.now)})
	}
	if suspects > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsDiagnosis, Count: suspects})
	}
	if next := l.next(stage); next != nil {
		reasons = slices.Concat(reasons, l.explainWorkers(next), l.explainPools(next))
	} else if stage.awaitsSpill {
		reasons = append(reasons, placement.Reason{Kind: placement.SpillingInput})
	} else if stage.hasUnleased() && stage.withheld == 0 && l.mayAwaitReader(stage) {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsResultReader})
	} else if leased > 0 && stage.role != roleStream { // a stream with a lease counts as running, not as waiting
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: leased + job.leases - stage.leases})
	} else if len(reasons) == 0 && stage.isFed() && job.leases > 0 { // the stage waits for records from a running batch
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: job.leases})
	}
	if n := stage.index; n > 0 && job.awaitsInputs(n+1) {
		reasons = append(reasons, placement.Reason{
			Kind:   placement.AwaitsUpstreamStage,
			Detail: model.StageLabel(stage.job.Plan, n+1),
			Count:  int(stage.durable.DoneRanges.PositionCount),
			Total:  int(stage.durable.PositionCount),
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
	if index >= len(j.Stages) || model.IsScanStage(j.StagePlan(index)) {
		return false
	}
	return j.stageAt(index) == nil && !j.Stages[index].IsComplete()
}

// explainWorkers returns the reasons why no worker takes a batch. It uses the same check (fit) as granting a lease
// does.
func (l *Ledger) explainWorkers(batch *batch) []placement.Reason {
	var reasons []placement.Reason
	attached := 0
	for _, worker := range l.fleet.All() {
		if !worker.IsAttached || batch.stage.group.isForOthers(worker) {
			continue
		}
		attached++
		r := l.fit(batch, worker)
		if r.Kind == placement.OK && worker.Availability() == workers.QueueOnly {
			// The batch would fit, but the worker has no free slot, and another batch comes first.
			r.Kind = placement.NoFreeSlot
		}
		if r.Kind == placement.OK {
			continue
		}
		// Nothing is preempted to plan a job that could not run afterwards, so say why it couldn't.
		if lacks := batch.stage.job.firstStepGroup().missing(worker); batch.stage.plan == nil && lacks.Kind == placement.LacksMemory {
			r = lacks
		}
		if r.Kind == placement.NoFreeSlot && l.starves(batch, worker) {
			r.Kind = placement.SlotsHeldByStreams
		}
		i := slices.IndexFunc(reasons, func(x placement.Reason) bool { return x.Kind == r.Kind && x.Detail == r.Detail })
		if i < 0 {
			i = len(reasons)
			reasons = append(reasons, placement.Reason{Kind: r.Kind, Detail: r.Detail})
		}
		reasons[i].Count++
	}
	if attached == 0 && l.cfg.Planner != "" {
		return []placement.Reason{{Kind: placement.NoSSHHosts}}
	}
	if attached == 0 {
		return []placement.Reason{{Kind: placement.NoWorkers}}
	}
	for i := range reasons {
		reasons[i].Total = attached
	}
	return reasons
}

// unfit returns the workers that lack something for a batch, sorted by name. It omits a detached worker, unless the
// worker's ineligibility applies to its whole pool.
func (l *Ledger) unfit(batch *batch) (list []placement.IneligibleWorker) {
	for _, x := range slices.Concat(batch.stage.ineligibilities, batch.ineligibilities) {
		worker := l.fleet.Get(x.worker)
		if matters := x.pool != nil || worker != nil && worker.IsAttached; matters && x.reason != "" {
			list = append(list, placement.IneligibleWorker{Worker: x.worker, Reason: x.reason})
		}
	}
	slices.SortFunc(list, func(a, b placement.IneligibleWorker) int { return cmp.Compare(a.Worker, b.Worker) })
	return list
}

// maxNamed limits how many reasons a message lists, and how many workers it names for each reason.
const maxNamed = 5

// describeUnfit returns a text that says what workers lack. It lists each reason once, followed by the
// workers that it applies to.
func describeUnfit(list []placement.IneligibleWorker) string {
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

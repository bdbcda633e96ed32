package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Setup is how a world's processes are arranged.
type Setup string

const (
	// Cluster has coordinators and workers that fail independently.
	Cluster Setup = "cluster"
	// Local is `millrace run`: one process has the coordinator and a single worker, called the in-process worker. After
	// a crash, the next process continues from the store.
	Local Setup = "run"
	// SSH is `millrace run --ssh`. The worker in the coordinator's process only plans and commits. The other
	// workers are hosts, which exit when that process ends.
	SSH Setup = "ssh"
	// Incremental is a cluster whose jobs share one bookmark.
	Incremental Setup = "incremental"
	// Pipelines is a cluster whose jobs have stages that feed each other.
	Pipelines Setup = "pipelines"
	// Shuffle is a cluster whose workers keep the outputs of exchanges on their own disks.
	Shuffle Setup = "shuffle"
	// Retries is a cluster that runs programs and functions on hosts that break, fill their disks, belong to a pool or
	// are occupied by a stream.
	Retries Setup = "retries"
	// Elections is a cluster whose coordinators follow the real election rule, and fail one at a time.
	Elections Setup = "elections"
	// Slots is a cluster without faults, whose users compete for slots with rates, large batches and long items.
	Slots Setup = "slots"
)

// makeLocal turns a cluster into the processes of `run`, and configures the ledger as package embedded does.
func (w *world) makeLocal(setup Setup) {
	p := &w.params
	w.coordinators = w.coordinators[:1]
	w.inProcess = w.drawWorker(0)
	w.inProcess.name = "lone"
	w.inProcess.id = "lone"
	p.ledger.InProcessWorker = true
	// In `run`, a leader's crash also loses the running attempts, so a world with such crashes is not steady.
	p.steady = p.steady && p.leaderCrashes == 0
	if setup == SSH {
		p.ledger.PlanningWorkerName = w.inProcess.name
		w.workers = append(w.workers, w.inProcess)
		return
	}
	w.workers = []*worker{w.inProcess}
	p.ledger.MaxLeasesWithoutUserCode = w.maybeNumber(0.5, 1, w.inProcess.slots)
	p.drains = 0
	p.cordons = 0
	// Remove the records that kill their worker. In `run` they would kill the coordinator too, so the crash would
	// never be counted.
	for _, c := range w.clients {
		c.def.flaws = slices.DeleteFunc(c.def.flaws, func(f flaw) bool { return f.kind == kills })
	}
}

// separateWorkers returns the workers that have their own processes.
func (w *world) separateWorkers() []*worker {
	return slices.DeleteFunc(slices.Clone(w.workers), func(k *worker) bool { return k == w.inProcess })
}

// startLocalWorkers starts the workers of a new process of `run`. Hosts take longer to start than the worker
// inside that process.
func (w *world) startLocalWorkers() {
	w.inProcess.revive()
	for _, k := range w.separateWorkers() {
		w.after(w.between(0, startWithin), k.revive)
	}
}

// endLocalWorkers ends all workers when the process of `run` ends.
func (w *world) endLocalWorkers() {
	for _, k := range w.workers {
		k.supervisor = 0
		if k.alive {
			k.end()
		}
	}
}

// mayRun reports whether the setup lets a worker run a stage. A nil stage means planning.
func (k *worker) mayRun(s *workpb.StagePlan) bool {
	needsOrigin := s == nil || s.Replans || s.Commits
	return k.w.params.ledger.PlanningWorkerName == "" || needsOrigin == (k == k.w.inProcess)
}

// checkSetup checks that a grant goes to the right machine, and that queries don't outnumber the cores.
func (b *checker) checkSetup(l *leader, g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	s := l.ledger.State().Job(r.Job).StagePlan(r.Stage)
	if slices.ContainsFunc(b.w.workers, func(k *worker) bool { return k.id == g.Worker && !k.mayRun(s) }) {
		b.fail("%v is leased to %s, but hosts run all batches, and only the in-process worker plans and commits", r, g.Worker)
	}
	cores := b.w.params.ledger.MaxLeasesWithoutUserCode
	if cores == 0 || s == nil || model.RunsUserCode(s) {
		return
	}
	if leases := l.leasesOfStage(r); leases > cores {
		b.fail("the stage of %v has %d leases on %d cores", r, leases, cores)
	}
}

// checkCounted checks the worker counts in the reasons why a job waits. They must include exactly the workers that
// may run the job in this setup. It skips a job whose open stages may need different workers.
func (b *checker) checkCounted(j *state.Job, reasons []placement.Reason, workers []placement.WorkerView) {
	if b.w.params.ledger.PlanningWorkerName == "" {
		return
	}
	planning := j.IsStageOpen(0)
	if !planning && slices.ContainsFunc(j.Plan.Stages, b.w.inProcess.mayRun) {
		return
	}
	allowed := 0
	for _, k := range workers {
		if k.IsAttached && planning == (k.Worker.ID == b.w.inProcess.id) {
			allowed++
		}
	}
	for _, r := range reasons {
		if counts := r.Kind == placement.NoSSHHosts || r.Kind >= placement.LacksLabel; counts && r.Total != allowed {
			b.fail("job %d may use %d workers, but waits because: %v", j.ID, allowed, r)
		}
	}
}

// leasesOfStage counts the leases of a range's stage.
func (l *leader) leasesOfStage(r model.Range) (leases int) {
	for _, x := range l.ledger.JobLeaseViews(r.Job, math.MaxInt, 0) {
		if x.Range.Stage == r.Stage {
			leases++
		}
	}
	return leases
}

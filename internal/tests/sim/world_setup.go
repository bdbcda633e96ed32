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
	// SetupCluster has coordinators and workers that fail independently.
	SetupCluster Setup = "cluster"
	// SetupLocal is `millrace run`: one process has the coordinator and a single worker, called the in-process worker.
	// After a crash, the next process continues from the store.
	SetupLocal Setup = "run"
	// SetupSSH is `millrace run --ssh`. The worker in the coordinator's process only plans and commits. The other
	// workers are hosts, which exit when that process ends.
	SetupSSH Setup = "ssh"
	// SetupIncremental is a cluster whose jobs share one bookmark.
	SetupIncremental Setup = "incremental"
	// SetupPipelines is a cluster whose jobs have stages that feed each other.
	SetupPipelines Setup = "pipelines"
	// SetupShuffle is a cluster whose workers keep the outputs of exchanges on their own disks.
	SetupShuffle Setup = "shuffle"
	// SetupRetries is a cluster that runs programs and functions on hosts that break, fill their disks, belong to a
	// pool or are occupied by a stream.
	SetupRetries Setup = "retries"
	// SetupElections is a cluster whose coordinators follow the real election rule, and fail one at a time.
	SetupElections Setup = "elections"
	// SetupQueues is a cluster with one stream, whose input is appended by producers and whose results a client confirms.
	SetupQueues Setup = "queues"
	// SetupAimedFaults is a cluster whose processes die at the moments when a guarantee is at stake.
	SetupAimedFaults Setup = "aimed"
	// SetupStutter is a cluster whose leader freezes briefly and often, while workers fall silent.
	SetupStutter Setup = "stutter"
	// SetupShapes is a cluster whose jobs have few shapes, so that they can reuse each other's plans.
	SetupShapes Setup = "shapes"
	// SetupBystanders is a cluster without faults, in which some idle workers lack the label that a slow job requires.
	SetupBystanders Setup = "bystanders"
	// SetupSlots is a cluster without faults, whose users compete for slots with rates, large batches and long items.
	SetupSlots Setup = "slots"
	// SetupShares is a cluster without faults, in which two jobs with batches of different sizes must get their shares.
	SetupShares Setup = "shares"
)

// setUpLocalRun turns a cluster into the processes of `run`, and configures the ledger as package embedded does.
func (w *world) setUpLocalRun(setup Setup) {
	p := &w.params
	w.coordinators = w.coordinators[:1]
	w.inProcessWorker = w.drawWorker(0)
	w.inProcessWorker.name = "lone"
	w.inProcessWorker.id = "lone"
	p.ledger.InProcessWorker = true

	// In `run`, a leader's crash also loses the running attempts, so a world with such crashes may repeat work.
	p.hasSingleFaultKind = p.hasSingleFaultKind && p.leaderCrashInterval == 0
	if setup == SetupSSH {
		p.ledger.PlanningWorkerName = w.inProcessWorker.name
		w.workers = append(w.workers, w.inProcessWorker)
		return
	}

	w.workers = []*worker{w.inProcessWorker}
	p.ledger.MaxLeasesWithoutUserCode = w.randIntOrZero(0.5, 1, w.inProcessWorker.slots)
	p.drainInterval = 0
	p.cordonInterval = 0

	// Remove the records that kill their worker. In `run` they would kill the coordinator too, so the crash would
	// never be counted.
	for _, c := range w.clients {
		c.def.poisonRecords = slices.DeleteFunc(c.def.poisonRecords, func(f poisonRecord) bool { return f.kind == poisonKillsWorker })
	}
}

// outOfProcessWorkers returns the workers that have their own processes.
func (w *world) outOfProcessWorkers() []*worker {
	return slices.DeleteFunc(slices.Clone(w.workers), func(k *worker) bool { return k == w.inProcessWorker })
}

// startLocalWorkers starts the workers of a new process of `run`. Hosts take longer to start than the worker
// inside that process.
func (w *world) startLocalWorkers() {
	w.inProcessWorker.startIfDown()
	for _, k := range w.outOfProcessWorkers() {
		w.scheduleAfter(w.randDuration(0, maxWorkerStartDelay), k.startIfDown)
	}
}

// endLocalWorkers ends all workers when the process of `run` ends.
func (w *world) endLocalWorkers() {
	for _, k := range w.workers {
		k.supervisorID = 0
		if k.isAlive {
			k.markDead()
		}
	}
}

// setupAllowsStage reports whether the setup lets a worker run a stage. A nil stage means planning.
func (k *worker) setupAllowsStage(s *workpb.StagePlan) bool {
	needsOrigin := s == nil || s.Replans || s.Commits
	return k.w.params.ledger.PlanningWorkerName == "" || needsOrigin == (k == k.w.inProcessWorker)
}

// checkGrantMatchesSetup checks that a grant goes to the right machine, and that queries don't outnumber the cores.
func (ck *checker) checkGrantMatchesSetup(l *leader, g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	s := l.ledger.State().Job(r.Job).StagePlan(r.Stage)
	if slices.ContainsFunc(ck.w.workers, func(k *worker) bool { return k.id == g.Worker && !k.setupAllowsStage(s) }) {
		ck.reportViolation("%v is leased to %s, but hosts run all batches, and only the in-process worker plans and commits", r, g.Worker)
	}
	cores := ck.w.params.ledger.MaxLeasesWithoutUserCode
	if cores == 0 || s == nil || model.RunsUserCode(s) {
		return
	}
	if leases := l.countStageLeases(r); leases > cores {
		ck.reportViolation("the stage of %v has %d leases on %d cores", r, leases, cores)
	}
}

// checkWaitReasonWorkerCounts checks the worker counts in the reasons why a job waits. They must include exactly the
// workers that may run the job in this setup. It skips a job whose open stages may need different workers.
func (ck *checker) checkWaitReasonWorkerCounts(j *state.Job, reasons []placement.Reason, workers []placement.WorkerView) {
	if ck.w.params.ledger.PlanningWorkerName == "" {
		return
	}
	planning := j.IsStageOpen(0)
	if !planning && slices.ContainsFunc(j.Plan.Stages, ck.w.inProcessWorker.setupAllowsStage) {
		return
	}

	allowed := 0
	for _, k := range workers {
		if k.IsAttached && planning == (k.Worker.ID == ck.w.inProcessWorker.id) {
			allowed++
		}
	}

	for _, r := range reasons {
		if counts := r.Kind == placement.NoSSHHosts || r.Kind >= placement.LacksLabel; counts && r.Total != allowed {
			ck.reportViolation("job %d may use %d workers, but waits because: %v", j.ID, allowed, r)
		}
	}
}

// countStageLeases counts the leases of a range's stage.
func (l *leader) countStageLeases(r model.Range) (leases int) {
	for _, x := range l.ledger.JobLeaseViews(r.Job, math.MaxInt, 0) {
		if x.Range.Stage == r.Stage {
			leases++
		}
	}
	return leases
}

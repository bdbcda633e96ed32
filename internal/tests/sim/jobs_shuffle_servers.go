package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/worker/session"
)

// This file simulates outputs that stay on workers' disks, and has the checker's rules for them.

// holding is a worker's state as a shuffle server.
type holding struct {
	holds      bool // it keeps eligible outputs on its own disk
	portClosed bool // other workers can't reach it
	files      map[string]bool
	migrated   map[plan.JobID]bool
}

// makeShuffleServers replaces the jobs by queries with exchanges, and lets most workers keep their outputs.
func (w *world) makeShuffleServers() {
	w.params.large = 1
	w.params.ledger.LargeStageBytes = 0
	for n, c := range w.clients {
		for !c.def.settings.Restartable || !slices.ContainsFunc(c.def.plan.Stages, plan.Keyed) || len(c.def.flaws) > 0 {
			c.def = w.drawJob(n)
		}
		c.def.settings.Once = c.def.settings.Once || w.chance(0.5)
	}
	for _, k := range w.workers {
		k.holds = w.chance(0.8)
		k.portClosed = w.chance(0.25)
	}
}

// harmShuffleServer may inject a fault into the shuffle server of an attempt's input, or into the leader. Faults at random times
// would rarely hit an exchange.
func (w *world) harmShuffleServer(a *attempt) {
	if len(a.Inputs) > 0 && a.Inputs[0].ShuffleServer != nil {
		w.harm(a.Inputs[0].ShuffleServer, 0.2)
	}
}

// harm kills, freezes or drains a shuffle server, or kills the leader, with the given probability.
func (w *world) harm(shuffleServer *workpb.ShuffleServer, chance float64) {
	if w.params.faultless || w.params.steady || !w.fails(chance) {
		return
	}
	k := w.workers[slices.IndexFunc(w.workers, func(k *worker) bool { return k.address() == shuffleServer.Address })]
	w.after(w.between(0, 100*time.Millisecond), func() {
		switch fault := w.pick(0, 4); {
		case !w.faulty || !k.alive:
		case fault == 0:
			w.freezeWorker(k)
		case fault == 1:
			w.drainWorker(k)
		case fault == 2:
			w.killLeader()
		default:
			k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
		}
	})
}

// address is where a worker serves its outputs.
func (k *worker) address() string { return fmt.Sprintf("10.0.0.%d:1", k.index) }

// save writes an attempt's object to the worker's disk or to the store.
func (k *worker) save(a *attempt, out *workpb.Output, data []byte) {
	if stays := k.holds && !k.machine.Draining() && !k.migrated[a.Range.Job]; !a.MayHold || !stays {
		k.w.store.outputs[out.Object] = data
		return
	}
	out.ShuffleServer = &workpb.ShuffleServer{Address: k.address()}
	k.w.held[out.Object] = data
	k.files[out.Object] = true
	if len(k.files) == 1 {
		k.step(session.Holding{Outputs: true})
	}
}

// dropHeld deletes outputs from the worker's disk. The worker's session learns of this a moment later, as it does
// in the real agent.
func (k *worker) dropHeld(objects ...string) {
	had := len(k.files)
	for _, object := range objects {
		delete(k.files, object)
	}
	if had > len(k.files) {
		k.later(0, func() { k.step(session.Holding{Outputs: len(k.files) > 0}) })
	}
}

// filesOf returns the worker's files of a job, or of all jobs if the ID is 0.
func (k *worker) filesOf(job plan.JobID) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(k.files)), func(object string) bool {
		return job != 0 && plan.JobID(output.JobOf(object)) != job
	})
}

// upload moves the files of a job to the store after a delay.
func (k *worker) upload(job plan.JobID, then func()) {
	k.later(k.w.between(0, 500*time.Millisecond), func() {
		files := k.filesOf(job)
		for _, object := range files {
			k.w.store.outputs[object] = k.w.held[object]
		}
		k.dropHeld(files...)
		then()
	})
}

// migrate sends a Migrate order to a worker, and passes the worker's answer to the ledger.
func (l *leader) migrate(o ledger.Migrate) {
	to := l.links[o.Worker]
	if to == nil || to.session != session.Number(o.Session) {
		return
	}
	to.reach(func() {
		to.worker.migrated[o.Job] = true
		to.worker.upload(o.Job, func() {
			to.send(func() { l.step(ledger.Migrated{Worker: o.Worker, Session: o.Session, Job: o.Job}) })
		})
	})
}

// serves reports whether the worker reader can fetch an output from worker k.
func (k *worker) serves(o *workpb.Output, reader *worker) bool {
	reachable := k == reader || !k.portClosed && !k.frozen
	return k.alive && reachable && k.address() == o.ShuffleServer.Address && k.files[o.Object]
}

// missedShuffleServers returns the workers that hold inputs of an attempt, but that k can't fetch them from. The list
// goes into Outcome.unreachable_shuffle_servers.
func (k *worker) missedShuffleServers(a *attempt) (missed []string) {
	inputs := a.Inputs
	for _, table := range a.Tables {
		inputs = slices.Concat(inputs, table.Outputs)
	}
	for _, o := range inputs {
		if o.ShuffleServer == nil || k.w.store.outputs[o.Object] != nil || slices.Contains(missed, o.ShuffleServer.Worker) {
			continue
		}
		if !slices.ContainsFunc(k.w.workers, func(h *worker) bool { return h.serves(o, k) }) {
			missed = append(missed, o.ShuffleServer.Worker)
		}
	}
	return missed
}

// checkLoss checks a job that restarts because a shuffle server has lost an output. This may happen only twice, and only if
// the client has not received any rows. A shuffle server's closed port or drain doesn't count as a loss.
func (b *checker) checkLoss(id plan.JobID, f *facts.JobRestarted) {
	j := b.jobs[id]
	j.lostShuffleServers++
	b.w.note(fmt.Sprint("lost shuffle server ", j.lostShuffleServers))
	if j.lostShuffleServers > 2 || j.before != nil || b.w.clients[j.def.number].readTo > 0 {
		b.fail("job %d restarts for the loss of %s, but is not allowed to", id, f.LostShuffleServer)
	}
	if b.w.params.faultless && !b.w.lostFiles {
		b.fail("job %d restarts, but %s has lost nothing", id, f.LostShuffleServer)
	}
	if !j.needsHeld() {
		b.fail("job %d restarts for the loss of %s, but needs no held output", id, f.LostShuffleServer)
	}
}

// checkMigration checks that a ready shuffle server with a closed port can migrate its outputs before its job restarts.
func (b *checker) checkMigration(l *leader, f *facts.JobRestarted) {
	job := plan.JobID(f.Job)
	to := l.links[plan.WorkerID(f.LostShuffleServer)]
	holdsBehindClosedPort := to != nil && to.worker.portClosed && len(to.worker.filesOf(job)) > 0
	if !holdsBehindClosedPort || b.misses[job] >= 2 {
		return
	}
	if v, _ := l.ledger.Worker(to.worker.id, 0); v.Attached && v.Worker.State() == pb.WorkerState_WORKER_STATE_READY {
		b.fail("job %d restarts before %s could migrate its outputs", job, f.LostShuffleServer)
	}
}

// checkHeld updates the model for a finished range whose output may be on a worker.
func (b *checker) checkHeld(j *jobModel, f *facts.RangeDone) {
	if f.Output.GetShuffleServer() == nil {
		return
	}
	b.w.note("held output")
	if j.lostShuffleServers >= 2 || j.before != nil || !j.def.settings.Restartable {
		b.fail("%v is held, but its job can't start again", plan.RangeOf(f.Range))
	}
	j.stages[f.Range.Stage-1].held = true
	// A job that has lost one shuffle server rarely loses another by chance.
	if j.lostShuffleServers == 1 {
		b.w.note("held output after a restart")
		b.w.harm(f.Output.ShuffleServer, 0.1)
	}
}

// needsHeld reports whether the job's remaining work depends on outputs that are held on workers. It checks
// whether any stage, from the first incomplete stage on, has written or reads such outputs.
func (j *jobModel) needsHeld() bool {
	first := slices.IndexFunc(j.stages, func(t stageModel) bool { return !t.complete() })
	for n := first; n >= 0 && n < len(j.stages); n++ {
		isHeld := func(stage uint32) bool { return j.stages[stage-1].held }
		if j.stages[n].held ||
			slices.ContainsFunc(readsOf(j.plan, n+1), func(r *workpb.Read) bool { return slices.ContainsFunc(r.Stages, isHeld) }) {
			return true
		}
	}
	return false
}

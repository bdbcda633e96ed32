package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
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
	migrated   map[model.JobID]bool
}

// makeShuffleServers replaces the jobs by queries with exchanges, and lets most workers keep their outputs.
func (w *world) makeShuffleServers() {
	w.params.large = 1
	w.params.ledger.MinMultiSlotStageBytes = 0
	for n, c := range w.clients {
		for !c.def.settings.IsRestartable || !slices.ContainsFunc(c.def.plan.Stages, model.HasKeySortedOutput) || len(c.def.flaws) > 0 {
			c.def = w.drawJob(n)
		}
		c.def.settings.ReadOnce = c.def.settings.ReadOnce || w.chance(0.5)
	}
	for len(w.workers) < 5 { // so that partners remain after a loss
		w.addWorker(2)
	}
	for _, k := range w.workers {
		k.holds = w.chance(0.9)
		k.portClosed = w.chance(0.1)
	}
}

// harmShuffleServer may inject a fault into the shuffle server of an attempt's input, or into the leader. Faults at random times
// would rarely hit an exchange.
func (w *world) harmShuffleServer(a *attempt) {
	if len(a.Inputs) > 0 && a.Inputs[0].ShuffleServer != nil {
		w.harm(a.Inputs[0].ShuffleServer, 0.2)
	}
}

// killBothCopies kills an output's producer and its partner at once, with the given probability.
func (w *world) killBothCopies(o *workpb.Output, chance float64) {
	if w.params.faultless || w.params.steady || !w.fails(chance) {
		return
	}
	w.after(0, func() {
		for _, server := range state.OutputShuffleServers(o) {
			if k := w.workerAt(server); k.alive && w.faulty {
				k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
			}
		}
	})
}

// harm kills, freezes or drains a shuffle server, or kills the leader, with the given probability.
func (w *world) harm(shuffleServer *workpb.ShuffleServer, chance float64) {
	if w.params.faultless || w.params.steady || !w.fails(chance) {
		return
	}
	k := w.workerAt(shuffleServer)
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

// exchangeAddress returns the address that the worker announces.
func (k *worker) exchangeAddress() string {
	if !k.holds {
		return ""
	}
	return k.address()
}

// workerAt returns the machine of a shuffle server.
func (w *world) workerAt(server *workpb.ShuffleServer) *worker {
	return w.workers[slices.IndexFunc(w.workers, func(k *worker) bool { return k.address() == server.Address })]
}

func (k *worker) mayKeep(job model.JobID) bool {
	return k.alive && !k.machine.IsDraining() && !k.migrated[job]
}

// save writes an attempt's object to the disks of the worker and its partner, or else to the store.
func (k *worker) save(a *attempt, out *workpb.Output, data []byte) {
	if a.Partner == nil || !k.mayKeep(a.Range.Job) {
		k.w.store.outputs[out.Object] = data
		return
	}
	partner := k.w.workerAt(a.Partner)
	if partner.portClosed || partner.frozen || !partner.alive {
		a.unreachablePartner = a.Partner
	}
	if a.unreachablePartner != nil || !partner.mayKeep(a.Range.Job) {
		k.w.store.outputs[out.Object] = data
		return
	}

	k.w.held[out.Object] = data
	k.addFile(out.Object)
	out.ShuffleServer = &workpb.ShuffleServer{Address: k.address(), Incarnation: k.incarnation}
	// A faulty or older worker reports without a complete second copy, which the ledger must refuse.
	skipsCopy := k.w.fails(0.05) || a.Kind == model.KindMerge && k.w.chance(0.4)
	if skipsCopy && !k.w.params.faultless && !k.w.params.steady {
		return
	}
	partner.addFile(out.Object)
	out.Partner = a.Partner
	k.w.harm(a.Partner, 0.02)
}

func (k *worker) addFile(object string) {
	k.files[object] = true
	if len(k.files) == 1 {
		k.step(session.LocalOutputsChanged{HasLocalOutputs: true})
	}
}

// hasLastCopy reports whether the worker has an output that exists nowhere else.
func (k *worker) hasLastCopy() bool {
	return slices.ContainsFunc(k.filesOf(0), func(object string) bool {
		hasCopy := func(other *worker) bool { return other != k && other.alive && other.files[object] }
		return k.w.store.outputs[object] == nil && !slices.ContainsFunc(k.w.workers, hasCopy)
	})
}

// repair sends a Repair order to a worker, which uploads the output after a delay.
func (l *leader) repair(o ledger.RepairOutput) {
	to := l.links[o.Worker]
	if to == nil || to.session != session.Number(o.Session) {
		return
	}
	to.reach(func() {
		to.worker.later(l.w.between(0, 500*time.Millisecond), func() {
			if to.worker.files[o.Object] {
				l.w.store.outputs[o.Object] = l.w.held[o.Object]
			}
		})
	})
}

// dropHeld deletes outputs from the worker's disk. The worker's session learns of this a moment later, as it does
// in the real agent.
func (k *worker) dropHeld(objects ...string) {
	had := len(k.files)
	for _, object := range objects {
		delete(k.files, object)
	}
	if had > len(k.files) {
		k.later(0, func() { k.step(session.LocalOutputsChanged{HasLocalOutputs: len(k.files) > 0}) })
	}
}

// filesOf returns the worker's files of a job, or of all jobs if the ID is 0.
func (k *worker) filesOf(job model.JobID) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(k.files)), func(object string) bool {
		return job != 0 && model.JobID(output.JobOf(object)) != job
	})
}

// upload moves the files of a job to the store after a delay.
func (k *worker) upload(job model.JobID, then func()) {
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
func (l *leader) migrate(o ledger.MigrateOutputs) {
	to := l.links[o.Worker]
	if to == nil || to.session != session.Number(o.Session) {
		return
	}
	to.reach(func() {
		to.worker.migrated[o.Job] = true
		to.worker.upload(o.Job, func() {
			to.send(func() { l.step(ledger.OutputsMigrated{Worker: o.Worker, Session: o.Session, Job: o.Job}) })
		})
	})
}

// canFetch reports whether the worker can read an object from a shuffle server.
func (k *worker) canFetch(object string, server *workpb.ShuffleServer) bool {
	from := k.w.workerAt(server)
	reachable := from == k || !from.portClosed && !from.frozen
	return from.alive && reachable && from.files[object]
}

// missedShuffleServers returns the workers that hold inputs of an attempt, but that k can't fetch them from. The list
// goes into Outcome.unreachable_shuffle_servers.
func (k *worker) missedShuffleServers(a *attempt) (missed []string) {
	inputs := a.Inputs
	for _, table := range a.TableOutputs {
		inputs = slices.Concat(inputs, table.Outputs)
	}
	for _, o := range inputs {
		servers := state.OutputShuffleServers(o)
		hasCopy := func(server *workpb.ShuffleServer) bool { return k.canFetch(o.Object, server) }
		if k.w.store.outputs[o.Object] != nil || slices.ContainsFunc(servers, hasCopy) {
			continue
		}
		for _, server := range servers {
			missed = append(missed, server.Worker)
		}
	}
	return missed
}

// checkLoss checks a job that restarts because every copy of an output is lost. This may happen only twice, and only if
// the client has not received any rows. A shuffle server's closed port or drain doesn't count as a loss.
func (b *checker) checkLoss(id model.JobID, f *facts.JobRestarted) {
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

// checkMigration checks that a job restarts only after a second reader has missed an output.
func (b *checker) checkMigration(f *facts.JobRestarted) {
	if f.LostShuffleServer != "" && b.misses[model.JobID(f.Job)] < 2 {
		b.fail("job %d restarts before %s could migrate its outputs", f.Job, f.LostShuffleServer)
	}
}

// checkCopies checks a decision's partners, and that no output is left with one copy unless its repair was ordered.
func (b *checker) checkCopies(l *leader, d *ledger.Decision) {
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.RepairOutput:
			l.repairs = append(l.repairs, o)
		case ledger.Grant:
			b.checkPartner(l, o)
		}
	}
	for _, o := range d.DeferredOrders {
		o, is := o.(ledger.DropShuffleCopy)
		if is && l.ledger.State().HoldsPartnerCopyOfOutput(o.Worker, o.Range, output.Name(o.Range.Proto(), o.Fence.Proto())) {
			b.fail("the copy of %v is dropped, but its attempt has won", o.Range)
		}
	}
	for _, job := range l.ledger.State().Jobs {
		for o := range job.LocalOutputs() {
			// A client's polls would rarely fall into this short time.
			if !job.Phase.HasEnded() && job.ResultStage() != nil && !job.MayRestartOnShuffleLoss() {
				b.fail("a client could get rows of job %d, which still needs its shuffle servers", job.ID)
			}
			if o.Partner != nil && !job.Phase.HasEnded() {
				b.checkRepair(l, o.Object, o.ShuffleServer, o.Partner)
				b.checkRepair(l, o.Object, o.Partner, o.ShuffleServer)
			}
		}
	}
}

// checkPartner checks that both copies share a host only if no other host could run the job.
func (b *checker) checkPartner(l *leader, g ledger.Grant) {
	if g.Lease.Partner == nil {
		return
	}
	producer, _ := l.ledger.WorkerView(g.Worker, 0)
	if b.w.workerAt(g.Lease.Partner).host() != producer.Host {
		return
	}
	for _, other := range l.ledger.WorkerViews(0) {
		isEquivalent := maps.Equal(other.Labels, producer.Labels) && slices.Equal(other.Processors, producer.Processors) &&
			other.GPUs == producer.GPUs
		if other.IsReady() && isEquivalent && other.Host != producer.Host {
			b.fail("both copies of %v are on %s, although %s is ready", model.RangeFromProto(g.Lease.Range), producer.Host, other.Host)
		}
	}
}

// checkRepair checks that a survivor was asked for a repair in its current session, if the leader has forgotten the
// other worker or has seen its new process.
func (b *checker) checkRepair(l *leader, object string, survivor, other *workpb.ShuffleServer) {
	v, isKnown := l.ledger.WorkerView(model.WorkerID(other.Worker), 0)
	if isKnown && (!v.IsAttached || v.Incarnation == other.Incarnation) {
		return
	}
	id := model.WorkerID(survivor.Worker)
	v, isKnown = l.ledger.WorkerView(id, 0)
	hasCopy := isKnown && v.IsAttached && v.Incarnation == survivor.Incarnation
	if hasCopy && !slices.Contains(l.repairs, ledger.RepairOutput{Worker: id, Session: v.Worker.Session, Object: object}) {
		b.fail("%s has the last copy of %s, but was not asked to repair it", id, object)
	}
}

// checkHeld updates the model for a finished range whose output may be on a worker.
func (b *checker) checkHeld(j *jobModel, f *facts.RangeDone) {
	if f.Output.GetShuffleServer() == nil {
		return
	}
	b.w.note("held output")
	if f.Output.Partner == nil {
		b.fail("%v is accepted with a single copy", model.RangeFromProto(f.Range))
	}
	if j.lostShuffleServers >= 2 || j.before != nil || !j.def.settings.IsRestartable {
		b.fail("%v is held, but its job can't start again", model.RangeFromProto(f.Range))
	}
	j.stages[f.Range.Stage-1].held = true
	b.w.killBothCopies(f.Output, 0.15)
	// A job that has lost one output rarely loses another by chance.
	if j.lostShuffleServers == 1 {
		b.w.note("held output after a restart")
		b.w.killBothCopies(f.Output, 1)
	}
}

// needsHeld reports whether the job's remaining work depends on outputs that are held on workers. It checks
// whether any stage, from the first incomplete stage on, has written or reads such outputs.
func (j *jobModel) needsHeld() bool {
	first := slices.IndexFunc(j.stages, func(t stageModel) bool { return !t.complete() })
	for n := first; n >= 0 && n < len(j.stages); n++ {
		isHeld := func(stage uint32) bool { return j.stages[stage-1].held }
		if j.stages[n].held ||
			slices.ContainsFunc(readsOf(j.plan, n+1), func(r *workpb.StageRead) bool { return slices.ContainsFunc(r.Stages, isHeld) }) {
			return true
		}
	}
	return false
}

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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/worker/session"
)

// This file simulates shuffle outputs that stay on workers' disks, and has the checker's rules for them. A worker that
// serves such outputs is a shuffle server. The life of an output is as follows:
//
//  1. Its producer writes it to its own disk and to a partner's, or to the store if that fails (saveOutputObject).
//  2. Readers fetch it from either copy, and report the servers if they reach neither (unreachableInputServers).
//  3. If one copy is lost, the leader orders the survivor to upload the other to the store, which is called a repair.
//     It can also order a worker to migrate all outputs of a job to the store.
//  4. If both copies are lost, the job restarts, which it may do twice (checkRestartOnShuffleLoss).

// shuffleServerState is a worker's state as a shuffle server.
type shuffleServerState struct {
	keepsLocalOutputs bool // it keeps eligible outputs on its own disk
	isPortClosed      bool // other workers can't reach it
	localOutputs      map[string]bool
	migratedJobs      map[model.JobID]bool
}

// setUpShuffleServers replaces the jobs by queries with exchanges, and lets most workers keep their outputs.
func (w *world) setUpShuffleServers() {
	w.params.objectOutputChance = 1
	w.params.ledger.MinMultiSlotStageBytes = 0
	for n, c := range w.clients {
		for !c.def.settings.IsRestartable || !slices.ContainsFunc(c.def.plan.Stages, model.HasKeySortedOutput) ||
			len(c.def.poisonRecords) > 0 {
			c.def = w.drawJob(n)
		}
		c.def.settings.ReadOnce = c.def.settings.ReadOnce || w.chance(0.5)
	}
	for len(w.workers) < 5 { // so that partners remain after a loss
		w.addWorker(2)
	}
	for _, k := range w.workers {
		k.keepsLocalOutputs = w.chance(0.9)
		k.isPortClosed = w.chance(0.1)
	}
}

// maybeDisruptInputServer may inject a fault into the shuffle server of an attempt's input, or into the leader. Faults
// at random times would rarely hit an exchange.
func (w *world) maybeDisruptInputServer(a *attempt) {
	if len(a.Inputs) > 0 && a.Inputs[0].ShuffleServer != nil {
		w.maybeDisruptShuffleServer(a.Inputs[0].ShuffleServer, 0.2)
	}
}

// maybeKillBothCopies kills an output's producer and its partner at once, with the given probability.
func (w *world) maybeKillBothCopies(o *workpb.Output, chance float64) {
	if w.setup == SetupAimedFaults {
		chance = 1
	}
	if w.params.hasOnlyDataFaults || w.params.hasSingleFaultKind || !w.faultOccurs(chance) {
		return
	}
	w.scheduleAfter(0, func() {
		for _, server := range state.OutputShuffleServers(o) {
			if k := w.workerForShuffleServer(server); k.isAlive && w.faultsEnabled {
				k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
			}
		}
	})
}

// maybeDisruptShuffleServer kills, freezes or drains a shuffle server, or kills the leader, with the given probability.
func (w *world) maybeDisruptShuffleServer(shuffleServer *workpb.ShuffleServer, chance float64) {
	if w.params.hasOnlyDataFaults || w.params.hasSingleFaultKind || !w.faultOccurs(chance) {
		return
	}
	k := w.workerForShuffleServer(shuffleServer)
	w.scheduleAfter(w.randDuration(0, 100*time.Millisecond), func() {
		switch fault := w.randInt(0, 4); {
		case !w.faultsEnabled || !k.isAlive:
		case fault == 0:
			w.freezeWorker(k)
		case fault == 1:
			w.drainWorker(k)
		case fault == 2:
			w.killRandomCoordinator()
		default:
			k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
		}
	})
}

// shuffleAddress is where a worker serves its outputs.
func (k *worker) shuffleAddress() string { return fmt.Sprintf("10.0.0.%d:1", k.index) }

// advertisedShuffleAddress returns the address that the worker announces.
func (k *worker) advertisedShuffleAddress() string {
	if !k.keepsLocalOutputs {
		return ""
	}
	return k.shuffleAddress()
}

// workerForShuffleServer returns the machine of a shuffle server.
func (w *world) workerForShuffleServer(server *workpb.ShuffleServer) *worker {
	return w.workers[slices.IndexFunc(w.workers, func(k *worker) bool { return k.shuffleAddress() == server.Address })]
}

func (k *worker) mayKeepLocalOutputs(job model.JobID) bool {
	return k.isAlive && !k.sessionMachine.IsDraining() && !k.migratedJobs[job]
}

// saveOutputObject writes an attempt's object to the disks of the worker and its partner, or else to the store.
func (k *worker) saveOutputObject(a *attempt, out *workpb.Output, data []byte) {
	if a.Partner == nil || !k.mayKeepLocalOutputs(a.Range.Job) {
		k.w.store.outputs[out.Object] = data
		return
	}

	partner := k.w.workerForShuffleServer(a.Partner)
	if partner.isPortClosed || partner.isFrozen || !partner.isAlive {
		a.unreachablePartner = a.Partner
	}
	if a.unreachablePartner != nil || !partner.mayKeepLocalOutputs(a.Range.Job) {
		k.w.store.outputs[out.Object] = data
		return
	}

	k.w.workerLocalOutputs[out.Object] = data
	k.addLocalOutput(out.Object)
	out.ShuffleServer = &workpb.ShuffleServer{Address: k.shuffleAddress(), Incarnation: k.incarnation}
	// A faulty worker reports without a complete second copy, which the ledger must refuse.
	skipsCopy := k.w.faultOccurs(0.05) || a.Kind == model.KindMerge && k.w.chance(0.4)
	if skipsCopy && !k.w.params.hasOnlyDataFaults && !k.w.params.hasSingleFaultKind {
		return
	}
	partner.addLocalOutput(out.Object)
	out.Partner = a.Partner
	k.w.maybeDisruptShuffleServer(a.Partner, 0.02)
}

func (k *worker) addLocalOutput(object string) {
	k.localOutputs[object] = true
	if len(k.localOutputs) == 1 {
		k.stepSession(session.LocalOutputsChanged{HasLocalOutputs: true})
	}
}

// hasLastCopyOfOutput reports whether the worker has an output that exists nowhere else.
func (k *worker) hasLastCopyOfOutput() bool {
	return slices.ContainsFunc(k.localOutputsOfJob(0), func(object string) bool {
		hasCopy := func(other *worker) bool { return other != k && other.isAlive && other.localOutputs[object] }
		return k.w.store.outputs[object] == nil && !slices.ContainsFunc(k.w.workers, hasCopy)
	})
}

// sendRepairOrder sends a RepairOutput order to a worker, which uploads the output after a delay.
func (l *leader) sendRepairOrder(o ledger.RepairOutput) {
	to := l.connsByWorker[o.Worker]
	if to == nil || to.session != session.Number(o.Session) {
		return
	}
	to.runAtWorker(func() {
		to.worker.scheduleInProcess(l.w.randDuration(0, 500*time.Millisecond), func() {
			if to.worker.localOutputs[o.Object] {
				l.w.store.outputs[o.Object] = l.w.workerLocalOutputs[o.Object]
			}
		})
	})
}

// dropLocalOutputs deletes outputs from the worker's disk. The worker's session learns of this a moment later, as it
// does in the real agent.
func (k *worker) dropLocalOutputs(objects ...string) {
	had := len(k.localOutputs)
	for _, object := range objects {
		delete(k.localOutputs, object)
	}
	if had > len(k.localOutputs) {
		k.scheduleInProcess(0, func() { k.stepSession(session.LocalOutputsChanged{HasLocalOutputs: len(k.localOutputs) > 0}) })
	}
}

// localOutputsOfJob returns the worker's files of a job, or of all jobs if the ID is 0.
func (k *worker) localOutputsOfJob(job model.JobID) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(k.localOutputs)), func(object string) bool {
		return job != 0 && model.JobID(jobdata.JobIDFromName(object)) != job
	})
}

// uploadLocalOutputs moves the files of a job to the store after a delay.
func (k *worker) uploadLocalOutputs(job model.JobID, then func()) {
	k.scheduleInProcess(k.w.randDuration(0, 500*time.Millisecond), func() {
		files := k.localOutputsOfJob(job)
		for _, object := range files {
			k.w.store.outputs[object] = k.w.workerLocalOutputs[object]
		}
		k.dropLocalOutputs(files...)
		then()
	})
}

// sendMigrateOrder sends a MigrateOutputs order to a worker, and passes the worker's response to the ledger.
func (l *leader) sendMigrateOrder(o ledger.MigrateOutputs) {
	to := l.connsByWorker[o.Worker]
	if to == nil || to.session != session.Number(o.Session) {
		return
	}
	to.runAtWorker(func() {
		to.worker.migratedJobs[o.Job] = true
		to.worker.uploadLocalOutputs(o.Job, func() {
			to.runAtLeader(func() { l.stepIfLeader(ledger.OutputsMigrated{Worker: o.Worker, Session: o.Session, Job: o.Job}) })
		})
	})
}

// canFetch reports whether the worker can read an object from a shuffle server.
func (k *worker) canFetch(object string, server *workpb.ShuffleServer) bool {
	from := k.w.workerForShuffleServer(server)
	reachable := from == k || !from.isPortClosed && !from.isFrozen
	return from.isAlive && reachable && from.localOutputs[object]
}

// unreachableInputServers returns the workers that hold inputs of an attempt, but that k can't fetch them from. The
// list goes into Outcome.unreachable_shuffle_servers.
func (k *worker) unreachableInputServers(a *attempt) (missed []string) {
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

// checkRestartOnShuffleLoss checks a job that restarts because every copy of an output is lost. This may happen only
// twice, and only if the client has not received any rows. A shuffle server's closed port or drain doesn't count as a
// loss.
func (ck *checker) checkRestartOnShuffleLoss(id model.JobID, f *facts.JobRestarted) {
	j := ck.jobs[id]
	j.shuffleLossCount++
	ck.w.recordEvent(fmt.Sprint("lost shuffle server ", j.shuffleLossCount))
	if j.shuffleLossCount > 2 || j.stagesBeforeRetry != nil || ck.w.clients[j.def.clientIndex].resultReadPosition > 0 {
		ck.reportViolation("job %d restarts for the loss of %s, but is not allowed to", id, f.LostShuffleServer)
	}
	if ck.w.params.hasOnlyDataFaults && !ck.w.hasLostLastCopy {
		ck.reportViolation("job %d restarts, but %s has lost nothing", id, f.LostShuffleServer)
	}
	if !j.needsWorkerLocalOutputs() {
		ck.reportViolation("job %d restarts for the loss of %s, but needs no held output", id, f.LostShuffleServer)
	}
}

// checkRestartAfterTwoMisses checks that a job restarts only after a second reader has missed an output.
func (ck *checker) checkRestartAfterTwoMisses(f *facts.JobRestarted) {
	if f.LostShuffleServer != "" && ck.shuffleMissesByJob[model.JobID(f.Job)] < 2 {
		ck.reportViolation("job %d restarts before %s could migrate its outputs", f.Job, f.LostShuffleServer)
	}
}

// checkShuffleCopies checks a decision's partners, and that no output is left with one copy unless its repair was
// ordered.
func (ck *checker) checkShuffleCopies(l *leader, d *ledger.Decision) {
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.RepairOutput:
			l.orderedRepairs = append(l.orderedRepairs, o)
		case ledger.Grant:
			ck.checkPartnerPlacement(l, o)
		}
	}

	for _, o := range d.DeferredOrders {
		o, is := o.(ledger.DropShuffleCopy)
		if is && l.ledger.State().HoldsPartnerCopyOfOutput(o.Worker, o.Range, jobdata.OutputName(o.Range.Proto(), o.Fence.Proto())) {
			ck.reportViolation("the copy of %v is dropped, but its attempt has won", o.Range)
		}
	}

	// Check the outputs that are still on workers.
	for _, job := range l.ledger.State().Jobs {
		for o := range job.LocalOutputs() {
			// A client's polls would rarely fall into this short time.
			if !job.Phase.HasEnded() && job.ResultStage() != nil && !job.MayRestartOnShuffleLoss() {
				ck.reportViolation("a client could get rows of job %d, which still needs its shuffle servers", job.ID)
			}
			if o.Partner != nil && !job.Phase.HasEnded() {
				ck.checkRepairOrdered(l, o.Object, o.ShuffleServer, o.Partner)
				ck.checkRepairOrdered(l, o.Object, o.Partner, o.ShuffleServer)
			}
		}
	}
}

// checkPartnerPlacement checks that both copies share a host only if no other host could run the job.
func (ck *checker) checkPartnerPlacement(l *leader, g ledger.Grant) {
	if g.Lease.Partner == nil {
		return
	}
	producer, _ := l.ledger.WorkerView(g.Worker, 0)
	if ck.w.workerForShuffleServer(g.Lease.Partner).host() != producer.Host {
		return
	}

	for _, other := range l.ledger.WorkerViews(0) {
		isEquivalent := maps.Equal(other.Labels, producer.Labels) && slices.Equal(other.Processors, producer.Processors) &&
			other.GPUs == producer.GPUs
		if other.IsReady() && isEquivalent && other.Host != producer.Host {
			ck.reportViolation("both copies of %v are on %s, although %s is ready", model.RangeFromProto(g.Lease.Range), producer.Host, other.Host)
		}
	}
}

// checkRepairOrdered checks that a survivor was asked for a repair in its current session, if the leader has forgotten
// the other worker or has seen its new process.
func (ck *checker) checkRepairOrdered(l *leader, object string, survivor, other *workpb.ShuffleServer) {
	v, isKnown := l.ledger.WorkerView(model.WorkerID(other.Worker), 0)
	if isKnown && (!v.IsAttached || v.Incarnation == other.Incarnation) {
		return
	}
	id := model.WorkerID(survivor.Worker)
	v, isKnown = l.ledger.WorkerView(id, 0)
	hasCopy := isKnown && v.IsAttached && v.Incarnation == survivor.Incarnation
	if hasCopy && !slices.Contains(l.orderedRepairs, ledger.RepairOutput{Worker: id, Session: v.Worker.Session, Object: object}) {
		ck.reportViolation("%s has the last copy of %s, but was not asked to repair it", id, object)
	}
}

// checkWorkerLocalOutput updates the model for a finished range whose output may be on a worker.
func (ck *checker) checkWorkerLocalOutput(j *jobModel, f *facts.RangeDone) {
	if f.Output.GetShuffleServer() == nil {
		return
	}
	ck.w.recordEvent("held output")
	if f.Output.Partner == nil {
		ck.reportViolation("%v is accepted with a single copy", model.RangeFromProto(f.Range))
	}
	if j.shuffleLossCount >= 2 || j.stagesBeforeRetry != nil || !j.def.settings.IsRestartable {
		ck.reportViolation("%v is held, but its job can't start again", model.RangeFromProto(f.Range))
	}

	j.stages[f.Range.Stage-1].hasWorkerLocalOutputs = true
	ck.w.maybeKillBothCopies(f.Output, 0.15)
	// A job that has lost one output rarely loses another by chance.
	if j.shuffleLossCount == 1 {
		ck.w.recordEvent("held output after a restart")
		ck.w.maybeKillBothCopies(f.Output, 1)
	}
}

// needsWorkerLocalOutputs reports whether the job's remaining work depends on outputs that are kept on workers. It
// checks whether any stage, from the first incomplete stage on, has written or reads such outputs.
func (j *jobModel) needsWorkerLocalOutputs() bool {
	first := slices.IndexFunc(j.stages, func(t stageModel) bool { return !t.isComplete() })
	for n := first; n >= 0 && n < len(j.stages); n++ {
		isHeld := func(stage uint32) bool { return j.stages[stage-1].hasWorkerLocalOutputs }
		if j.stages[n].hasWorkerLocalOutputs ||
			slices.ContainsFunc(stageReads(j.plan, n+1), func(r *workpb.StageRead) bool { return slices.ContainsFunc(r.Stages, isHeld) }) {
			return true
		}
	}
	return false
}

package ledger

import (
	"cmp"
	"maps"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An output that stays on its worker has a second copy on that worker's partner. This file
//
//  1. names the partner in each lease (chooseShufflePartner),
//  2. has the copies of losing attempts deleted (dropStaleShuffleCopies), and
//  3. has an output uploaded to the store when one of its copies is lost (uploadOutputIfCopyLost).
//
// The ledger doesn't track repairs. They follow from the logged outputs and from the workers that are alive, so a new
// leader orders the same ones, and a worker skips those that it has already made.

// chooseShufflePartner returns the partner for a worker's lease, or nil if the output must go to the store.
func (l *Ledger) chooseShufflePartner(stage *stage, worker *workers.Worker) *workpb.ShuffleServer {
	if !acceptsShuffleCopies(worker) || !stage.job.MayKeepOutputsOnWorkers(stage.index) {
		return nil
	}

	group := stage.group
	if group.partnersComputedAtVersion != l.fleet.ReadyWorkersVersion {
		group.shufflePartnersByWorker = assignPartners(group.members)
		group.partnersComputedAtVersion = l.fleet.ReadyWorkersVersion
	}

	partner := group.shufflePartnersByWorker[worker.ID]
	// After a failover, the workers that have yet to attach may be on other hosts.
	if partner == nil || partner.Host == worker.Host && len(l.workersAwaitedAfterFailover) > 0 {
		return nil
	}
	return &workpb.ShuffleServer{Worker: string(partner.ID), Address: partner.ExchangeAddress, Incarnation: partner.Incarnation}
}

func acceptsShuffleCopies(worker *workers.Worker) bool {
	return worker.ExchangeAddress != "" && !worker.RefusesShuffleCopies && worker.IsReady()
}

// assignPartners returns each worker's partner, which is on another host unless all members share one.
//
// The workers form a ring in the order of their hosts, and the partner is as many places ahead as the largest host has
// workers. For example, a1 a2 b1 c1 have the partners b1 c1 a1 a2. Each worker therefore receives the copies of exactly
// one other, unless a host has more than half of the workers. Fixed pairs also survive more simultaneous losses than
// changing ones, where any two workers would share some output.
func assignPartners(members []*workers.Worker) map[model.WorkerID]*workers.Worker {
	hasSeveralHosts := slices.ContainsFunc(members, func(w *workers.Worker) bool { return w.Host != members[0].Host })
	failureDomain := func(w *workers.Worker) string {
		if hasSeveralHosts {
			return w.Host
		}
		return string(w.ID)
	}
	ring := slices.DeleteFunc(slices.Clone(members), func(w *workers.Worker) bool { return !acceptsShuffleCopies(w) })
	slices.SortFunc(ring, func(a, b *workers.Worker) int {
		return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.ID, b.ID))
	})

	domainSizes := map[string]int{}
	domainEnds := map[string]int{}
	distance := 0
	for i, worker := range ring {
		domain := failureDomain(worker)
		domainSizes[domain]++
		domainEnds[domain] = i + 1
		distance = max(distance, domainSizes[domain])
	}

	partners := map[model.WorkerID]*workers.Worker{}
	for i, worker := range ring {
		domain := failureDomain(worker)
		if others := len(ring) - domainSizes[domain]; others > 0 {
			offset := (i + distance - domainEnds[domain]) % others // never wraps around into the worker's own domain
			partners[worker.ID] = ring[(domainEnds[domain]+offset)%len(ring)]
		}
	}
	return partners
}

// suspendShuffleServer handles a worker that is alive, but to which an attempt could not connect, usually because of a
// firewall. Readers would wait for that worker in every stage, so it must move its outputs to the store, after which
// it refuses copies for a while. The job continues meanwhile, because each of those outputs has another copy.
func (l *Ledger) suspendShuffleServer(lease *lease, unreachable *workpb.ShuffleServer) {
	worker := l.attachedShuffleServer(unreachable)
	if worker == nil || !acceptsShuffleCopies(worker) || !worker.HasLiveSession(l.now) {
		return
	}
	// An attempt may accuse only its own partner, or a worker that holds outputs of its job.
	job := lease.batch.stage.job
	if unreachable.Worker != lease.shufflePartner.GetWorker() && !job.ShuffleServers()[worker.ID] {
		return
	}

	l.fleet.SetRefusesShuffleCopies(worker, true)
	l.emit(MigrateOutputs{Worker: worker.ID, Session: worker.Session, Job: job.ID, ReportedBy: lease.worker.ID})
}

// unclaimedShuffleCopy is a copy that an ended lease may have left with its partner. It must stay for as long as a late
// outcome of that lease could be accepted.
type unclaimedShuffleCopy struct {
	DropShuffleCopy
	kind model.LeaseKind
}

func (j *job) recordUnclaimedShuffleCopy(lease *lease) {
	wroteNoObject := model.IsSuccess(lease.outcome.GetClass()) && lease.outcome.Output.GetObject() == ""
	if lease.shufflePartner != nil && !wroteNoObject {
		drop := DropShuffleCopy{Worker: model.WorkerID(lease.shufflePartner.Worker), Range: lease.batch.inputRange(), Fence: lease.fence}
		j.unclaimedShuffleCopies = append(j.unclaimedShuffleCopies, unclaimedShuffleCopy{DropShuffleCopy: drop, kind: lease.kind})
	}
}

// keepAndRepairShuffleCopy keeps the partner's copy of an accepted output, and repairs the output if a copy is already
// lost.
func (l *Ledger) keepAndRepairShuffleCopy(job *job, o *workpb.Outcome) {
	if o.Output.GetShuffleServer() != nil {
		l.jobsWithLocalOutputs[job] = true
	}
	if o.Output.GetPartner() == nil {
		return
	}
	fence := model.FenceFromProto(o.Fence)
	isAccepted := func(c unclaimedShuffleCopy) bool { return c.Fence == fence }
	job.unclaimedShuffleCopies = slices.DeleteFunc(job.unclaimedShuffleCopies, isAccepted)
	l.uploadOutputIfCopyLost(o.Output) // the partner may have died since it acknowledged the copy
}

// dropStaleShuffleCopies deletes the copies of attempts that can no longer win. Their producers can't be relied on to
// do that, because they may be dead.
func (l *Ledger) dropStaleShuffleCopies(job *job) {
	undecided := job.unclaimedShuffleCopies[:0]
	for _, c := range job.unclaimedShuffleCopies {
		if l.staleAttemptReason(c.Fence, c.kind, c.Range) == "" {
			undecided = append(undecided, c)
		} else {
			l.emitWhenDurable(c.DropShuffleCopy)
		}
	}
	job.unclaimedShuffleCopies = undecided
}

// repairWorkerShuffleCopies checks the outputs that name a worker. It is called when the worker is gone, and also when
// it attaches, because it may be a new process, or a survivor that has missed an order.
func (l *Ledger) repairWorkerShuffleCopies(id model.WorkerID) {
	for _, job := range slices.SortedFunc(maps.Keys(l.jobsWithLocalOutputs), compareJobIDs) {
		l.visitCount++
		for o := range job.LocalOutputs() {
			if o.ShuffleServer.Worker == string(id) || o.Partner.GetWorker() == string(id) {
				l.uploadOutputIfCopyLost(o)
			}
		}
	}
}

// uploadOutputIfCopyLost asks for the remaining copy of an output to be uploaded, if the other one is lost. If both are
// lost, the output may be in the store already, so only a reader can tell whether the job must restart.
func (l *Ledger) uploadOutputIfCopyLost(o *workpb.Output) {
	if producer := l.attachedShuffleServer(o.ShuffleServer); producer != nil && l.mayHaveLostShuffleCopies(o.Partner) {
		l.emit(RepairOutput{Worker: producer.ID, Session: producer.Session, Object: o.Object})
	}
	if partner := l.attachedShuffleServer(o.Partner); partner != nil && l.mayHaveLostShuffleCopies(o.ShuffleServer) {
		l.emit(RepairOutput{Worker: partner.ID, Session: partner.Session, Object: o.Object})
	}
}

// attachedShuffleServer returns a shuffle server's worker, or nil unless the same process is still attached.
func (l *Ledger) attachedShuffleServer(server *workpb.ShuffleServer) *workers.Worker {
	worker := l.fleet.Get(model.WorkerID(server.GetWorker()))
	if worker == nil || !worker.IsAttached || worker.Incarnation != server.GetIncarnation() {
		return nil
	}
	return worker
}

// mayHaveLostShuffleCopies reports whether a shuffle server is forgotten, dead, or replaced by a new process. It is
// also true for a worker that drains or refuses copies, which may discard those whose outputs have not been accepted
// yet.
func (l *Ledger) mayHaveLostShuffleCopies(server *workpb.ShuffleServer) bool {
	worker := l.fleet.Get(model.WorkerID(server.GetWorker()))
	if worker == nil || !worker.IsAttachedOrMayReturn || worker.IsDead(l.now) {
		return true
	}
	isReplaced := worker.Session != 0 && worker.Incarnation != server.GetIncarnation()
	return isReplaced || worker.IsDraining || worker.RefusesShuffleCopies
}

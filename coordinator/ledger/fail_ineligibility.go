package ledger

import (
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
)

// ineligibility keeps a worker from a batch or a stage, because it lacks a file, a program or room. The pause of a stream's
// failed executor is an ineligibility too.
type ineligibility struct {
	worker model.WorkerID
	host   string
	// pool is the worker's pool, or nil. The pool's other workers may have the same ineligibility.
	pool *pool
	// An ineligibility lasts from since to until. If until is Never, it ends with the worker's process of this incarnation.
	since, until model.Time
	incarnation  uint64
	class        model.OutcomeClass // the class of the failure that has shown the ineligibility
	reason       string
	causes       []*pb.Note
}

func (x *ineligibility) applies(worker *workers.Worker, now model.Time) bool {
	if x.worker != worker.ID {
		return false
	}
	if x.until == model.Never {
		return x.incarnation == worker.Incarnation
	}
	return now < x.until
}

type ineligibilities []ineligibility

// find returns the ineligibility that applies to a worker now, or nil.
func (list ineligibilities) find(worker *workers.Worker, now model.Time) *ineligibility {
	for i := range list {
		if x := &list[i]; x.applies(worker, now) {
			return x
		}
	}
	return nil
}

// add adds an ineligibility to the list. It replaces any earlier ineligibility of the same worker.
func (list *ineligibilities) add(x ineligibility) {
	*list = append(slices.DeleteFunc(*list, func(o ineligibility) bool { return o.worker == x.worker }), x)
}

// addIneligibility keeps a worker from a batch or its stage, if the failure shows that the worker lacks something.
func (l *Ledger) addIneligibility(batch *batch, worker *workers.Worker, e attemptError) {
	stage := batch.stage
	x := ineligibility{
		worker: worker.ID, host: worker.Host, pool: l.poolOf(worker), since: l.now, until: model.Never,
		incarnation: worker.Incarnation, class: e.class, reason: e.reason, causes: e.failure.GetNotes(),
	}
	switch e.class {
	case model.ClassIneligible:
		stage.ineligibilities.add(x)
	case model.ClassInputMissing:
		batch.ineligibilities.add(x)
		stage.blame.RecordMissingInput(worker.ID)
	case model.ClassDiskFull:
		x.until = l.now.Add(l.cfg.Fleet.LeaseDuration)
		batch.ineligibilities.add(x)
	}
}

// checkAllEligibility applies checkEligibility to all jobs in which a worker may lack something. Call it when a worker or a pool is
// no longer available.
func (l *Ledger) checkAllEligibility() {
	for _, id := range slices.Sorted(maps.Keys(l.blaming)) {
		for _, stage := range l.jobs[id].openStages {
			l.checkStageEligibility(stage)
		}
	}
}

func (l *Ledger) checkStageEligibility(stage *stage) {
	// Don't use range, because the list is emptied if the job ends.
	for i := 0; i < len(stage.batches.List); i++ {
		l.checkEligibility(stage.batches.List[i].Value)
	}
}

// checkEligibility handles a waiting batch for which every possible worker lacks something. If one of them lacks only room,
// the batch waits for that. Otherwise the job fails.
func (l *Ledger) checkEligibility(batch *batch) {
	if !batch.pending() || len(batch.ineligibilities)+len(batch.stage.ineligibilities) == 0 || l.hasCandidate(batch) {
		return
	}
	lacksRoom := func(x ineligibility) bool { return x.class == model.ClassDiskFull }
	switch {
	case !slices.ContainsFunc(batch.ineligibilities, lacksRoom):
		if l.fitPool(batch) == nil {
			l.failWithoutWorker(batch)
		}
	case !l.awaitsOtherHost(batch):
		batch.ineligibilities = slices.DeleteFunc(batch.ineligibilities, lacksRoom)
		l.newWork = true
		if batch.diskFull.class == model.ClassDiskFull {
			l.awaitRoom(batch)
		}
		l.checkEligibility(batch) // check again: the workers that lacked room may have left
	}
}

// hasCandidate reports whether any worker could run the batch, even one that is disconnected. A worker whose disk was too
// full for the batch doesn't count.
func (l *Ledger) hasCandidate(batch *batch) bool {
	return l.fleet.AnyWorker(func(worker *workers.Worker) bool {
		willAttach := l.isStartingHost(worker) && !batch.stage.group.plans
		reachable := worker.IsAttached || worker.IsExpected || willAttach
		takesWork := reachable && !worker.IsDraining && !worker.IsCordoned
		if !takesWork || batch.foundFull(worker) {
			return false
		}
		// Assume that a worker that has never attached can run the batch, because its processors are still
		// unknown.
		return worker.Session == 0 || l.whyIneligible(batch, worker).Kind == placement.OK
	})
}

// failWithoutWorker fails a job because no worker can run one of its batches.
func (l *Ledger) failWithoutWorker(batch *batch) {
	batch.lastErr = attemptError{class: model.ClassIneligible}
	if len(batch.ineligibilities) > 0 {
		batch.lastErr.class = model.ClassInputMissing
	}
	if l.cfg.InProcessWorker {
		l.failJobBy(batch, FailedPermanently)
		return
	}
	cause := note.NoEligibleWorker.New("reasons", describeUnfit(l.unfit(batch)))
	first := slices.Concat(batch.ineligibilities, batch.stage.ineligibilities)[0]
	l.failJobBy(batch, cause.Text, append([]*pb.Note{cause}, first.causes...)...)
}

package ledger

import (
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
)

// Some failures show only that one worker lacks something: a program, an input file or disk space. The ledger then
// marks that worker as ineligible for the stage or the batch, and tries the other workers. If none is left, the batch
// waits for disk space or for a pool to start a suitable worker, or else its job fails.

// ineligibility excludes a worker from a batch or a stage. The cooldown of a stream's failed executor is an
// ineligibility too.
type ineligibility struct {
	worker model.WorkerID
	host   string
	// pool is the worker's pool, or nil. The pool's other workers may have the same ineligibility.
	pool *pool
	// If expiresAt is Never, the ineligibility lasts until the worker restarts with another incarnation.
	startedAt, expiresAt model.Time
	incarnation          uint64
	class                model.OutcomeClass // the class of the failure that has shown the ineligibility
	reason               string
	causes               []*pb.Note
	// missingFilesView is set if the worker lacked one of the job's files, until another worker has succeeded.
	missingFilesView *fileView
}

func (e *ineligibility) appliesTo(worker *workers.Worker, now model.Time) bool {
	if e.worker != worker.ID {
		return false
	}
	if e.expiresAt == model.Never {
		return e.incarnation == worker.Incarnation
	}
	return now < e.expiresAt
}

type ineligibilityList []ineligibility

// findActive returns the ineligibility that applies to a worker now, or nil.
func (list ineligibilityList) findActive(worker *workers.Worker, now model.Time) *ineligibility {
	for i := range list {
		if entry := &list[i]; entry.appliesTo(worker, now) {
			return entry
		}
	}
	return nil
}

// put adds an ineligibility to the list. It replaces any earlier ineligibility of the same worker.
func (list *ineligibilityList) put(entry ineligibility) {
	*list = append(slices.DeleteFunc(*list, func(old ineligibility) bool { return old.worker == entry.worker }), entry)
}

// recordIneligibility excludes a worker from a batch or its stage, if the failure shows that the worker lacks
// something.
func (l *Ledger) recordIneligibility(batch *batch, worker *workers.Worker, attemptErr state.AttemptError) {
	stage := batch.stage
	entry := ineligibility{
		worker: worker.ID, host: worker.Host, pool: l.workerPool(worker), startedAt: l.now, expiresAt: model.Never,
		incarnation: worker.Incarnation, class: attemptErr.Class, reason: attemptErrorMessage(attemptErr),
		causes: attemptErr.Detail.GetNotes(), missingFilesView: viewIfFilesAreMissing(worker, attemptErr.Class, attemptErr.Detail),
	}

	switch attemptErr.Class {
	case model.ClassIneligible:
		stage.ineligibilities.put(entry)
	case model.ClassInputMissing:
		batch.ineligibilities.put(entry)
		stage.hostBlame.RecordMissingInput(worker.ID)
	case model.ClassDiskFull:
		entry.expiresAt = l.now.Add(l.cfg.Fleet.LeaseDuration)
		batch.ineligibilities.put(entry)
	}
}

// recheckAllEligibility applies failOrPauseIfIneligible to all jobs in which a worker may lack something. Call it when
// a worker or a pool is no longer available.
func (l *Ledger) recheckAllEligibility() {
	if l.repeatedOffers.isScheduled { // batches may have been waiting for that worker or pool
		l.needsOfferToAllWorkers = true
	}
	for _, id := range slices.Sorted(maps.Keys(l.jobsWithFailedAttempts)) {
		for _, stage := range l.liveJobs[id].openStages {
			l.recheckStageEligibility(stage)
		}
	}
}

func (l *Ledger) recheckStageEligibility(stage *stage) {
	// Don't use range, because the list is emptied if the job ends.
	for i := 0; i < len(stage.batches.List); i++ {
		l.failOrPauseIfIneligible(stage.batches.List[i].Value)
	}
}

// failOrPauseIfIneligible handles a waiting batch for which every possible worker lacks something. If one of them lacks
// only disk space, the batch waits for that. Otherwise the job fails.
func (l *Ledger) failOrPauseIfIneligible(batch *batch) {
	hasIneligibleWorkers := len(batch.ineligibilities)+len(batch.stage.ineligibilities) > 0
	if !batch.isPending() || !hasIneligibleWorkers || l.hasCandidateWorker(batch) {
		return
	}

	isDiskFull := func(x ineligibility) bool { return x.class == model.ClassDiskFull }
	if !slices.ContainsFunc(batch.ineligibilities, isDiskFull) {
		if l.firstEligiblePool(batch) == nil {
			l.failJobForNoEligibleWorker(batch)
		}
		return
	}
	if l.awaitsSecondHost(batch) {
		return
	}

	// Space may be freed, so make the workers with full disks eligible again, and retry them after a pause.
	batch.ineligibilities = slices.DeleteFunc(batch.ineligibilities, isDiskFull)
	l.needsOfferToAllWorkers = true
	if batch.diskFullErr.Class == model.ClassDiskFull {
		l.pauseForDiskSpace(batch)
	}
	l.failOrPauseIfIneligible(batch) // check again, because those workers may have left
}

// hasCandidateWorker reports whether any worker could run the batch, even one that is disconnected. A worker whose disk
// was too full for the batch doesn't count.
func (l *Ledger) hasCandidateWorker(batch *batch) bool {
	return l.fleet.AnyWorker(func(worker *workers.Worker) bool {
		willAttach := l.isSSHWorkerStillStarting(worker) && !batch.stage.group.isForPlanningWorker
		reachable := worker.IsAttached || worker.IsAttachedOrMayReturn || willAttach
		takesWork := reachable && !worker.IsDraining && !worker.IsCordoned
		if !takesWork || batch.hitFullDiskOn(worker) {
			return false
		}
		// Assume that a worker that has never attached can run the batch, because its processors are still unknown.
		return worker.Session == 0 || l.checkEligibility(batch, worker).Kind == placement.OK
	})
}

// failJobForNoEligibleWorker fails a job because no worker can run one of its batches.
func (l *Ledger) failJobForNoEligibleWorker(batch *batch) {
	lastErr := state.AttemptError{Class: model.ClassIneligible}
	if len(batch.ineligibilities) > 0 {
		lastErr.Class = model.ClassInputMissing
	}
	if l.cfg.InProcessWorker {
		l.failJobWithError(batch, lastErr, ReasonFailedPermanently)
		return
	}
	reasons := formatIneligibleWorkers(l.ineligibleWorkers(batch))
	all := slices.Concat(batch.ineligibilities, batch.stage.ineligibilities)
	first := all[0]
	// If every worker has found a modified file, the workers are not at fault.
	if !slices.ContainsFunc(all, func(x ineligibility) bool { return !note.IndicatesModifiedInput(x.causes) }) {
		l.failJobWithError(batch, lastErr, reasons, first.causes...)
		return
	}
	cause := note.NoEligibleWorker.New("reasons", reasons)
	l.failJobWithError(batch, lastErr, cause.Text, append([]*pb.Note{cause}, first.causes...)...)
}

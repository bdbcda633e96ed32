package attempt

import (
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Some steps are expensive to make, because they start processes or load tables, so the batches of a stage share one
// chain of steps. An attempt acquires the chain, which is built on first use, and releases it when it returns.
//
// To end a stage is to mark it, so that it closes as soon as no attempt uses it. Closing can be slow, and therefore
// happens outside the mutex. Meanwhile, the stage is listed as closing, so that the cleanup of its job can wait for it.

// stageCache caches the steps of stages between batches.
type stageCache struct {
	mu          sync.Mutex
	stagesByKey map[stageKey]*cachedStage
	// jobByClosingStage contains the stages whose steps are being closed, each with its job.
	jobByClosingStage map[*cachedStage]uint64
}

// stageKey identifies a cached list of steps: either a stage's own steps, or the steps that merge the stage's
// outputs.
type stageKey struct {
	job           uint64
	contextDigest string
	isMerge       bool
}

// cachedStage is the state that the batches of a stage share.
type cachedStage struct {
	job                *workpb.JobContext // the context from which the steps were made
	stepChain          []chain.PreparedStep
	sourceReader       *source.Reader // the source's reader, shared only if the job has no uploads
	upstreamReader     exchange.Reader
	instantFailures    processor.InstantFailures
	callFailures       failureHistory
	stageNumber        uint32        // the stage's number in the plan
	activeAttemptCount int           // the number of running attempts
	closeWhenIdle      bool          // the stage closes when its last attempt returns
	keepsProcessesWarm bool          // its processes keep running until the coordinator ends the stage
	closed             chan struct{} // set when the stage begins to close, and closed when it has
}

// canEvictFromCache reports whether the stage's steps may be closed early, because no attempt uses them and they keep
// no processes.
func (s *cachedStage) canEvictFromCache() bool {
	return s.activeAttemptCount == 0 && !s.keepsProcessesWarm
}

// acquireStage finds or makes the steps that a lease runs. The caller must release the result. If the plan is a graph,
// the method also closes the job's other idle stages. A graph may have many stages, and each of them may keep
// tables and indexes in memory.
func (r *Runner) acquireStage(lease *workpb.Lease, job *workpb.JobContext) (*cachedStage, error) {
	stageNumber := lease.GetRange().GetStage()
	stage, err := r.acquireCachedStage(job, lease.GetKind(), stageNumber)
	if err != nil {
		return nil, err
	}

	if len(job.GetStage().GetReads()) > 0 { // the plan is a graph
		r.stageCache.closeStagesWhenIdleIf(func(key stageKey, s *cachedStage) bool {
			return key.job == job.GetJob() && s.stageNumber != stageNumber && s.canEvictFromCache()
		})
	}
	return stage, nil
}

// acquireCachedStage counts one more attempt as using a stage, and first adds the stage to the cache if necessary.
func (r *Runner) acquireCachedStage(job *workpb.JobContext, kind pb.LeaseKind, stageNumber uint32) (*cachedStage, error) {
	cache := &r.stageCache
	key := stageKey{job: job.GetJob(), contextDigest: job.GetDigest(), isMerge: kind == pb.LeaseKind_LEASE_KIND_MERGE}
	cache.mu.Lock()
	defer cache.mu.Unlock()

	if cache.stagesByKey[key] == nil {
		cache.rekeyUpdatedStage(key, job, stageNumber)
	}
	if cache.stagesByKey[key] == nil {
		links, err := r.buildStepChain(job, key.isMerge)
		if err != nil {
			return nil, err
		}
		cache.stagesByKey[key] = &cachedStage{
			job:                job,
			stepChain:          links,
			sourceReader:       r.newSourceReader(job, nil),
			keepsProcessesWarm: !key.isMerge && resources.TotalsForStage(job.GetStage()).WarmProcessCount > 0,
		}
	}

	stage := cache.stagesByKey[key]
	stage.stageNumber = stageNumber
	stage.activeAttemptCount++
	stage.closeWhenIdle = endsLoopRound(job.GetStage())
	return stage, nil
}

// rekeyUpdatedStage looks for a cached stage whose context differs from the given one only because the job was updated,
// and moves it to the given key. The stage thereby keeps its processes, which may have spent minutes loading a model.
// The caller must hold the mutex.
func (s *stageCache) rekeyUpdatedStage(key stageKey, job *workpb.JobContext, stageNumber uint32) {
	for oldKey, stage := range s.stagesByKey {
		isSameStage := oldKey.job == key.job && oldKey.isMerge == key.isMerge && stage.stageNumber == stageNumber
		if isSameStage && differOnlyByUpdates(stage.job, job) {
			delete(s.stagesByKey, oldKey)
			s.stagesByKey[key] = stage
			return
		}
	}
}

func differOnlyByUpdates(a, b *workpb.JobContext) bool {
	withoutSpec := func(job *workpb.JobContext) *workpb.JobContext {
		job = proto.CloneOf(job)
		job.Spec = nil
		job.Digest = ""
		job.TraceParent = ""
		job.Overflow = nil
		return job
	}
	return proto.Equal(withoutSpec(a), withoutSpec(b)) && jobspec.DifferOnlyByUpdates(a.GetSpec(), b.GetSpec())
}

// endsLoopRound reports whether a stage ends a round of a loop. The steps of such a stage contain the round's number,
// so they can't be reused for another batch.
func endsLoopRound(stage *workpb.StagePlan) bool {
	return slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return s.GetRepeat() != nil })
}

// release ends an attempt's use of a stage. If the stage has ended and this was its last attempt, the stage closes.
func (s *stageCache) release(used *cachedStage) {
	s.mu.Lock()
	used.activeAttemptCount--
	ended := used.closeWhenIdle
	s.mu.Unlock()
	if ended {
		s.closeStagesWhenIdleIf(func(_ stageKey, open *cachedStage) bool { return open.closeWhenIdle })
	}
}

// EndStage closes the steps of a stage that is done, which ends their processes.
func (r *Runner) EndStage(job uint64, stageNumber uint32) {
	r.stageCache.closeStagesWhenIdleIf(func(key stageKey, s *cachedStage) bool { return key.job == job && s.stageNumber == stageNumber })
}

// closeStagesWhenIdleIf closes the stages that match. A stage that is in use closes when its last attempt returns.
func (s *stageCache) closeStagesWhenIdleIf(match func(stageKey, *cachedStage) bool) {
	err := s.closeStagesIf(func(key stageKey, open *cachedStage) bool {
		open.closeWhenIdle = open.closeWhenIdle || match(key, open)
		return open.closeWhenIdle && open.activeAttemptCount == 0
	})
	if err != nil {
		slog.Warn("a finished stage could not be closed", "error", err)
	}
}

// buildStepChain makes the steps of a stage, or the step that merges its outputs.
func (r *Runner) buildStepChain(job *workpb.JobContext, isMerge bool) ([]chain.PreparedStep, error) {
	stage := job.GetStage()
	steps := stage.GetSteps()
	if isMerge {
		if stage.GetCombine() == nil {
			return nil, processor.Fatal("stage %s has nothing to merge its outputs with", stage.GetName())
		}
		steps = []*workpb.Step{stage.GetCombine()}
	}

	links, err := chain.PrepareSteps(steps, func(step *workpb.Step) (processor.Step, error) { return r.NewStep(job, step) })
	if err != nil {
		return nil, errors.Join(err, chain.Close(links))
	}
	return links, nil
}

// closeStagesIf closes the stages for which shouldClose returns true. It calls shouldClose with the mutex held, but
// releases the mutex while the steps close, so that other attempts can start.
func (s *stageCache) closeStagesIf(shouldClose func(stageKey, *cachedStage) bool) error {
	var links []chain.PreparedStep
	closed := make(chan struct{})
	defer close(closed)

	s.mu.Lock()
	for key, open := range s.stagesByKey {
		if shouldClose(key, open) {
			delete(s.stagesByKey, key)
			open.closed = closed
			s.jobByClosingStage[open] = key.job
			links = append(links, open.stepChain...)
		}
	}
	s.mu.Unlock()

	err := chain.Close(links)

	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.jobByClosingStage, func(stage *cachedStage, _ uint64) bool { return stage.closed == closed })
	return err
}

// awaitClosingStages waits for the stages of a job that other goroutines are closing.
func (s *stageCache) awaitClosingStages(job uint64) {
	s.mu.Lock()
	closing := maps.Clone(s.jobByClosingStage)
	s.mu.Unlock()

	for stage, closingJob := range closing {
		if closingJob == job {
			<-stage.closed
		}
	}
}

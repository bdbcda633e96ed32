package attempt

import (
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// stages caches the steps of stages between batches, since some steps are expensive to make.
type stages struct {
	mu   sync.Mutex
	open map[stageKey]*stage
	// closing contains the stages whose steps are being closed, each with its job.
	closing map[*stage]uint64
}

// stageKey identifies a cached list of steps: either a stage's own steps, or the steps that merge the stage's
// outputs.
type stageKey struct {
	job    uint64
	digest string
	merge  bool
}

// stage is the state that the batches of a stage share.
type stage struct {
	links   []chain.Link
	source  *source.Reader // the source's reader, shared only if the job has no uploads
	outputs exchange.Reader
	futile  atomic.Int64  // consecutive records whose calls all failed instantly; see CallRules
	number  uint32        // the stage's number in the plan
	users   int           // the number of running attempts
	ended   bool          // the stage closes when its last attempt returns
	warm    bool          // its processes keep running until the coordinator ends the stage
	closed  chan struct{} // set when the stage begins to close, and closed when it has
}

// isSpare reports whether the stage's steps may be closed early, because no attempt uses them and they keep no
// processes.
func (s *stage) isSpare() bool { return s.users == 0 && !s.warm }

// stage finds or makes the steps that a lease runs. The caller must release the result. If the plan is a graph,
// the method also closes the job's other idle stages. A graph may have many stages, and each of them may keep
// tables and indexes in memory.
func (r *Runner) stage(lease *workpb.Lease, job *workpb.JobContext) (*stage, error) {
	number := lease.GetRange().GetStage()
	found, err := r.acquire(job, lease.GetKind(), number)
	if err == nil && len(job.GetStage().GetReads()) > 0 {
		r.stages.end(func(key stageKey, s *stage) bool {
			return key.job == job.GetJob() && s.number != number && s.isSpare()
		})
	}
	return found, err
}

func (r *Runner) acquire(job *workpb.JobContext, kind pb.LeaseKind, number uint32) (*stage, error) {
	s := &r.stages
	key := stageKey{job.GetJob(), job.GetDigest(), kind == pb.LeaseKind_LEASE_KIND_MERGE}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[key] == nil {
		links, err := r.links(job, key.merge)
		if err != nil {
			return nil, err
		}
		s.open[key] = &stage{links: links, source: r.reader(job, nil), warm: !key.merge && needs.Of(job.GetStage()).Warm > 0}
	}
	found := s.open[key]
	found.number = number
	found.users++
	found.ended = endsRound(job.GetStage())
	return found, nil
}

// endsRound reports whether a stage ends a round of a loop. The steps of such a stage contain the round's number,
// so they can't be reused for another batch.
func endsRound(stage *workpb.StagePlan) bool {
	return slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return s.GetRepeat() != nil })
}

func (s *stages) release(used *stage) {
	s.mu.Lock()
	used.users--
	ended := used.ended
	s.mu.Unlock()
	if ended {
		s.end(func(_ stageKey, open *stage) bool { return open.ended })
	}
}

// EndStage closes the steps of a stage that is done, which ends their processes.
func (r *Runner) EndStage(job uint64, number uint32) {
	r.stages.end(func(key stageKey, s *stage) bool { return key.job == job && s.number == number })
}

// end closes the stages that match. A stage that is in use closes when its last attempt returns.
func (s *stages) end(match func(stageKey, *stage) bool) {
	err := s.close(func(key stageKey, open *stage) bool {
		open.ended = open.ended || match(key, open)
		return open.ended && open.users == 0
	})
	if err != nil {
		slog.Warn("a finished stage could not be closed", "error", err)
	}
}

// links makes the steps of a stage, or the step that merges its outputs.
func (r *Runner) links(job *workpb.JobContext, merge bool) ([]chain.Link, error) {
	stage := job.GetStage()
	steps := stage.GetSteps()
	if merge && stage.GetCombine() == nil {
		return nil, processor.Fatal("stage %s has nothing to merge its outputs with", stage.GetName())
	} else if merge {
		steps = []*workpb.Step{stage.GetCombine()}
	}
	links, err := chain.New(steps, func(step *workpb.Step) (processor.Step, error) { return r.Steps(job, step) })
	if err != nil {
		return nil, errors.Join(err, chain.Close(links))
	}
	return links, nil
}

// close closes the stages for which the function ended returns true. It releases the mutex first, so that other
// attempts can start meanwhile.
func (s *stages) close(ended func(stageKey, *stage) bool) error {
	var links []chain.Link
	closed := make(chan struct{})
	defer close(closed)
	s.mu.Lock()
	for key, open := range s.open {
		if ended(key, open) {
			delete(s.open, key)
			open.closed = closed
			s.closing[open] = key.job
			links = append(links, open.links...)
		}
	}
	s.mu.Unlock()
	err := chain.Close(links)
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.closing, func(x *stage, _ uint64) bool { return x.closed == closed })
	return err
}

// awaitClosing waits for the stages of a job that other goroutines are closing.
func (s *stages) awaitClosing(job uint64) {
	s.mu.Lock()
	closing := maps.Clone(s.closing)
	s.mu.Unlock()
	for x, of := range closing {
		if of == job {
			<-x.closed
		}
	}
}

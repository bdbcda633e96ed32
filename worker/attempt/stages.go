package attempt

import (
	"errors"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
)

// stages keeps the steps of stages between batches, since some are expensive to make.
type stages struct {
	mu   sync.Mutex
	open map[stageKey][]chain.Link
}

// stageKey names the steps of a stage, or those that merge its outputs.
type stageKey struct {
	job    uint64
	digest string
	merge  bool
}

// steps finds or makes the steps that a lease runs.
func (r *Runner) steps(job *pb.JobContext, kind pb.LeaseKind) ([]chain.Link, error) {
	s, stage, key := &r.stages, job.GetStage(), stageKey{job.GetJob(), job.GetDigest(), kind == pb.LeaseKind_LEASE_KIND_MERGE}
	s.mu.Lock()
	defer s.mu.Unlock()
	if links, ok := s.open[key]; ok {
		return links, nil
	}
	steps := stage.GetSteps()
	if key.merge && stage.GetCombine() == nil {
		return nil, processor.Fatal("stage %s has nothing to merge its outputs with", stage.GetName())
	} else if key.merge {
		steps = []*pb.Step{stage.GetCombine()}
	}
	links, err := chain.New(steps, func(step *pb.Step) (processor.Step, error) { return r.Steps(job, step) })
	if err != nil {
		return nil, errors.Join(err, chain.Close(links))
	}
	s.open[key] = links
	return links, nil
}

// close closes the stages of the jobs that have ended.
func (s *stages) close(ended func(job uint64) bool) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, links := range s.open {
		if ended(key.job) {
			delete(s.open, key)
			err = errors.Join(err, chain.Close(links))
		}
	}
	return err
}

package attempt

import (
	"errors"
	"log/slog"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
)

// stages keeps the steps of stages between their batches, since some of them
// are dear to make: a database, a warm process.
type stages struct {
	make func(*pb.JobContext, *pb.Step) (processor.Step, error)

	mu   sync.Mutex
	open map[stageKey]*stage
}

// stageKey names the steps of a stage, or those that merge its outputs.
type stageKey struct {
	digest string
	merge  bool
}

type stage struct {
	job   uint64
	links []chain.Link
	users int
	over  bool // close it with its last user
}

// use finds or makes the steps that a lease runs. Each use is released.
func (s *stages) use(job *pb.JobContext, kind pb.LeaseKind) (*stage, error) {
	key := stageKey{job.GetDigest(), kind == pb.LeaseKind_LEASE_KIND_MERGE}
	s.mu.Lock()
	defer s.mu.Unlock()
	if st := s.open[key]; st != nil {
		st.users++
		return st, nil
	}
	st := &stage{job: job.GetJob(), users: 1}
	make := func(step *pb.Step) (processor.Step, error) { return s.make(job, step) }
	if err := st.build(job.GetStage(), key.merge, make); err != nil {
		return nil, errors.Join(err, st.close())
	}
	if s.open == nil {
		s.open = map[stageKey]*stage{}
	}
	s.open[key] = st
	return st, nil
}

func (st *stage) build(plan *pb.StagePlan, merge bool, newStep func(*pb.Step) (processor.Step, error)) error {
	steps := plan.GetSteps()
	if merge && plan.GetCombine() == nil {
		return processor.Fatal("stage %s has nothing to merge its outputs with", plan.GetName())
	}
	if merge {
		steps = []*pb.Step{plan.GetCombine()}
	}
	var err error
	st.links, err = chain.New(steps, newStep)
	return err
}

// tapped is the stage's links with the records that they make counted, and the
// output for the last of them. Records are counted before they are encoded.
func (st *stage) tapped(counted *tap) ([]chain.Link, processor.Output) {
	last := len(st.links) - 1
	if last == 0 || !st.links[last].Encodes {
		return st.links, counted
	}
	final := counted.Output
	links := append([]chain.Link(nil), st.links...)
	before := &links[last-1]
	before.Step = tapped{before.Step, func(out processor.Output) processor.Output {
		counted.Output = out
		return counted
	}}
	return links, final
}

// release ends one use.
func (s *stages) release(st *stage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if st.users--; st.users == 0 && st.over {
		st.closeLogged()
	}
}

// end closes the stages of a job, as soon as nobody uses them.
func (s *stages) end(job uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, st := range s.open {
		if st.job != job {
			continue
		}
		delete(s.open, key)
		if st.over = true; st.users == 0 {
			st.closeLogged()
		}
	}
}

func (s *stages) closeAll() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs []error
	for _, st := range s.open {
		errs = append(errs, st.close())
	}
	clear(s.open)
	return errors.Join(errs...)
}

func (st *stage) closeLogged() {
	if err := st.close(); err != nil {
		slog.Warn("closing a stage failed", "job", st.job, "error", err)
	}
}

func (st *stage) close() error { return chain.Close(st.links) }

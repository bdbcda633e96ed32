package agent

// An idle process may spend protocol.ExitGrace in its exit handlers, so processes always exit in the background and
// concurrently. Only three things wait for a process: a batch that needs its room, the cleanup of its job, and the
// worker's own exit. In particular, an attempt that closes steps doesn't wait, because a cancelled attempt must
// return within stopWithin.

import (
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// end begins to end all idle processes that match, and returns them. Each stays in the pool until it has exited.
// The caller holds the mutex.
func (p *processPool) end(match func(*process) bool) (ended []*process) {
	for _, x := range p.processes {
		if x.idle() && match(x) {
			x.ending = true
			x.cancelExpiry()
			ended = append(ended, x)
			go p.remove(x)
		}
	}
	return ended
}

func (p *processPool) remove(x *process) {
	if err := x.Close(); err != nil {
		x.of.warned.Do(func() { p.warn(x.of.job, err) })
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.processes = slices.DeleteFunc(p.processes, func(y *process) bool { return y == x })
	p.changed.Broadcast()
}

// hasAny reports whether any of the given processes has yet to exit. The caller holds the mutex.
func (p *processPool) hasAny(list []*process) bool {
	return slices.ContainsFunc(list, func(x *process) bool { return slices.Contains(p.processes, x) })
}

// EndIdle begins to end all idle processes.
func (p *processPool) EndIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.end(func(*process) bool { return true })
}

// backgroundStep wraps a step that keeps processes, so that closing it doesn't block.
type backgroundStep struct {
	processor.Step
	pool *processPool
	job  *workpb.JobContext
}

// Close begins to close the step. AwaitSteps waits for the result.
func (s *backgroundStep) Close() error {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closing = append(p.closing, s)
	go func() {
		if err := s.Step.Close(); err != nil {
			p.warn(s.job, err)
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.closing = slices.DeleteFunc(p.closing, func(other *backgroundStep) bool { return other == s })
		p.changed.Broadcast()
	}()
	return nil
}

// AwaitSteps waits until the processes of a job's closed steps have exited, unless they are kept warm.
func (p *processPool) AwaitSteps(job uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for slices.ContainsFunc(p.closing, func(s *backgroundStep) bool { return s.job.GetJob() == job }) {
		p.changed.Wait()
	}
}

// warnOfExit reports an error from ending a process. The error can't become part of the job's status, because the
// process's batches have already been reported.
func (a *Agent) warnOfExit(job *workpb.JobContext, err error) {
	switch {
	case !errors.Is(err, command.ErrUncleanExit):
		a.log.Warn("cleaning up after a program failed", "job", job.GetJobId(), "error", err)
	case a.config.UncleanExit != nil:
		a.config.UncleanExit(err)
	default:
		a.log.Warn("a program did not exit cleanly", "job", job.GetJobId(), "error", err)
	}
}

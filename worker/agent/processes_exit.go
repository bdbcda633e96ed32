package agent

// An idle process may spend protocol.ProcessExitGracePeriod in its exit handlers, so processes always exit in the
// background and concurrently. Only three things wait for a process: a batch that needs its room, the cleanup of its
// job, and the worker's own exit. In particular, an attempt that closes steps doesn't wait, because a cancelled attempt
// must return within attemptStopTimeout.

import (
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// endIdleProcessesIf begins to end all idle processes that match, and returns them. Each stays in the pool until it has
// exited. The caller holds the mutex.
func (p *processPool) endIdleProcessesIf(match func(*pooledProcess) bool) (ended []*pooledProcess) {
	for _, process := range p.processes {
		if process.isIdle() && match(process) {
			process.isExiting = true
			process.stopKeepWarmTimer()
			ended = append(ended, process)
			go p.closeAndRemove(process)
		}
	}
	return ended
}

func (p *processPool) closeAndRemove(process *pooledProcess) {
	if err := process.Close(); err != nil {
		process.owningStep.exitWarningOnce.Do(func() { p.warnOfExitError(process.owningStep.job, err) })
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.processes = slices.DeleteFunc(p.processes, func(other *pooledProcess) bool { return other == process })
	p.processChanged.Broadcast()
}

// containsAnyProcess reports whether any of the given processes has yet to exit. The caller holds the mutex.
func (p *processPool) containsAnyProcess(list []*pooledProcess) bool {
	return slices.ContainsFunc(list, func(process *pooledProcess) bool { return slices.Contains(p.processes, process) })
}

// EndIdleProcesses begins to end all idle processes.
func (p *processPool) EndIdleProcesses() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.endIdleProcessesIf(func(*pooledProcess) bool { return true })
}

// asyncCloseStep wraps a step that keeps processes, so that closing it doesn't block.
type asyncCloseStep struct {
	processor.Step
	pool *processPool
	job  *workpb.JobContext
}

// Close begins to close the step. AwaitStepsClosed waits for the result.
func (s *asyncCloseStep) Close() error {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closingSteps = append(p.closingSteps, s)

	go func() {
		if err := s.Step.Close(); err != nil {
			p.warnOfExitError(s.job, err)
		}

		p.mu.Lock()
		defer p.mu.Unlock()
		p.closingSteps = slices.DeleteFunc(p.closingSteps, func(other *asyncCloseStep) bool { return other == s })
		p.processChanged.Broadcast()
	}()
	return nil
}

// AwaitStepsClosed waits until the processes of a job's closed steps have exited, unless they are kept warm.
func (p *processPool) AwaitStepsClosed(job uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for slices.ContainsFunc(p.closingSteps, func(s *asyncCloseStep) bool { return s.job.GetJob() == job }) {
		p.processChanged.Wait()
	}
}

// warnOfProcessExit reports an error from ending a process. The error can't become part of the job's status, because
// the process's batches have already been reported.
func (a *Agent) warnOfProcessExit(job *workpb.JobContext, err error) {
	switch {
	case !errors.Is(err, command.ErrUncleanExit):
		a.logger.Warn("cleaning up after a program failed", "job", job.GetJobId(), "error", err)
	case a.config.OnUncleanExit != nil:
		a.config.OnUncleanExit(err)
	default:
		a.logger.Warn("a program did not exit cleanly", "job", job.GetJobId(), "error", err)
	}
}

package python

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// acquireProcess gives the batch a process that has loaded the function, unless the batch already has one.
func (s *callSession) acquireProcess() error {
	if s.process != nil && !s.process.isRetired.Load() {
		return nil
	}
	s.releaseProcess()
	began := time.Now()
	if err := s.attachToProcess(); err != nil {
		return err
	}
	loaded := s.process.loadResponse
	select {
	case <-loaded.done:
	case <-s.ctx.Done():
		return context.Cause(s.ctx)
	}
	s.attempt.Calls.RecordStartupTime(time.Since(began))
	if loaded.failure == nil {
		if s.process.isAsync() && !s.sharesProcess && s.attempt.EmitNote != nil {
			s.attempt.EmitNote(note.UnplannedAsync.New("function", s.functionName))
		}
		// A function from the Python package refuses to load under another version.
		if function := s.modulePath + ":" + s.functionName; !jobspec.HasGeneratedModule(function) && s.attempt.EmitNote != nil {
			s.attempt.EmitNote(note.NewPythonVersionReport(function, fmt.Sprint("3.", loaded.results.validBytes)))
		}
		return nil
	}
	s.process.isRetired.Store(true)
	if err := s.attempt.Shutdown.AbortIfShuttingDown(s.ctx, loaded.failure.exitDetail, time.Since(began)); err != nil {
		return err
	}
	failure := s.annotateAndMaybeRetire(new(*loaded.failure))
	// The same code has loaded before, so the outage that failed its calls may now be failing its constructor.
	if failure.kind == failureFatal && s.hasReplacedSinceSuccess() {
		failure.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return s.toStepFailure(failure, nil)
}

// attachToProcess finds a process for the batch, and registers the batch as its user. That is either the process that the
// step's batches share, or a process from the pool.
func (s *callSession) attachToProcess() error {
	shares := s.sharesProcess && !s.needsIsolatedProcess
	if shares { // take the lock, so that only one batch starts the shared process
		select {
		case s.sharedProcessLock <- struct{}{}:
			defer func() { <-s.sharedProcessLock }()
		case <-s.ctx.Done():
			return context.Cause(s.ctx)
		}
		if s.tryAttachToSharedProcess() {
			return nil
		}
	}
	p, err := s.borrowProcess()
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.process = p
	p.sessions[s] = true
	if shares {
		s.sharedProcess = p
	}
	return nil
}

func (s *callSession) tryAttachToSharedProcess() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sharedProcess == nil || s.sharedProcess.isRetired.Load() {
		return false
	}
	s.process = s.sharedProcess
	s.sharedProcess.sessions[s] = true
	return true
}

// borrowProcess takes a process from the pool. A newly started process is sent the runner, the tables and the module.
func (s *callSession) borrowProcess() (*process, error) {
	s.processStopMu.Lock()
	pooled, err := s.processPool.Borrow(s.attempt, s.in)
	s.processStopMu.Unlock()
	if err != nil {
		return nil, err
	}
	if p, ok := pooled.CallerState.(*process); ok {
		return p, nil
	}
	key := s.bytecodeCacheKey()
	p := newProcess(s.processPool, pooled, key)
	pooled.CallerState = p
	p.loadResponse = p.registerRequest(s.attempt)
	err = p.sendBlocking(s.ctx, p.loadResponse, func(to io.Writer) error {
		if err := s.sendRequirements(to, p.loadResponse.requestID); err != nil {
			return err
		}
		if err := writeFrame(to, 'P', 0, []byte(s.runnerSource)); err != nil {
			return err
		}
		if err := writeFrame(to, 'K', 0, runnerBytecodeCache.get(key)); err != nil {
			return err
		}
		if err := s.sendSideTables(to); err != nil {
			return err
		}
		return writeFrame(to, 'M', p.loadResponse.requestID, s.pickleLoadSettings(p))
	})
	if err != nil {
		p.Discard()
	}
	return p, err
}

// releaseProcess gives up the batch's process. If no other batch uses the process, it is returned to the pool or ended.
func (s *callSession) releaseProcess() {
	if p := s.process; p != nil && s.detachFromProcess() {
		p.Discard()
	}
}

// detachFromProcess removes the batch from the users of its process, and reports whether the process must end.
func (s *callSession) detachFromProcess() (discard bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.process
	s.process = nil
	delete(p.sessions, s)
	// Redirect the process's printed text to an attempt that is still running.
	for other := range p.sessions {
		p.SetReportingAttempt(other.attempt)
		return false
	}
	if s.sharedProcess == p {
		s.sharedProcess = nil
	}
	select {
	case <-p.loadResponse.done:
		if !p.isRetired.Load() {
			p.MayRunCancelledCalls = s.ctx.Err() != nil
			s.processPool.Return(p.PooledProcess)
			return false
		}
	default:
	}
	return true
}

// sendSideTables sends each table's name, and then its records.
func (s *callSession) sendSideTables(to io.Writer) error {
	for _, table := range s.attempt.SideTables {
		if err := writeFrame(to, 'N', 0, append(newPickle().appendString(table.Name), '.')); err != nil {
			return err
		}
		c := blockCutter{functionStep: s.functionStep, ctx: s.ctx, attempt: s.attempt, in: table.Input, emitBlock: func(b *recordBlock) error {
			defer b.release()
			if len(b.badRecords) > 0 {
				return table.NewReadAttempt().SkipBadRecord(b.badRecords[0].BadRecord)
			}
			return b.writeRequest(to, 0, 0, b.len(), nil)
		}}
		if err := c.cutForRecordFunction(); err != nil {
			return err
		}
	}
	return nil
}

// pickleLoadSettings returns the content of the M frame, which tells a process to load the function.
func (s *callSession) pickleLoadSettings(p *process) pickle {
	dict := append(newPickle(), '}', '(').appendString("path").appendString(s.modulePath).appendString("function").appendString(s.functionName).appendString("text").appendString(s.options.GetModule())
	dict = dict.appendString("search").appendString(s.importPathPosition()).appendString("generated").appendBool(jobspec.HasGeneratedModule(s.modulePath + ":" + s.functionName))
	dict = dict.appendString("async").appendBool(s.sharesProcess && !s.options.GetThreads())
	dict = dict.appendString("batches").appendBool(s.options.GetBatches()).appendString("format").appendString(jobspec.EnumShortName(s.options.GetFormat()))
	dict = dict.appendString("timeout").appendFloat(s.attempt.Calls.Policy().CallTimeout.Seconds()).appendString("window").appendFloat(requestCallWindow.Seconds())
	dict = append(s.appendModeSettings(dict).appendString("cursor").appendInt(int64(p.CursorFD())).appendString("args"), '}')
	for name, value := range s.options.GetArgs() {
		dict = append(dict.appendString(name).appendString(value), 's')
	}
	return append(dict, 'u', '.')
}

// newPickle returns the start of a pickle.
func newPickle() pickle { return pickle{0x80, 4} }

// importPathPosition returns where the module's folder goes in Python's import path: "first", "last" or "never". On a shared
// worker the folder can't always come first, because another job could write a file there that shadows an
// installed module. Even on a private cluster, the worker's working folder is unrelated to the job. The result "uploads"
// is like "first", but adds the folder of the job's uploads next, because the client also takes modules from its
// working directory.
func (s *callSession) importPathPosition() string {
	switch {
	case !s.isMultiUserWorker && (!s.attempt.IsOnCluster || filepath.IsAbs(s.modulePath)):
		return "first"
	case filepath.IsAbs(s.modulePath):
		return "last"
	case s.attempt.ProgramWorkDir != nil:
		if uploads, _ := s.attempt.ProgramWorkDir(); uploads != "" {
			return "uploads"
		}
	}
	return "never" // don't import from the module's folder: it is the worker's working folder
}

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

// This file provides a batch with a Python process that has loaded the function. A batch is attached to at most one
// process at a time. It borrows that process from the step's pool, or joins the one that the step's batches share. A
// newly started process is first sent the runner, the side tables and the module.
//
// When the last batch detaches, the process returns to the pool, unless it is retired or still loading. A retired
// process has exited or can't be trusted any more, so it receives no new requests, and its batches acquire another.

// acquireProcess ensures that the batch has a process that has loaded the function and is not retired. The
// processes of a deployed function belong to no batch, so it does nothing for them.
func (s *callSession) acquireProcess() error {
	if s.deployed != nil || s.process != nil && !s.process.isRetired.Load() {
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
	if loaded.failure != nil {
		return s.handleLoadFailure(loaded.failure, began)
	}

	if s.attempt.EmitNote == nil {
		return nil
	}
	if s.process.isAsync() && !s.sharesProcess {
		s.attempt.EmitNote(note.UnplannedAsync.New("function", s.functionName))
	}
	// A generated module needs no report, because it refuses to load under another version of Python.
	if function := s.modulePath + ":" + s.functionName; !jobspec.HasGeneratedModule(function) {
		minorVersion := loaded.results.validBytes // the response to frameLoadModule reuses this count
		s.attempt.EmitNote(note.NewPythonVersionReport(function, fmt.Sprint("3.", minorVersion)))
	}
	return nil
}

// handleLoadFailure retires a process that has failed to load the function, and returns the batch's error.
func (s *callSession) handleLoadFailure(loadFailure *callFailure, began time.Time) error {
	s.process.isRetired.Store(true)
	if err := s.attempt.Shutdown.AbortIfShuttingDown(s.ctx, loadFailure.exitDetail, time.Since(began)); err != nil {
		return err
	}
	failure := s.annotateAndMaybeRetire(new(*loadFailure)) // a copy, because other batches may share the original
	// The same code has loaded before, so the outage that failed its calls may now be failing its constructor.
	if failure.kind == failureFatal && s.hasReplacedSinceSuccess() {
		failure.outcomeClass = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return s.toStepFailure(failure, nil)
}

// attachToProcess finds a process for the batch, and registers the batch as its user. That is either the process that
// the step's batches share, or a process from the pool.
func (s *callSession) attachToProcess() error {
	shares := s.sharesProcess && !s.needsIsolatedProcess
	if shares { // take the lock, so that only one batch starts the shared process
		select {
		case s.sharedProcessLock <- struct{}{}:
			defer func() { <-s.sharedProcessLock }()
		case <-s.ctx.Done():
			return context.Cause(s.ctx)
		}
		if attached := s.tryAttachToSharedProcess(); attached {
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
	// The lock makes a successor wait until the process that it replaces has exited.
	s.processStopMu.Lock()
	pooled, err := s.processPool.Borrow(s.attempt, s.in)
	s.processStopMu.Unlock()
	if err != nil {
		return nil, err
	}
	if p, ok := pooled.CallerState.(*process); ok {
		return p, nil // the process has been used before
	}

	key := s.bytecodeCacheKey()
	p := newProcess(s.processPool, pooled, key)
	pooled.CallerState = p

	p.loadResponse = p.registerRequest(s.attempt, nil)
	err = p.sendBlocking(s.ctx, p.loadResponse, func(to io.Writer) error {
		if err := s.sendRequirements(to, p.loadResponse.requestID); err != nil {
			return err
		}
		if err := writeFrame(to, frameRunnerSource, 0, []byte(s.runnerSource)); err != nil {
			return err
		}
		if err := writeFrame(to, frameBytecode, 0, runnerBytecodeCache.get(key)); err != nil {
			return err
		}
		if err := s.sendSideTables(to); err != nil {
			return err
		}
		return writeFrame(to, frameLoadModule, p.loadResponse.requestID, s.pickleLoadSettings(p))
	})
	if err != nil {
		p.Discard()
	}
	return p, err
}

// releaseProcess gives up the batch's process. If no other batch uses the process, it is returned to the pool or ended.
func (s *callSession) releaseProcess() {
	p := s.process
	if p == nil || s.deployed != nil {
		return
	}
	if mustDiscard := s.detachFromProcess(); mustDiscard {
		p.Discard()
	}
}

// detachFromProcess removes the batch from the users of its process. If it was the last, it returns the process to the
// pool, or reports that the caller must discard the process, which is done outside the lock.
func (s *callSession) detachFromProcess() (mustDiscard bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.process
	s.process = nil
	delete(p.sessions, s)

	// If other batches remain, attribute the process's output to any one of them.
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
	default: // still loading
	}
	return true
}

// sendSideTables sends each table's name, and then its records.
func (s *callSession) sendSideTables(to io.Writer) error {
	for _, table := range s.attempt.SideTables {
		if err := writeFrame(to, frameSideTable, 0, append(newPickle().appendString(table.Name), opStop)); err != nil {
			return err
		}
		sendBlock := func(b *recordBlock) error {
			defer b.release()
			if len(b.badRecords) > 0 {
				return table.NewReadAttempt().SkipBadRecord(b.badRecords[0].BadRecord)
			}
			return b.writeRequest(to, 0, 0, b.len(), nil)
		}
		c := blockCutter{functionStep: s.functionStep, ctx: s.ctx, attempt: s.attempt, in: table.Input, emitBlock: sendBlock}
		if err := c.cutForRecordFunction(); err != nil {
			return err
		}
	}
	return nil
}

// pickleLoadSettings returns the content of frameLoadModule, a dict of settings.
func (s *callSession) pickleLoadSettings(p *process) pickle {
	dict := append(newPickle(), opEmptyDict, opMark)
	dict = dict.appendString("path").appendString(s.modulePath)
	dict = dict.appendString("function").appendString(s.functionName)
	dict = dict.appendString("text").appendString(s.options.GetModule())
	dict = dict.appendString("search").appendString(s.importPathPosition())
	dict = dict.appendString("generated").appendBool(jobspec.HasGeneratedModule(s.modulePath + ":" + s.functionName))
	dict = dict.appendString("async").appendBool(s.sharesProcess && !s.options.GetThreads())
	dict = dict.appendString("batches").appendBool(s.options.GetBatches())
	dict = dict.appendString("format").appendString(jobspec.EnumShortName(s.options.GetFormat()))
	dict = dict.appendString("timeout").appendFloat(s.attempt.Calls.Policy().CallTimeout.Seconds())
	dict = dict.appendString("window").appendFloat(requestCallWindow.Seconds())
	dict = s.appendModeSettings(dict)
	if s.deployed != nil {
		dict = s.deployed.appendLoadSettings(dict)
	}
	dict = dict.appendString("cursor").appendInt(int64(p.CursorFD()))

	dict = append(dict.appendString("args"), opEmptyDict)
	for name, value := range s.options.GetArgs() {
		dict = append(dict.appendString(name).appendString(value), opSetItem)
	}
	return append(dict, opSetItems, opStop)
}

// importPathPosition returns where the module's folder goes in Python's import path: "first", "uploads", "last" or
// "never". On a shared worker the folder can't always come first, because another job could write a file there that
// shadows an installed module. Even on a private cluster, the worker's working folder is unrelated to the job. The
// result "uploads" is like "first", but adds the folder of the job's uploads next, because the client also takes
// modules from its working directory.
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

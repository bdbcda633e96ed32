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

// acquire gives the batch a process that has loaded the function, unless the batch already has one.
func (t *talk) acquire() error {
	if t.process != nil && !t.process.retired.Load() {
		return nil
	}
	t.release()
	began := time.Now()
	if err := t.join(); err != nil {
		return err
	}
	loaded := t.process.loaded
	select {
	case <-loaded.done:
	case <-t.ctx.Done():
		return context.Cause(t.ctx)
	}
	t.attempt.Calls.Loaded(time.Since(began))
	if loaded.fault == nil {
		if t.process.isAsync() && !t.sharesProcess && t.attempt.Note != nil {
			t.attempt.Note(note.UnplannedAsync.New("function", t.name))
		}
		// A function from the Python package refuses to load under another version.
		if function := t.path + ":" + t.name; !jobspec.IsGenerated(function) && t.attempt.Note != nil {
			t.attempt.Note(note.PythonVersion(function, fmt.Sprint("3.", loaded.results.valid)))
		}
		return nil
	}
	t.process.retired.Store(true)
	if err := t.attempt.Shutdown.Check(t.ctx, loaded.fault.exit, time.Since(began)); err != nil {
		return err
	}
	f := t.explain(new(*loaded.fault))
	// The same code has loaded before, so the outage that failed its calls may now be failing its constructor.
	if f.kind == faultFatal && t.isReplacing() {
		f.class = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return t.failure(f, nil)
}

// join finds a process for the batch, and registers the batch as its user. That is either the process that the
// step's batches share, or a process from the pool.
func (t *talk) join() error {
	shares := t.sharesProcess && !t.alone
	if shares { // take the lock, so that only one batch starts the shared process
		select {
		case t.joining <- struct{}{}:
			defer func() { <-t.joining }()
		case <-t.ctx.Done():
			return context.Cause(t.ctx)
		}
		if t.joinCommon() {
			return nil
		}
	}
	p, err := t.borrow()
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.process = p
	p.users[t] = true
	if shares {
		t.common = p
	}
	return nil
}

func (t *talk) joinCommon() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.common == nil || t.common.retired.Load() {
		return false
	}
	t.process = t.common
	t.common.users[t] = true
	return true
}

// borrow takes a process from the pool. A newly started process is sent the runner, the tables and the module.
func (t *talk) borrow() (*process, error) {
	t.stopping.Lock()
	warm, err := t.pool.Borrow(t.attempt, t.in)
	t.stopping.Unlock()
	if err != nil {
		return nil, err
	}
	if p, ok := warm.State.(*process); ok {
		return p, nil
	}
	key := t.runnerKey()
	p := newProcess(t.pool, warm, key)
	warm.State = p
	p.loaded = p.expect(t.attempt)
	err = p.send(t.ctx, p.loaded, func(to io.Writer) error {
		if err := t.sendRequirements(to, p.loaded.request); err != nil {
			return err
		}
		if err := writeFrame(to, 'P', 0, []byte(t.runner)); err != nil {
			return err
		}
		if err := writeFrame(to, 'K', 0, compiledRunners.get(key)); err != nil {
			return err
		}
		if err := t.sendTables(to); err != nil {
			return err
		}
		return writeFrame(to, 'M', p.loaded.request, t.settings(p))
	})
	if err != nil {
		p.Discard()
	}
	return p, err
}

// release gives up the batch's process. If no other batch uses the process, it is returned to the pool or ended.
func (t *talk) release() {
	if p := t.process; p != nil && t.leave() {
		p.Discard()
	}
}

// leave removes the batch from the users of its process, and reports whether the process must end.
func (t *talk) leave() (discard bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.process
	t.process = nil
	delete(p.users, t)
	// Redirect the process's printed text to an attempt that is still running.
	for other := range p.users {
		p.ReportTo(other.attempt)
		return false
	}
	if t.common == p {
		t.common = nil
	}
	select {
	case <-p.loaded.done:
		if !p.retired.Load() {
			p.Cancelled = t.ctx.Err() != nil
			t.pool.Return(p.Warm)
			return false
		}
	default:
	}
	return true
}

// sendTables sends each table's name, and then its records.
func (t *talk) sendTables(to io.Writer) error {
	for _, table := range t.attempt.Tables {
		if err := writeFrame(to, 'N', 0, append(newPickle().text(table.Name), '.')); err != nil {
			return err
		}
		c := cutter{function: t.function, ctx: t.ctx, attempt: t.attempt, in: table.Input, emit: func(b *block) error {
			defer b.release()
			if len(b.unfit) > 0 {
				return table.Attempt().Skip(b.unfit[0].BadRecord)
			}
			return b.write(to, 0, 0, b.len(), nil)
		}}
		if err := c.cutRecords(); err != nil {
			return err
		}
	}
	return nil
}

// settings returns the content of the M frame, which tells a process to load the function.
func (t *talk) settings(p *process) pickle {
	s := append(newPickle(), '}', '(').text("path").text(t.path).text("function").text(t.name).text("text").text(t.options.GetModule())
	s = s.text("search").text(t.search()).text("generated").boolean(jobspec.IsGenerated(t.path + ":" + t.name))
	s = s.text("async").boolean(t.sharesProcess && !t.options.GetThreads())
	s = s.text("batches").boolean(t.options.GetBatches()).text("format").text(jobspec.ShortName(t.options.GetFormat()))
	s = s.text("timeout").float(t.attempt.Calls.Rules().Timeout.Seconds()).text("window").float(window.Seconds())
	s = append(t.modeSettings(s).text("cursor").integer(int64(p.CursorFD())).text("args"), '}')
	for name, value := range t.options.GetArgs() {
		s = append(s.text(name).text(value), 's')
	}
	return append(s, 'u', '.')
}

// newPickle returns the start of a pickle.
func newPickle() pickle { return pickle{0x80, 4} }

// search returns where the module's folder goes in Python's import path: "first", "last" or "never". On a shared
// worker the folder can't always come first, because another job could write a file there that shadows an
// installed module. Even on a private cluster, the worker's working folder is unrelated to the job. The result "uploads"
// is like "first", but adds the folder of the job's uploads next, because the client also takes modules from its
// working directory.
func (t *talk) search() string {
	switch {
	case !t.shared && (!t.attempt.OnCluster || filepath.IsAbs(t.path)):
		return "first"
	case filepath.IsAbs(t.path):
		return "last"
	case t.attempt.Programs != nil:
		if uploads, _ := t.attempt.Programs(); uploads != "" {
			return "uploads"
		}
	}
	return "never" // don't import from the module's folder: it is the worker's working folder
}

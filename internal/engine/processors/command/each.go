package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// each is the step that runs one process for each record or file. It retries and stops as processor.Calls
// describes.
type each struct {
	*program
	logged       *atomic.Bool // set once a retry has been logged; later retries aren't logged
	hasSucceeded *atomic.Bool // set once an invocation of any batch has succeeded
}

// invocations holds the state of one batch of an `each` step, which runs the program once per item.
type invocations struct {
	filler
	hasSucceeded *atomic.Bool // shared with each.hasSucceeded

	logged *atomic.Bool // shared with each.logged
	in     processor.Input
	output *invocationOutput
	take   func(context.Context, item) error // handles one item; runItem, except in a dry run or a Lister
	others string                            // see Lister.Others
	// launch holds the process settings that all invocations share. They also share one mark (see markName), so that
	// detached processes are searched for once per batch. A search after each invocation would cost more than a short
	// invocation.
	launch   launch
	firstPID int // the PID of the batch's first invocation; 0 before that invocation

	values   placeholder.Values // the values of the latest invocation
	finished bool               // at least one invocation has succeeded
	index    int64              // the index of the next record in the input

	// input is the folder of the current item's file, if that is a copy, or if the previous program made it.
	input *sandboxdir.Folder

	// The following fields are used when the items are files that the previous program made.
	madeName string // the name of the current file
	// gathered is the folder that collects the outputs of all invocations; see gather. It is nil unless the previous
	// program made a folder.
	gathered *outFile
}

// Run runs the program for each record of a batch.
func (e each) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	empty, err := os.Open(os.DevNull)
	if err != nil {
		return err
	}
	defer empty.Close()
	r := &invocations{
		filler: filler{program: e.program, attempt: a}, logged: e.logged, in: in, output: newInvocationOutput(e.program, a, out),
		hasSucceeded: e.hasSucceeded,
	}
	r.launch = launch{stdin: empty, mark: newMark()}
	r.take = r.runItem
	defer r.close()
	if e.step.GetGetsFiles() {
		return r.runMade(ctx)
	} else if e.step.GetPrints() {
		r.take = r.printItem
	}
	for _, part := range in.Parts {
		// Keep only the current part, so that MILLRACE_FILE names its file.
		r.in.Parts = []processor.Part{part}
		if err := r.runPart(ctx, part); errors.Is(err, processor.ErrStopped) {
			break
		} else if err != nil {
			return err
		}
	}
	if a.Single != nil && !r.finished {
		return processor.ErrNothingToDo
	}
	return nil
}

func (r *invocations) close() {
	if r.firstPID != 0 {
		r.endDetached(r.attempt, r.launch.mark, r.firstPID)
	}
	r.output.close()
	r.made.remove()
	r.gathered.remove()
	r.dropInput()
}

// setInput lends the folder of an item's file to the next invocations.
func (r *invocations) setInput(folder *sandboxdir.Folder) {
	r.input = folder
	r.launch.visible = folder.Path(".")
}

// dropInput removes the folder that was passed to setInput, if there is one.
func (r *invocations) dropInput() {
	_ = r.input.Discard() // ignore errors: the attempt's folder is removed later anyway
	r.input = nil
	r.launch.visible = ""
}

// setNames parses the command's placeholders for records with the given column names.
func (r *invocations) setNames(names placeholder.Names) (err error) {
	if r.command != nil && slices.Equal(names, r.names) {
		return nil
	}
	r.names = names
	parse := placeholder.New
	if r.step.GetReadsStdin() {
		parse = placeholder.Parse
	}
	r.command, err = parse(r.argv, jobspec.HasShell(r.step.GetOptions()), names)
	if err = cmp.Or(err, placeholder.Items{Names: names, Files: r.step.GetGetsFiles()}.CheckCommand(r.step.GetUnchecked())); err != nil {
		return processor.Fatal("%s %v", r.name, err)
	}
	if r.command.Out == nil && r.step.GetOut() != workpb.OutUse_OUT_USE_UNSPECIFIED {
		return processor.Fatal("%s has {out}, and so has its input: rename that column, or declare the columns", r.name)
	}
	return nil
}

// failedInvocation is the error for a failed invocation of the program, which may be retried or skipped. Any other error ends
// the batch.
type failedInvocation struct{ *processor.Failure }

// runItem runs the program for the next record, and passes its output on.
func (r *invocations) runItem(ctx context.Context, it item) error {
	a := r.attempt
	a.Calls.Begin()
	if a.Calls.Returned(r.index) {
		return processor.ErrStopped
	}
	if isSecondItem := a.Single != nil && r.finished && !r.step.GetGetsFiles(); isSecondItem {
		if r.handBack(it) {
			return processor.ErrStopped
		}
		return processor.Fatal("%s needs a batch for each of its invocations, but this input can't be cut so: put --sql 'FROM input' before it", r.name)
	}
	mayHandBack := r.firstPID != 0 && a.Calls.Rules().MayStop
	if mayHandBack && a.Calls.Overdue() && r.handBack(it) {
		return processor.ErrStopped
	}
	record := it.record()
	shown := a.Calls.Item(format.ReportOf(record))
	at := r.mark(record)
	stop := a.Calls.WhenLate(func() { a.Calls.ReturnRecords(at) })
	err := r.runWithRetries(ctx, it, shown)
	stop()
	switch failed, ok := errors.AsType[failedInvocation](err); {
	case ok:
		err = shown.GaveUp(failed.Error(), r.giveUp(it, failed.Failure))
	case err == nil:
		shown.Succeeded()
		r.hasSucceeded.Store(true)
		r.finished, err = true, r.pass(ctx)
	// The item's output already exists, so the item doesn't count as an invocation.
	case errors.Is(err, processor.ErrNothingToDo):
		r.index++
		return nil
	case errors.Is(err, processor.ErrStopped): // the item's retry is postponed
	// The error isn't the item's fault. End the batch before this item, so that the finished invocations are kept. If the
	// error persists, the next batch reports it.
	case mayHandBack && ctx.Err() == nil && r.handBack(it):
		return processor.ErrStopped
	}
	if err == nil {
		r.index++
		a.Read(1, it.bytes)
	}
	return err
}

// pass hands the output of the latest invocation to the next step.
func (r *invocations) pass(ctx context.Context) error {
	switch {
	case r.made == nil:
		if r.in.Files {
			return r.output.pass(recordFinder(ctx, r.in))
		}
		return r.output.pass(nil)
	case r.gathered != nil:
		return r.gather()
	}
	return r.passOut(ctx, r.values, r.in, r.output)
}

// valuesOf returns an item's placeholder values. If the job names its output files after these values, valuesOf
// also sets the name of the item's output.
func (r *invocations) valuesOf(it item) (placeholder.Values, error) {
	values, err := it.values()
	values.Number = cmp.Or(values.Number, r.attempt.Position+r.index+1)
	if err == nil && r.step.GetNamesOutput() {
		err = r.attempt.Output.Claim(r.names, values)
	}
	return values, err
}

// printItem prints the command line for an item instead of running it. It replaces runItem in a dry run.
func (r *invocations) printItem(_ context.Context, it item) error {
	r.attempt.Calls.Begin()
	values, err := r.valuesOf(it)
	values.Slot = 1
	if r.step.GetOut() == workpb.OutUse_OUT_USE_RESULT {
		values.Out = r.attempt.Output.Path()
	} else if out := r.command.Out; out != nil {
		values.Out = filepath.Join("TEMP", outName("", out, values))
	}
	var line string
	if err == nil {
		if line, err = r.command.Line(values); err != nil {
			err = r.cantRun(err)
		}
	}
	switch failed, ok := errors.AsType[failedInvocation](err); {
	case ok:
		err = r.giveUp(it, failed.Failure)
	case err == nil:
		_, err = fmt.Fprintln(r.output.out, line)
	case errors.Is(err, processor.ErrNothingToDo):
		err = nil
	}
	if err == nil {
		r.index++
		r.attempt.Read(1, it.bytes)
	}
	return err
}

func (r *invocations) mark(record *processor.BadRecord) processor.Mark {
	return processor.Mark{Index: r.index, File: record.File, Offset: record.Offset}
}

func (r *invocations) handBack(it item) bool { return r.attempt.Calls.HandBack(r.mark(it.record())) }

// blame records in an invocation's failure which item has failed, and returns that item as a bad record.
func blame(it item, failure *processor.Failure) *processor.BadRecord {
	bad := it.record()
	bad.Reason = failure.Error()
	bad.Trace = failure.Detail.GetDetail()
	bad.Output = failure.Detail.GetOutput()
	bad.FailedInvocation = true
	failure.Detail.FailedInvocation = true
	failure.Detail.BadRecords = []*pb.BadRecord{format.ReportOf(bad)}
	return bad
}

func (r *invocations) giveUp(it item, failure *processor.Failure) error {
	bad := blame(it, failure)
	a := *r.attempt
	// If no invocation of this batch has succeeded yet, fail the whole batch instead of skipping the item, so that it gets its
	// extra attempt on another host. After a success, that would repeat finished work.
	a.MaySkipInvocations = a.MaySkipInvocations && (r.finished || !a.TriesElsewhere)
	return a.GiveUp(r.mark(bad), bad, failure)
}

// runWithRetries runs the program for a record until an invocation succeeds, or the retries are used up.
func (r *invocations) runWithRetries(ctx context.Context, it item, shown *processor.Item) error {
	values, err := r.valuesOf(it)
	if err != nil {
		return err
	}
	r.values, r.output.tags = values, r.tagsOf(values)
	calls := r.attempt.Calls
	a := *r.attempt
	checkInput := r.watchInput()
	for retries := calls.Rules().FirstRetry; ; retries++ {
		if err := permit(ctx, &a); err != nil {
			return err
		}
		began := time.Now()
		reason := ""
		err := r.fill(r.launch, values, func(l launch) error { return cmp.Or(r.runOnce(ctx, &a, values, l), checkInput()) })
		if err != nil {
			reason = err.Error()
		}
		shown.Called(time.Since(began), reason)
		invocation, failed := errors.AsType[failedInvocation](err)
		if !failed || retries >= calls.Rules().Retries {
			if retries > 0 {
				calls.Retried(1, err == nil)
			}
			return err
		}
		calls.Failed(time.Since(began), reason)
		if a.Log != nil && !r.logged.Swap(true) {
			a.Log(fmt.Appendf(nil, "%v (input: %s); trying again\n", err, format.Excerpt([]byte(values.Describe()), slowBytes)))
		}
		if calls.Postpone(retries+1, r.hasSucceeded.Load(), r.mark(blame(it, invocation.Failure)), invocation.Failure) {
			return shown.GaveUp(reason, processor.ErrStopped)
		}
		select {
		case <-time.After(calls.Pause(retries+1, r.hasSucceeded.Load())):
			a.Number++ // the next invocation sees this number in MILLRACE_ATTEMPT
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// runOnce runs one process, and leaves its output in r.output.
func (r *invocations) runOnce(ctx context.Context, a *processor.Attempt, values placeholder.Values, l launch) error {
	r.output.reset()
	if r.step.GetReadsStdin() {
		if _, err := l.stdin.Seek(0, io.SeekStart); err != nil {
			return err
		}
	}
	proc, err := r.startWith(a, r.in, l)
	if errors.Is(err, syscall.E2BIG) {
		return r.cantRun("its arguments are longer than the system allows")
	} else if err != nil {
		return err
	}
	r.firstPID = cmp.Or(r.firstPID, proc.pid)
	timedOut, err := r.await(ctx, proc, values)
	switch {
	case ctx.Err() != nil:
		return r.stopped(ctx, proc)
	case err != nil:
		return err
	case timedOut:
		return failedInvocation{proc.failure(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
			"%s ran longer than the %s that the job allows", r.name, a.Calls.Rules().Timeout).TimedOut(a.Calls.Rules().Timeout)}
	}
	failure, failed := errors.AsType[*processor.Failure](r.exitFailure(proc))
	if err := proc.checkShutdown(ctx, failure); err != nil {
		return err
	}
	if !failed {
		r.notePipeline(proc)
		return nil
	}
	// A shell's status 126 or 127 normally means that this worker can't run the program. Here the item's value may
	// be the cause, so treat it as an ordinary failure of the invocation.
	if failure.Class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		failure.Class = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return failedInvocation{failure}
}

// await collects the output of a process until it has ended.
func (r *invocations) await(ctx context.Context, proc *process, values placeholder.Values) (timedOut bool, err error) {
	defer proc.finish()
	copied := make(chan error, 1)
	exited := make(chan struct{})
	go func() {
		err := proc.copyOut(r.output)
		if err != nil {
			proc.kill()
		}
		copied <- err
	}()
	go func() { defer close(exited); r.awaitInvocation(proc) }()
	describe := func() string { return format.Excerpt([]byte(values.Describe()), slowBytes) }
	proc.news.setInput(describe)
	calls := r.attempt.Calls
	defer calls.Slow("")
	var timeout <-chan struct{}
	if limit := calls.Rules().Timeout; limit > 0 {
		limited, stop := awake.WithTimeout(context.Background(), limit, nil)
		defer stop()
		timeout = limited.Done()
	}
	for slow, done := time.After(processor.SlowCall), ctx.Done(); ; {
		select {
		case <-exited:
			return timedOut, <-copied
		case <-slow:
			calls.Slow(describe())
		case <-timeout:
			timedOut = true
			timeout = nil
			proc.kill()
		case <-done:
			done = nil
			proc.kill()
		}
	}
}

// slowBytes limits the length of an invocation's placeholder values in messages about a slow or failed invocation.
const slowBytes = 200

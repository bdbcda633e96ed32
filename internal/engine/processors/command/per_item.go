package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a program once for each item of a batch, as xargs or GNU parallel would. The items of one batch run
// one after another:
//
//  1. processPart (per_item_input.go) splits the input into items.
//  2. runItem ends the batch early if it is overdue, and otherwise runs the item and records its outcome.
//  3. runWithRetries repeats a failed invocation, or postpones the retry to a later batch.
//  4. runOnce starts one process, and buffers its output.
//
// Output is passed on only after the invocation has succeeded, so a failed invocation contributes nothing to the
// result.

// perItemStep is the step that runs one process for each record or file. It retries and stops as processor.CallTracker
// describes.
type perItemStep struct {
	*program
	hasLoggedRetry *atomic.Bool // set once a retry has been logged; later retries aren't logged
	hasSucceeded   *atomic.Bool // set once an invocation of any batch has succeeded
}

// perItemBatch holds the state of one batch of a perItemStep.
type perItemBatch struct {
	placeholderExpander
	stepHasSucceeded *atomic.Bool // shared with perItemStep.hasSucceeded

	hasLoggedRetry *atomic.Bool // shared with perItemStep.hasLoggedRetry
	in             processor.Input
	output         *invocationOutput
	handleItem     func(context.Context, inputItem) error // handles one item; runItem, except in a dry run or an ItemLister
	extraTemplate  string                                 // see ItemLister.ExtraTemplate
	// baseLaunch holds the process settings that all invocations share. They also share one marker (see markerEnvVar),
	// so that detached processes are searched for once per batch. A search after each invocation would cost more than a
	// short invocation.
	baseLaunch launchSpec
	firstPID   int // the PID of the batch's first invocation; 0 before that invocation

	latestValues    placeholder.Values // the values of the latest invocation
	batchHasSuccess bool               // at least one invocation has succeeded
	nextItemIndex   int64              // the index of the next record in the input

	// inputDir is the folder of the current item's file, if that is a copy, or if the previous program made it.
	inputDir  *sandboxdir.Folder
	inputCopy fs.FileInfo // the file in inputDir, as it was before the first invocation; may be nil
	// isBorrowedCopyEdited is set while the current item's file is a copy that a host of `run --ssh` has fetched.
	isBorrowedCopyEdited func() bool

	// The following fields are used when the items are files that the previous program made.
	previousOutName string // the name of the current file
	// combinedOutDir is the folder that collects the outputs of all invocations; see moveToCombinedOutDir. It is nil
	// unless the previous program made a folder.
	combinedOutDir *outArtifact
}

// Run runs the program for each record of a batch.
func (s perItemStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	devNull, err := os.Open(os.DevNull)
	if err != nil {
		return err
	}
	defer devNull.Close()

	batch := &perItemBatch{
		placeholderExpander: placeholderExpander{program: s.program, attempt: a},
		hasLoggedRetry:      s.hasLoggedRetry,
		in:                  in,
		output:              newInvocationOutput(s.program, a, out),
		stepHasSucceeded:    s.hasSucceeded,
	}
	batch.baseLaunch = launchSpec{stdin: devNull, envMarker: newEnvMarker()}
	batch.handleItem = batch.runItem
	defer batch.close()

	if s.step.GetGetsFiles() {
		return batch.runForPreviousOutFiles(ctx)
	}
	if s.step.GetPrints() {
		batch.handleItem = batch.printDryRunCommand
	}
	for _, part := range in.Parts {
		// Keep only the current part, so that MILLRACE_FILE names its file.
		batch.in.Parts = []processor.Part{part}
		if err := batch.processPart(ctx, part); errors.Is(err, processor.ErrBatchEndedEarly) {
			break
		} else if err != nil {
			return err
		}
	}

	if a.SingleItem != nil && !batch.batchHasSuccess {
		return processor.ErrItemSkipped
	}
	return nil
}

func (b *perItemBatch) close() {
	if b.firstPID != 0 {
		b.killDetachedChildren(b.attempt, b.baseLaunch.envMarker, b.firstPID)
	}
	b.output.close()
	b.latestOut.remove()
	b.combinedOutDir.remove()
	b.removeInputDir()
}

// setInputDir makes the folder of an item's file accessible to the next invocations.
func (b *perItemBatch) setInputDir(folder *sandboxdir.Folder) {
	b.inputDir = folder
	b.baseLaunch.sharedInputDir = folder.Path(".")
}

// removeInputDir removes the folder that was passed to setInputDir, if there is one.
func (b *perItemBatch) removeInputDir() {
	b.inputCopy = nil
	_ = b.inputDir.Discard() // ignore errors: the attempt's folder is removed later anyway
	b.inputDir = nil
	b.baseLaunch.sharedInputDir = ""
}

// parseCommandForColumns parses the command's placeholders for records with the given column names.
func (b *perItemBatch) parseCommandForColumns(names placeholder.ColumnNames) (err error) {
	if b.commandTemplate != nil && slices.Equal(names, b.columnNames) {
		return nil
	}

	b.columnNames = names
	parse := placeholder.ParseWithImplicitItem
	if b.step.GetReadsStdin() {
		parse = placeholder.Parse
	}
	b.commandTemplate, err = parse(b.argv, jobspec.RunsInShell(b.step.GetOptions()), names)
	if err != nil {
		return processor.Fatal("%s %v", b.displayName, err)
	}

	schema := placeholder.ItemSchema{Columns: names, ItemsAreFiles: b.step.GetGetsFiles()}
	if err := schema.CheckCommand(b.step.GetUnchecked()); err != nil {
		return processor.Fatal("%s %v", b.displayName, err)
	}
	if b.commandTemplate.OutputTarget == nil && b.step.GetOut() != workpb.OutUse_OUT_USE_UNSPECIFIED {
		return processor.Fatal("%s uses {out}, but its input also has a column named out: rename that column, or declare the columns", b.displayName)
	}
	return nil
}

// invocationError is the error for a failed invocation of the program, which may be retried or skipped. Any other error
// ends the batch.
type invocationError struct{ *processor.Failure }

// runItem runs the program for the next record, and passes its output on.
func (b *perItemBatch) runItem(ctx context.Context, item inputItem) error {
	a := b.attempt
	a.Calls.RecordFirstInput()
	if a.Calls.IsRecordReleased(b.nextItemIndex) {
		return processor.ErrBatchEndedEarly
	}

	// If later steps depend on this batch having a single item, leave any further item to another batch.
	if isSecondItem := a.SingleItem != nil && b.batchHasSuccess && !b.step.GetGetsFiles(); isSecondItem {
		if b.tryEndBatchBefore(item) {
			return processor.ErrBatchEndedEarly
		}
		return processor.Fatal("%s needs a batch for each of its invocations, but this input can't be split into single items: put --sql 'FROM input' before it", b.displayName)
	}

	// A batch ends early only after its first invocation, so that every batch makes progress.
	mayEndEarly := b.firstPID != 0 && a.Calls.Policy().MayEndEarly
	if mayEndEarly && a.Calls.ShouldEndBatch() && b.tryEndBatchBefore(item) {
		return processor.ErrBatchEndedEarly
	}

	record := item.asBadRecord()
	tracker := a.Calls.TrackItem(format.BadRecordToProto(record))
	at := b.recordPosition(record)
	stop := a.Calls.ScheduleRelease(func() { a.Calls.ReleaseRecordsAfter(at) })
	err := b.runWithRetries(ctx, item, tracker)
	stop()

	switch failed, ok := errors.AsType[invocationError](err); {
	case ok:
		err = tracker.MarkFailed(failed.Error(), b.handleFailedItem(item, failed.Failure))
	case err == nil:
		tracker.MarkSucceeded()
		b.stepHasSucceeded.Store(true)
		b.batchHasSuccess = true
		err = b.forwardOutput(ctx)
	// The item's output already exists, so the item doesn't count as an invocation.
	case errors.Is(err, processor.ErrItemSkipped):
		b.nextItemIndex++
		return nil
	case errors.Is(err, processor.ErrBatchEndedEarly): // the item's retry is postponed
	// The error isn't the item's fault. End the batch before this item, so that the finished invocations are kept. If
	// the error persists, the next batch reports it.
	case mayEndEarly && ctx.Err() == nil && b.tryEndBatchBefore(item):
		return processor.ErrBatchEndedEarly
	}

	if err == nil {
		b.nextItemIndex++
		a.ReportRead(1, item.inputBytes)
	}
	return err
}

// forwardOutput hands the output of the latest invocation to the next step.
func (b *perItemBatch) forwardOutput(ctx context.Context) error {
	switch {
	case b.latestOut == nil:
		if b.in.IsRecordPerFile {
			return b.output.forward(newInputRecordMatcher(ctx, b.in))
		}
		return b.output.forward(nil)
	case b.combinedOutDir != nil:
		return b.moveToCombinedOutDir()
	}
	return b.forwardOutArtifact(ctx, b.latestValues, b.in, b.output)
}

// prepareItemValues returns an item's placeholder values. If the job names its output files after these values,
// prepareItemValues also sets the name of the item's output.
func (b *perItemBatch) prepareItemValues(item inputItem) (placeholder.Values, error) {
	values, err := item.placeholderValues()
	values.ItemNumber = cmp.Or(values.ItemNumber, b.attempt.StartPosition+b.nextItemIndex+1)
	if err == nil && b.step.GetNamesOutput() {
		err = b.attempt.ItemOutput.ClaimName(b.columnNames, values)
	}
	return values, err
}

// printDryRunCommand prints the command line for an item instead of running it. It replaces runItem in a dry run.
func (b *perItemBatch) printDryRunCommand(_ context.Context, item inputItem) error {
	b.attempt.Calls.RecordFirstInput()
	values, err := b.prepareItemValues(item)
	values.SlotNumber = 1
	if b.step.GetOut() == workpb.OutUse_OUT_USE_RESULT {
		values.OutputPath = b.attempt.ItemOutput.Path()
	} else if out := b.commandTemplate.OutputTarget; out != nil {
		values.OutputPath = filepath.Join("TEMP", outBaseName("", out, values))
	}

	var line string
	if err == nil {
		line, err = b.commandTemplate.FormatCommandLine(values)
		if err != nil {
			err = b.newCannotRunError(err)
		}
	}

	switch failed, ok := errors.AsType[invocationError](err); {
	case ok:
		err = b.handleFailedItem(item, failed.Failure)
	case err == nil:
		_, err = fmt.Fprintln(b.output.out, line)
	case errors.Is(err, processor.ErrItemSkipped):
		err = nil
	}
	if err == nil {
		b.nextItemIndex++
		b.attempt.ReportRead(1, item.inputBytes)
	}
	return err
}

func (b *perItemBatch) recordPosition(record *processor.BadRecord) processor.RecordPosition {
	return processor.RecordPosition{Index: b.nextItemIndex, File: record.File, Offset: record.Offset}
}

func (b *perItemBatch) tryEndBatchBefore(item inputItem) bool {
	return b.attempt.Calls.TryEndBatchBefore(b.recordPosition(item.asBadRecord()))
}

// attributeFailureToItem records in an invocation's failure which item has failed, and returns that item as a bad
// record.
func attributeFailureToItem(item inputItem, failure *processor.Failure) *processor.BadRecord {
	bad := item.asBadRecord()
	bad.Reason = failure.Error()
	bad.Trace = failure.Detail.GetDetail()
	bad.StdoutTail = failure.Detail.GetOutput()
	bad.IsFailedInvocation = true
	failure.Detail.FailedInvocation = true
	failure.Detail.BadRecords = []*pb.BadRecord{format.BadRecordToProto(bad)}
	return bad
}

// handleFailedItem skips an item whose invocations have all failed, or ends the batch. Its result is that of
// Attempt.HandleFailedRecord.
func (b *perItemBatch) handleFailedItem(item inputItem, failure *processor.Failure) error {
	bad := attributeFailureToItem(item, failure)
	a := *b.attempt
	// If no invocation of this batch has succeeded yet, fail the whole batch instead of skipping the item, so that it
	// gets its extra attempt on another host. After a success, that would repeat finished work.
	a.MaySkipFailedInvocations = a.MaySkipFailedInvocations && (b.batchHasSuccess || !a.RetriesOnOtherHost)
	return a.HandleFailedRecord(b.recordPosition(bad), bad, failure)
}

// runWithRetries runs the program for a record until an invocation succeeds, or the retries are used up.
func (b *perItemBatch) runWithRetries(ctx context.Context, item inputItem, tracker *processor.ItemTracker) error {
	values, err := b.prepareItemValues(item)
	if err != nil {
		return err
	}
	b.latestValues = values
	b.output.tags = b.outputTags(values)
	calls := b.attempt.Calls
	a := *b.attempt
	if a.LogForItem != nil {
		description := sync.OnceValue(func() string { return b.describeItem(values) })
		a.Log = func(text []byte) { b.attempt.LogForItem(description(), text) }
	}
	checkInput := b.newInPlaceEditCheck()

	for retries := calls.Policy().ResumeAtRetry; ; retries++ {
		if err := waitForRateLimit(ctx, &a); err != nil {
			return err
		}

		began := time.Now()
		reason := ""
		err := b.expandAndRun(b.baseLaunch, values, func(launch launchSpec) error {
			if err := b.runOnce(ctx, &a, values, launch); err != nil {
				return err
			}
			if err := b.checkInputCopyUntouched(); err != nil {
				return err
			}
			return checkInput()
		})
		if err != nil {
			reason = err.Error()
		}
		tracker.RecordCall(time.Since(began), reason)

		invocation, failed := errors.AsType[invocationError](err)
		if failed {
			calls.SetErrorKind(fmt.Sprint(invocation.Detail.GetExitStatus(), invocation.Detail.GetSignal()))
		}
		if !failed || retries >= calls.Policy().MaxRetries {
			if retries > 0 {
				calls.RecordRetryOutcome(1, err == nil)
			}
			return err
		}

		calls.RecordFailedCall(time.Since(began), reason)
		if a.Log != nil && !b.hasLoggedRetry.Swap(true) {
			a.Log(fmt.Appendf(nil, "%v (input: %s); trying again\n", err, b.describeItem(values)))
		}

		position := b.recordPosition(attributeFailureToItem(item, invocation.Failure))
		if postponed := calls.TryPostponeRetry(retries+1, b.stepHasSucceeded.Load(), position, invocation.Failure); postponed {
			return tracker.MarkFailed(reason, processor.ErrBatchEndedEarly)
		}
		if err := sleep.For(ctx, calls.StartRetryBackoff(retries+1, b.stepHasSucceeded.Load())); err != nil {
			return err
		}
		a.AttemptNumber++ // the next invocation sees this number in MILLRACE_ATTEMPT
	}
}

// runOnce runs one process, and leaves its output in b.output.
func (b *perItemBatch) runOnce(ctx context.Context, a *processor.Attempt, values placeholder.Values, launch launchSpec) error {
	b.output.reset()
	if b.step.GetReadsStdin() {
		if _, err := launch.stdin.Seek(0, io.SeekStart); err != nil {
			return err
		}
	}

	proc, err := b.startProcess(a, b.in, launch)
	if errors.Is(err, syscall.E2BIG) {
		return b.newCannotRunError("its arguments are longer than the system allows")
	}
	if err != nil {
		return err
	}
	b.firstPID = cmp.Or(b.firstPID, proc.pid)

	timedOut, err := b.awaitProcess(ctx, proc, values)
	switch {
	case ctx.Err() != nil:
		return b.newCancellationError(ctx, proc)
	case err != nil:
		return err
	case timedOut:
		limit := a.Calls.Policy().CallTimeout
		return invocationError{proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
			"%s ran longer than the %s that the job allows", b.displayName, limit).MarkTimedOut(limit)}
	}

	failure, failed := errors.AsType[*processor.Failure](b.checkExitStatus(proc))
	if err := proc.abortIfShuttingDown(ctx, failure); err != nil {
		return err
	}
	if !failed {
		return nil
	}

	// A shell's status 126 or 127 normally means that this worker can't run the program. Here the item's value may
	// be the cause, so treat it as an ordinary failure of the invocation.
	if failure.Class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		failure.Class = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return invocationError{failure}
}

// awaitProcess collects the output of a process until it has ended. It kills the process if the call times out or ctx
// ends, and still waits for its exit.
func (b *perItemBatch) awaitProcess(ctx context.Context, proc *process, values placeholder.Values) (timedOut bool, err error) {
	defer proc.releaseResources()
	copied := make(chan error, 1)
	exited := make(chan struct{})
	go func() {
		err := proc.copyStdoutTo(b.output)
		if err != nil {
			proc.kill()
		}
		copied <- err
	}()
	go func() { defer close(exited); b.awaitInvocation(proc) }()

	describe := func() string { return b.describeItem(values) }
	proc.progress.setInputDescriber(describe)
	calls := b.attempt.Calls
	defer calls.SetSlowRecord("")

	var timeout <-chan struct{}
	if limit := calls.Policy().CallTimeout; limit > 0 {
		limited, stop := activeclock.WithTimeout(context.Background(), limit, nil)
		defer stop()
		timeout = limited.Done()
	}

	for slow, done := time.After(processor.SlowCallThreshold), ctx.Done(); ; {
		select {
		case <-exited:
			return timedOut, <-copied
		case <-slow:
			calls.SetSlowRecord(describe())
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

// describeItem returns an invocation's item for messages and for the log. It masks secrets first, because quoting or
// truncating a secret would keep it from being recognized.
func (b *perItemBatch) describeItem(values placeholder.Values) string {
	values.WholeItem = slices.Clone(values.WholeItem)
	for i, text := range values.WholeItem {
		values.WholeItem[i] = redact.Secrets(nil).Redact(b.secrets.RedactExactMatches(text)) // the second call hides URLs' passwords
	}
	return format.RecordExcerpt([]byte(values.FormatItem()), maxItemExcerptBytes)
}

// maxItemExcerptBytes limits the length of an invocation's placeholder values in messages and in the log.
const maxItemExcerptBytes = 200

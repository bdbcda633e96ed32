// Package chain runs the steps of a stage concurrently: each step reads the previous step's output as it is
// written. The plan decides the steps and their input.
//
// Neighbouring steps are connected by an unbuffered stepPipe, so a slow step slows down the steps before it. A step
// starts only when its predecessor has written something or has ended, because the first write determines whether its
// input is text or Arrow records.
package chain

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// PreparedStep is one step of a chain, ready to run.
type PreparedStep struct {
	Step processor.Step
	// OutputFormat is the format of the step's output, if the step writes bytes rather than records.
	OutputFormat pb.Format
	// OnlyConvertsFormat means that the step only converts the previous step's records to another format.
	OnlyConvertsFormat bool
	// HasHeaderLine means that the step's output begins with a header line, which is not a record.
	HasHeaderLine bool
	// StopsWhenUnneeded means that the step is ended early when the next step needs no more input. This applies to a
	// program, and to the steps that pass on a program's output. Other steps always finish their batch.
	StopsWhenUnneeded bool
	// AcceptsLazyRecords means that the step accepts a *processor.LazyFileRecord in its input.
	AcceptsLazyRecords bool
}

// PrepareSteps creates each step of a plan with newStep. If it fails, it returns the steps created
// so far, and the caller must close them.
func PrepareSteps(steps []*workpb.Step, newStep func(*workpb.Step) (processor.Step, error)) (prepared []PreparedStep, err error) {
	stopsWhenUnneeded := false
	for _, step := range steps {
		instance, err := newStep(step)
		if err != nil {
			return prepared, err
		}

		isProgram := step.GetCommand() != nil && !step.GetCommand().GetOptions().GetWarm()
		onlyTransformsInput := step.GetSql() != nil || step.GetRead() != nil || step.GetEncode() != nil
		stopsWhenUnneeded = isProgram || stopsWhenUnneeded && onlyTransformsInput
		prepared = append(prepared, PreparedStep{
			Step:               instance,
			OutputFormat:       stepOutputFormat(step),
			OnlyConvertsFormat: step.GetEncode() != nil,
			HasHeaderLine:      writesCSVHeader(step),
			StopsWhenUnneeded:  stopsWhenUnneeded,
			AcceptsLazyRecords: step.GetPython() != nil,
		})
	}
	return prepared, nil
}

// Close closes all steps.
func Close(steps []PreparedStep) error {
	errs := make([]error, len(steps))
	for i, step := range steps {
		errs[i] = step.Step.Close()
	}
	return errors.Join(errs...)
}

// Run runs the steps concurrently: each reads the previous step's output. If several steps fail, it returns the
// error nearest to the source, because that error caused the others.
func Run(ctx context.Context, a *processor.Attempt, steps []PreparedStep, in processor.Input, out processor.Output) error {
	_, err := RunTimed(ctx, a, steps, in, out)
	return err
}

// RunTimed is like Run, but also returns each step's running time, excluding the time spent waiting for its
// neighbours.
func RunTimed(
	ctx context.Context, a *processor.Attempt, steps []PreparedStep, in processor.Input, out processor.Output,
) ([]time.Duration, error) {
	times := make([]time.Duration, len(steps))
	return times, runPipelined(ctx, a, steps, in, out, times)
}

// runPipelined runs the first step in a new goroutine, and the remaining steps recursively, with a pipe in between. It
// stores each step's running time in times.
func runPipelined(
	ctx context.Context, a *processor.Attempt, steps []PreparedStep, in processor.Input, out processor.Output, times []time.Duration,
) error {
	if len(steps) == 1 {
		defer func(start time.Time) { times[0] = time.Since(start) }(time.Now())
		return CatchPanic(func() error { return steps[0].Step.Run(ctx, a, in, out) })
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	pipe := newPipe()
	var between processor.Output = pipe
	if steps[1].AcceptsLazyRecords {
		between = processor.LazyRecordOutput{Output: pipe}
	}
	go func() {
		pipe.writerErr = runPipelined(ctx, a, steps[:1], in, between, times)
		times[0] = pipe.writerBlockedTime.subtractFrom(times[0])
		close(pipe.writerDone)
	}()

	nextInput, err := pipe.awaitInput(steps[0].OutputFormat, in.MaxRecordBytes)
	if err == nil {
		// The next step's records still come from the same file, so pass on the file's name.
		if len(in.Parts) == 1 && len(nextInput.Parts) == 1 {
			nextInput.Parts[0].Name = in.Parts[0].Name
			nextInput.Parts[0].UserPath = in.Parts[0].UserPath
			nextInput.Parts[0].Offset = -1
		}
		nextInput.OriginalFile = in.OriginalFile
		if len(in.Parts) == 1 { // an empty input has no part
			nextInput.OriginalFile = cmp.Or(in.OriginalFile, in.Parts[0].UserPath)
		}

		nextAttempt := *a
		nextAttempt.StepIndex++
		// Only the first step reports progress, so that the input isn't counted twice.
		nextAttempt.ReportRead = func(int64, int64) {}
		nextAttempt.SetProgressSource = nil

		// Discard the time spent waiting for the first write, because the next step starts only now.
		pipe.readerBlockedTime.Store(0)
		err = runPipelined(ctx, &nextAttempt, steps[1:], nextInput, out, times[1:])
		times[1] = pipe.readerBlockedTime.subtractFrom(times[1])
	}

	// The later steps have ended. Decide what the first step's remaining writes return: an error stops that step, and
	// nil lets it finish its batch while its output is discarded.
	if err != nil {
		cancel(err)
		pipe.errAfterReaderDone = errNextStepFailed
	} else if steps[0].StopsWhenUnneeded {
		pipe.errAfterReaderDone = processor.ErrNoMoreInputNeeded
	}
	close(pipe.readerDone)
	<-pipe.writerDone

	writerFailed := pipe.writerErr != nil && !errors.Is(pipe.writerErr, processor.ErrNoMoreInputNeeded)
	if writerFailed && !isCausedByLaterFailure(pipe.writerErr, err) {
		return pipe.writerErr
	}
	return err
}

// isCausedByLaterFailure reports whether a step's error is merely a consequence of a later step's failure.
func isCausedByLaterFailure(err, later error) bool {
	return errors.Is(err, errNextStepFailed) || later != nil && (errors.Is(err, later) || errors.Is(err, context.Canceled))
}

// CatchPanic turns a panic into a failure.
func CatchPanic(f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "the processor panicked: %v", p)
			failure.Detail.Detail = string(debug.Stack())
			err = failure
		}
	}()
	return f()
}

// errNextStepFailed stops a step whose successor has failed.
var errNextStepFailed = errors.New("the next step has failed")

// pipeChunk is one write to a pipe: bytes or a batch.
type pipeChunk struct {
	bytes []byte
	batch arrow.RecordBatch
}

// stepPipe carries the output of one step to the next. A write returns when the reader has consumed all of it.
type stepPipe struct {
	chunks             chan pipeChunk
	currentChunk       pipeChunk     // the chunk that the reader has received, but not yet fully consumed
	chunkConsumed      chan struct{} // signals that the current chunk was consumed
	writerDone         chan struct{} // closed when the writer has ended; writerErr then holds its result
	writerErr          error
	readerDone         chan struct{} // closed when the reader has ended; writes then return errAfterReaderDone
	errAfterReaderDone error

	writerBlockedTime, readerBlockedTime blockedTime
}

// blockedTime is the time that a step has waited for a neighbour, in nanoseconds.
type blockedTime struct{ atomic.Int64 }

func (b *blockedTime) addSince(start time.Time) { b.Add(int64(time.Since(start))) }

// subtractFrom subtracts the waiting time from a step's running time. The waits can exceed the running time, because a
// program can wait for both neighbours at once. The result is then 0.
func (b *blockedTime) subtractFrom(from time.Duration) time.Duration {
	return max(from-time.Duration(b.Load()), 0)
}

func newPipe() *stepPipe {
	return &stepPipe{
		chunks:        make(chan pipeChunk),
		chunkConsumed: make(chan struct{}, 1),
		writerDone:    make(chan struct{}),
		readerDone:    make(chan struct{}),
	}
}

// Write hands bytes to the reader.
func (p *stepPipe) Write(data []byte) (int, error) {
	if len(data) == 0 {
		return 0, nil
	}
	return len(data), p.sendChunk(pipeChunk{bytes: data})
}

// WriteRecords hands a batch to the reader.
func (p *stepPipe) WriteRecords(batch arrow.RecordBatch) error {
	return p.sendChunk(pipeChunk{batch: batch})
}

// sendChunk blocks until the reader has consumed the whole chunk, so that the writer may reuse its memory afterwards.
func (p *stepPipe) sendChunk(chunk pipeChunk) error {
	defer p.writerBlockedTime.addSince(time.Now())
	select {
	case p.chunks <- chunk:
	case <-p.readerDone:
		return p.errAfterReaderDone
	}
	select {
	case <-p.chunkConsumed:
		return nil
	case <-p.readerDone:
		return p.errAfterReaderDone
	}
}

// awaitChunk waits until there is a current chunk. It returns false if the writer has ended.
func (p *stepPipe) awaitChunk() bool {
	if len(p.currentChunk.bytes) > 0 || p.currentChunk.batch != nil {
		return true
	}
	defer p.readerBlockedTime.addSince(time.Now())
	select {
	case p.currentChunk = <-p.chunks:
		return true
	case <-p.writerDone:
		return false
	}
}

// awaitInput waits for the first write, and returns the next step's input.
func (p *stepPipe) awaitInput(format pb.Format, maxRecord int64) (processor.Input, error) {
	in := processor.Input{Format: format, MaxRecordBytes: maxRecord}
	switch wrote := p.awaitChunk(); {
	case !wrote && p.writerErr != nil:
		return in, errNextStepFailed
	case p.currentChunk.batch != nil:
		in.Format = pb.Format_FORMAT_ARROW
		in.Parts = []processor.Part{{Records: p.records}}
	case wrote:
		in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(p), nil }}}
	}
	return in, nil
}

func (p *stepPipe) records(context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for p.awaitChunk() {
			if !yield(p.currentChunk.batch, nil) {
				return
			}
			p.currentChunk = pipeChunk{}
			p.chunkConsumed <- struct{}{}
		}
		if p.writerErr != nil {
			yield(nil, p.writerErr)
		}
	}
}

// Read copies the bytes that were written.
func (p *stepPipe) Read(into []byte) (int, error) {
	if !p.awaitChunk() {
		return 0, cmp.Or(p.writerErr, io.EOF)
	}
	n := copy(into, p.currentChunk.bytes)
	p.currentChunk.bytes = p.currentChunk.bytes[n:]
	if len(p.currentChunk.bytes) == 0 {
		p.chunkConsumed <- struct{}{}
	}
	return n, nil
}

// writesCSVHeader reports whether a step converts a program's output to CSV with a header line.
func writesCSVHeader(step *workpb.Step) bool {
	merge := step.GetUnite().GetPrinted()
	return merge.GetTo() == pb.Format_FORMAT_CSV && !merge.GetKeepsText()
}

// stepOutputFormat returns the format in which a step writes its output, if the step writes bytes.
func stepOutputFormat(step *workpb.Step) pb.Format {
	switch {
	case step.GetPython().GetJson():
		return pb.Format_FORMAT_JSON
	case step.GetPython() != nil, step.GetUnite() != nil, step.GetRead() != nil, step.GetSql() != nil, step.GetBlank() != nil:
		return cmp.Or(step.GetUnite().GetPrinted().GetTo(), pb.Format_FORMAT_ARROW)
	case step.GetCommand().GetOptions().GetTag():
		return pb.Format_FORMAT_LINES
	}
	return cmp.Or(step.GetCommand().GetOptions().GetOutputFormat(), step.GetEncode().GetFormat(), pb.Format_FORMAT_LINES)
}

// Package chain runs steps one after the other, all at once: each reads what the one
// before writes, while it writes it. What the steps do, and over what, is decided
// elsewhere.
package chain

import (
	"context"
	"errors"
	"io"
	"runtime/debug"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// Link is one step of a chain, ready to run.
type Link struct {
	Step processor.Step
	// Format of the bytes that the step writes, if it writes bytes.
	Format pb.Format
	// Encodes says that the step only writes the records of the one before in
	// another form.
	Encodes bool
	// stops says that the step ends when the next one has enough. This holds for a program, and
	// for steps that pass its output on. Other steps finish their batch.
	stops bool
}

// New makes the links of a plan's steps. Those that were made are there to be closed when
// it fails.
func New(steps []*pb.Step, make func(*pb.Step) (processor.Step, error)) (links []Link, err error) {
	stops := false
	for _, step := range steps {
		made, err := make(step)
		if err != nil {
			return links, err
		}
		program := step.GetCommand() != nil && !step.GetCommand().GetOptions().GetWarm()
		stops = program || stops && (step.GetSql() != nil || step.GetRead() != nil || step.GetEncode() != nil)
		links = append(links, Link{Step: made, Format: written(step), Encodes: step.GetEncode() != nil, stops: stops})
	}
	return links, nil
}

// Close closes the steps of all links.
func Close(links []Link) error {
	errs := make([]error, len(links))
	for i, l := range links {
		errs[i] = l.Step.Close()
	}
	return errors.Join(errs...)
}

// Run runs the links one after the other over in, all at once: each reads what
// the one before writes, while it writes it. It returns the first error of the
// link that is nearest to the source, since the others follow from it.
func Run(ctx context.Context, a *processor.Attempt, links []Link, in processor.Input, out processor.Output) error {
	if len(links) == 1 {
		return guarded(ctx, a, links[0].Step, in, out)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	pipe := newPipe(ctx)
	upstream := make(chan error, 1)
	go func() {
		err := guarded(ctx, a, links[0].Step, in, pipe)
		pipe.end(err)
		upstream <- err
	}()
	rest, err := pipe.input(links[0].Format, in.MaxRecordBytes)
	if err == nil {
		if len(in.Parts) == 1 && len(rest.Parts) == 1 { // still of that file
			rest.Parts[0].Name, rest.Parts[0].Given, rest.Parts[0].Offset = in.Parts[0].Name, in.Parts[0].Given, -1
		}
		err = Run(ctx, inner(a), links[1:], rest, out)
	}
	switch {
	case err != nil:
		cancel(err)
		pipe.stop(errUnwanted)
	case links[0].stops:
		pipe.stop(processor.ErrEnough)
	default:
		pipe.stop(nil)
	}
	if first := <-upstream; first != nil && !errors.Is(first, processor.ErrEnough) && !follows(first, err) {
		return first
	}
	return err
}

// follows says that a step ended with an error because a later one had failed:
// it was told so, or it was stopped for that.
func follows(err, later error) bool {
	return errors.Is(err, errUnwanted) || later != nil && (errors.Is(err, later) || errors.Is(err, context.Canceled))
}

// inner is the attempt as later steps see it: what they read is no input.
func inner(a *processor.Attempt) *processor.Attempt {
	later := *a
	later.Read = func(int64, int64) {}
	return &later
}

// guarded runs a step; a panic of its code is a failure.
func guarded(ctx context.Context, a *processor.Attempt, step processor.Step, in processor.Input, out processor.Output) error {
	return Caught(func() error { return step.Run(ctx, a, in, out) })
}

// Caught turns a panic into a failure.
func Caught(f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "the processor panicked: %v", p)
			failure.Detail.Detail = string(debug.Stack())
			err = failure
		}
	}()
	return f()
}

// errUnwanted tells a step that the next one failed: what it still has to say
// is of no use.
var errUnwanted = errors.New("the next step has failed")

// pipe carries the output of one step to the next, as bytes or as records,
// whichever it turns out to write. At most one write is under way.
type pipe struct {
	ctx   context.Context
	kind  chan pb.OutputKind // what is written, known with the first write; closed at the end
	once  sync.Once
	bytes chan []byte
	batch chan arrow.RecordBatch
	taken chan struct{} // the reader is done with the last batch or bytes
	done  chan struct{} // the reader has ended
	err   error         // why the writer ended; valid once ended is closed
	ended chan struct{}
	quit  error // what later writes are told; valid once done is closed
}

func newPipe(ctx context.Context) *pipe {
	return &pipe{
		ctx:  ctx,
		kind: make(chan pb.OutputKind, 1), bytes: make(chan []byte), batch: make(chan arrow.RecordBatch),
		taken: make(chan struct{}), done: make(chan struct{}), ended: make(chan struct{}),
	}
}

// Write hands bytes to the reader and returns when they are used up.
func (p *pipe) Write(data []byte) (int, error) {
	if len(data) == 0 {
		return 0, nil
	}
	p.once.Do(func() { p.kind <- pb.OutputKind_OUTPUT_KIND_BYTES })
	return len(data), hand(p, p.bytes, data)
}

// WriteRecords hands a batch to the reader and returns when it is used up.
func (p *pipe) WriteRecords(batch arrow.RecordBatch) error {
	p.once.Do(func() { p.kind <- pb.OutputKind_OUTPUT_KIND_ARROW })
	return hand(p, p.batch, batch)
}

// hand gives one item to the reader and waits until it is used. A reader that
// has ended well wanted no more: the rest is dropped.
func hand[T any](p *pipe, to chan T, item T) error {
	select {
	case to <- item:
	case <-p.done:
		return p.quit
	}
	select {
	case <-p.taken:
		return nil
	case <-p.done:
		return p.quit
	}
}

// end says that nothing more will be written, and why.
func (p *pipe) end(err error) {
	p.err = err
	p.once.Do(func() { close(p.kind) })
	close(p.ended)
}

// stop says that nothing more will be read. Later writes return err.
func (p *pipe) stop(err error) {
	p.quit = err
	close(p.done)
}

// input waits for the first write, and is what the next step reads.
func (p *pipe) input(format pb.Format, maxRecord int64) (processor.Input, error) {
	in := processor.Input{Format: format, MaxRecordBytes: maxRecord}
	kind, wrote := <-p.kind
	switch {
	case !wrote && p.failed() != nil:
		return in, errUnwanted
	case !wrote:
		return in, nil
	case kind == pb.OutputKind_OUTPUT_KIND_ARROW:
		in.Format = pb.Format_FORMAT_ARROW
		in.Parts = []processor.Part{{Records: p.records}}
	default:
		in.Parts = []processor.Part{{Open: func(context.Context) (io.ReadCloser, error) { return &pipeReader{pipe: p}, nil }}}
	}
	return in, nil
}

// failed is the writer's error, once it has ended.
func (p *pipe) failed() error {
	<-p.ended
	return p.err
}

func (p *pipe) records(context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for {
			select {
			case batch := <-p.batch:
				if !yield(batch, nil) {
					return
				}
				p.taken <- struct{}{}
			case <-p.ended:
				if p.err != nil {
					yield(nil, p.err)
				}
				return
			}
		}
	}
}

// pipeReader reads the bytes of a pipe.
type pipeReader struct {
	pipe *pipe
	rest []byte
}

// Read copies what was written.
func (r *pipeReader) Read(into []byte) (int, error) {
	for len(r.rest) == 0 {
		select {
		case r.rest = <-r.pipe.bytes:
		case <-r.pipe.ended:
			if r.pipe.err != nil {
				return 0, r.pipe.err
			}
			return 0, io.EOF
		}
	}
	n := copy(into, r.rest)
	r.rest = r.rest[n:]
	if len(r.rest) == 0 {
		r.pipe.taken <- struct{}{}
	}
	return n, nil
}

// Close is there for the interface; the chain itself stops the writer.
func (r *pipeReader) Close() error { return nil }

// written is the format of what a step writes when it writes bytes.
func written(step *pb.Step) pb.Format {
	format := pb.Format_FORMAT_UNSPECIFIED
	switch p := step.GetProcessor().(type) {
	case *pb.Step_Command:
		format = p.Command.GetOptions().GetOutputFormat()
	case *pb.Step_Python:
		format = pb.Format_FORMAT_JSON
	case *pb.Step_Unite, *pb.Step_Read:
		format = pb.Format_FORMAT_ARROW
	case *pb.Step_Encode:
		format = p.Encode.GetFormat()
	}
	if format == pb.Format_FORMAT_UNSPECIFIED {
		return pb.Format_FORMAT_LINES
	}
	return format
}

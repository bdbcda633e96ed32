package api

import (
	"context"
	"errors"
	"io"
	"iter"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Result is a job's result as it comes in, in source order. It is read once, by
// one goroutine, either as bytes (it is an io.Reader) or output by output. When its
// connection breaks it goes on over another one, for as long as its context lasts.
type Result struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	id     string
	stream grpc.ServerStreamingClient[pb.ReadResultResponse]

	header *pb.ResultHeader // nil before the first message
	data   []byte           // received, and not yet read
	begins bool             // data begins an output that has not been handed out
	err    error            // ended the result; io.EOF at its end

	outputs uint64 // that have begun, and those that were left out
	inside  bool   // one has begun
	got     int    // bytes of the last one
	known   int    // of these, how many come once more
	again   bool   // that output itself begins once more
	retry   retry
}

// Result opens the result of a job that has no file sink, and waits until it is
// known what it is made of. The caller must Close it. A job that fails ends the
// result with an error of code Failed, before or after bytes were read.
func (c *Client) Result(ctx context.Context, id string) (*Result, error) {
	return c.ResultFrom(ctx, id, 0)
}

// ResultFrom is Result without the first outputs.
func (c *Client) ResultFrom(ctx context.Context, id string, skip uint64) (*Result, error) {
	r := &Result{client: c, id: id, outputs: skip}
	r.ctx, r.cancel = context.WithCancel(ctx)
	if err := r.receive(); err != nil && !errors.Is(err, io.EOF) {
		r.cancel()
		return nil, err
	}
	return r, nil
}

// Header tells what the bytes are.
func (r *Result) Header() *pb.ResultHeader {
	if r.header == nil {
		return &pb.ResultHeader{}
	}
	return r.header
}

// Close ends the reading. What was not read is lost.
func (r *Result) Close() error {
	r.cancel()
	return nil
}

// receive takes the next message. It is called only when all data was read.
func (r *Result) receive() error {
	for r.err == nil {
		message, err := r.next()
		switch h := message.GetHeader(); {
		case h != nil && r.header != nil && h.GetRestarted() != r.header.GetRestarted():
			r.err = Restarted(r.id)
		case err == nil:
			r.take(message)
			return nil
		case errors.Is(err, io.EOF):
			r.err = io.EOF
		case r.client.again(r.ctx, err, r.header != nil, &r.retry):
			r.resume()
		default:
			r.err = wire(err)
		}
	}
	return r.err
}

func (r *Result) next() (message *pb.ReadResultResponse, err error) {
	if r.stream == nil {
		skip := r.outputs
		if r.again {
			skip--
		}
		r.stream, err = r.client.jobs.ReadResult(r.ctx, &pb.ReadResultRequest{Id: r.id, SkipOutputs: skip})
		if err != nil {
			return nil, err
		}
	}
	return r.stream.Recv()
}

// resume has the result read on from the output that was being read.
func (r *Result) resume() {
	r.stream = nil
	r.known, r.again = r.got, r.inside
}

// take takes a message, but for what came before the connection broke.
func (r *Result) take(m *pb.ReadResultResponse) {
	r.retry = retry{}
	if r.header == nil {
		r.header = m.GetHeader()
	}
	if m.GetBeginsOutput() && r.again {
		r.again = false
	} else if m.GetBeginsOutput() {
		r.outputs++
		r.begins, r.inside, r.got = true, true, 0
	}
	known := min(r.known, len(m.GetData()))
	r.known -= known
	r.data = m.GetData()[known:]
	r.got += len(r.data)
}

// Read reads the bytes of all outputs, one after the other.
func (r *Result) Read(p []byte) (int, error) {
	for len(r.data) == 0 {
		if err := r.receive(); err != nil {
			return 0, err
		}
	}
	r.begins = false
	n := copy(p, r.data)
	r.data = r.data[n:]
	return n, nil
}

// WriteTo writes the bytes of all outputs to w, as they come.
func (r *Result) WriteTo(w io.Writer) (int64, error) {
	var written int64
	for {
		n, err := w.Write(r.data)
		written += int64(n)
		if err != nil {
			return written, err
		}
		if err := r.receive(); err != nil {
			return written, eofIsNil(err)
		}
	}
}

func eofIsNil(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// Outputs reads output by output: for Arrow, each is an IPC stream of its own.
// A reader is good until the next is asked for; what it has not read is skipped.
// The last pair is an error when the result ended with one.
func (r *Result) Outputs() iter.Seq2[io.Reader, error] {
	return func(yield func(io.Reader, error) bool) {
		for {
			if err := r.nextOutput(); err != nil {
				if !errors.Is(err, io.EOF) {
					yield(nil, err)
				}
				return
			}
			if !yield(&outputReader{r}, nil) {
				return
			}
		}
	}
}

// nextOutput skips to where an output begins, and marks it as handed out.
func (r *Result) nextOutput() error {
	for !r.begins {
		if err := r.receive(); err != nil {
			return err
		}
	}
	r.begins = false
	return nil
}

type outputReader struct{ result *Result }

// Read reads up to where the next output begins.
func (o *outputReader) Read(p []byte) (int, error) {
	r := o.result
	for len(r.data) == 0 && !r.begins {
		if err := r.receive(); err != nil {
			return 0, err
		}
	}
	if r.begins {
		return 0, io.EOF
	}
	n := copy(p, r.data)
	r.data = r.data[n:]
	return n, nil
}

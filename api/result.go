package api

import (
	"context"
	"errors"
	"io"
	"iter"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Result streams a job's result in source order. One goroutine reads it once, either as an
// io.Reader or with Outputs. If the connection breaks, Result reconnects and resumes until its
// context ends. If the job was retried meanwhile, Result ends with an error of code Conflict.
type Result struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	id     string
	stream grpc.ServerStreamingClient[pb.ReadResultResponse]

	header *pb.ResultHeader // nil before the first message
	data   []byte           // received but not yet read
	begins bool             // data starts an output that the caller hasn't begun to read
	err    error            // the error that ended the result; io.EOF at its normal end

	outputs      uint64 // outputs that have started or were skipped
	started      bool   // an output has started
	received     int    // bytes received of the current output
	repeated     int    // bytes that a resumed stream repeats
	repeatsStart bool   // a resumed stream starts with the current output again
	retry        backoff
}

// Result opens the result of a job that has no file sink, and waits for its header. The caller
// must Close it. If the job fails, the result ends with an error of code Failed, possibly
// after some data.
//
// The result has the job's Sink.Format, which [Result.Header] reports. By default, a program's
// output is unchanged, and a query's records are an Arrow IPC stream. To get text from a query,
// submit it with the format FORMAT_CSV or FORMAT_JSON.
func (c *Client) Result(ctx context.Context, id string) (*Result, error) {
	return c.ResultFrom(ctx, id, 0)
}

// ResultFrom is like Result, but skips the first skip outputs.
func (c *Client) ResultFrom(ctx context.Context, id string, skip uint64) (*Result, error) {
	r := &Result{client: c, id: id, outputs: skip}
	r.ctx, r.cancel = context.WithCancel(ctx)
	if err := r.receive(); err != nil && !errors.Is(err, io.EOF) {
		r.cancel()
		return nil, err
	}
	return r, nil
}

// Header describes the result's format.
func (r *Result) Header() *pb.ResultHeader {
	if r.header == nil {
		return &pb.ResultHeader{}
	}
	return r.header
}

// Close stops reading, and discards unread data.
func (r *Result) Close() error {
	r.cancel()
	return nil
}

// receive replaces data with the next message's, and reconnects if necessary.
func (r *Result) receive() error {
	for r.err == nil {
		message, err := r.next()
		switch {
		case err == nil:
			r.take(message)
			return nil
		case errors.Is(err, io.EOF):
			r.err = io.EOF
		case r.client.shouldReconnect(r.ctx, err, r.header != nil, &r.retry):
			r.resume()
		default:
			r.err = clientError(err)
		}
	}
	return r.err
}

func (r *Result) next() (message *pb.ReadResultResponse, err error) {
	if r.stream == nil {
		request := &pb.ReadResultRequest{Id: r.id, SkipOutputs: r.outputs, AllowStale: r.client.stale}
		if r.repeatsStart {
			request.SkipOutputs--
		}
		if r.header != nil {
			request.Version = &r.header.Version
		}
		r.stream, err = r.client.jobs.ReadResult(r.ctx, request)
		if err != nil {
			return nil, err
		}
	}
	return r.stream.Recv()
}

// resume makes the next stream start at the current output, and skip its received bytes.
func (r *Result) resume() {
	r.stream = nil
	r.repeated, r.repeatsStart = r.received, r.started
}

// take stores a message's data, without the bytes that arrived before a reconnect.
func (r *Result) take(m *pb.ReadResultResponse) {
	r.retry = backoff{}
	if r.header == nil {
		r.header = m.GetHeader()
	}
	if m.GetBeginsOutput() && r.repeatsStart {
		r.repeatsStart = false
	} else if m.GetBeginsOutput() {
		r.outputs++
		r.begins, r.started, r.received = true, true, 0
	}
	repeated := min(r.repeated, len(m.GetData()))
	r.repeated -= repeated
	r.data = m.GetData()[repeated:]
	r.received += len(r.data)
}

// Read reads the concatenated outputs.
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

// WriteTo writes the concatenated outputs to w as they arrive.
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

// Outputs returns a reader for each output. For Arrow, each output is a separate IPC stream. A
// reader is valid until the next iteration, which skips its unread bytes. An error ends the
// sequence.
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

// nextOutput skips to the start of the next output.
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

// Read returns io.EOF at the start of the next output.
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

package api

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Result streams a job's result in source order, as one file. It can be read only once, and is not safe for
// concurrent use. If the connection breaks or the coordinator is busy, Result resumes until its context ends. If the
// job was retried meanwhile, Result ends with an error of code Conflict.
type Result struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	// request has the job's ID and the options.
	request *pb.ReadResultRequest
	stream  grpc.ServerStreamingClient[pb.ReadResultResponse]

	header     *pb.ResultHeader // nil before the first message
	unreadData []byte           // received but not yet read
	// resumeToken resumes the read at the first byte after unreadData.
	resumeToken      []byte
	endsCommit       bool  // unreadData is the end of a stream's commit
	err              error // the error that ended the result; io.EOF at its normal end
	startedAt        time.Time
	reconnectBackoff backoff
	streamFailures   failureStreak
}

// ResultOption is an option of [Client.Result].
type ResultOption func(*pb.ReadResultRequest)

// AcceptingPieces declares that the caller can assemble a Parquet file from pieces that the workers have encoded.
// The command line requests this kind of result for -o FILE.parquet. Without this option, reading such a result
// fails with the code Conflict.
func AcceptingPieces() ResultOption {
	return func(r *pb.ReadResultRequest) { r.AcceptsPieces = true }
}

// AllowPartial lets the caller read a result even if Job.Incomplete is true, for example because some invocations of a
// program have failed.
func AllowPartial() ResultOption {
	return func(r *pb.ReadResultRequest) { r.AllowPartial = true }
}

// Following delivers a kept result while the job is still producing it, instead of after the job is done. If the job
// then fails, the result ends with an error after some of its data. See ReadResultRequest.follow.
func Following() ResultOption {
	return func(r *pb.ReadResultRequest) { r.Follow = true }
}

// Result opens the result of a job that has no file sink, and waits for its header. The caller
// must Close it. If the job fails, the result ends with an error of code Failed, possibly
// after some data. Without [AllowPartial], an incomplete result likewise gives an error, of code
// Conflict and with the note "result_incomplete".
//
// The result has the job's Sink.Format, which [Result.Header] reports. By default, a program's
// output is unchanged, and a query's records are an Arrow IPC stream. To get text from a query,
// submit it with the format FORMAT_CSV or FORMAT_JSON.
func (c *Client) Result(ctx context.Context, id string, options ...ResultOption) (*Result, error) {
	r := c.newResult(ctx, id, options)
	if err := r.receiveWithReconnect(); err != nil && !errors.Is(err, io.EOF) {
		r.cancel()
		return nil, err
	}
	return r, nil
}

func (c *Client) newResult(ctx context.Context, id string, options []ResultOption) *Result {
	r := &Result{client: c, request: &pb.ReadResultRequest{Id: id, AllowStale: c.allowsStaleReads}, startedAt: time.Now()}
	for _, apply := range options {
		apply(r.request)
	}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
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

// receiveWithReconnect reads the next message into r.unreadData, and reconnects if necessary. Once it has returned an
// error, it returns the same error on every later call.
func (r *Result) receiveWithReconnect() error {
	for r.err == nil {
		message, err := r.receiveOnce()
		if err != nil {
			r.err = r.prepareReconnect(err)
			continue
		}

		r.header = cmp.Or(r.header, message.GetHeader())
		r.unreadData = message.GetData()
		r.resumeToken = message.GetResumeToken()
		r.endsCommit = message.GetEndsCommit()
		r.reconnectBackoff = backoff{}
		return nil
	}
	return r.err
}

// prepareReconnect waits for the backoff and discards the stream that has failed with cause. If the read cannot
// resume, it instead returns the error that ends the result.
func (r *Result) prepareReconnect(cause error) error {
	if errors.Is(cause, io.EOF) {
		return io.EOF
	}
	hasReceivedData := r.header != nil
	if !r.client.canReopenStream(cause, hasReceivedData, r.startedAt) {
		return r.withWholeFailure(toClientError(cause))
	}
	if !r.reconnectBackoff.wait(r.ctx, cause) {
		return toClientError(cause)
	}

	r.stream = nil
	r.client.outageReporter.recordStreamFailure(&r.streamFailures, cause)
	return nil
}

// withWholeFailure replaces the failure in a failed job's error, which may have been shortened to fit into gRPC's
// trailers, with the one in the job's status. It returns the error unchanged if that status can't be read.
func (r *Result) withWholeFailure(err error) error {
	if CodeOf(err) != Failed {
		return err
	}
	job, _ := r.client.Get(WithRetryTimeout(r.ctx, 0), r.request.GetId())
	if job.GetState() != pb.JobState_JOB_STATE_FAILED {
		return err
	}
	return &Error{Code: Failed, Message: job.GetFailure().GetMessage(), Failure: job.GetFailure(), Answered: true}
}

// receiveOnce returns the next message. If no stream is open, it first opens one at r.resumeToken.
func (r *Result) receiveOnce() (message *pb.ReadResultResponse, err error) {
	if r.stream == nil {
		request := proto.CloneOf(r.request)
		request.ResumeToken = r.resumeToken
		r.stream, err = r.client.jobService.ReadResult(r.ctx, request)
		if err != nil {
			return nil, err
		}
	}
	return r.stream.Recv()
}

// Read reads the next bytes of the file.
func (r *Result) Read(p []byte) (int, error) {
	for len(r.unreadData) == 0 {
		if err := r.receiveWithReconnect(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.unreadData)
	r.unreadData = r.unreadData[n:]
	return n, nil
}

// WriteTo writes the rest of the file to w as it arrives.
func (r *Result) WriteTo(w io.Writer) (int64, error) {
	var written int64
	for {
		n, err := w.Write(r.unreadData)
		written += int64(n)
		r.unreadData = r.unreadData[n:]
		if err != nil {
			return written, err
		}
		if err := r.receiveWithReconnect(); err != nil {
			return written, ignoreEOF(err)
		}
	}
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

package api

import (
	"context"
	"io"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Commit holds results that a stream has committed together.
type Commit struct {
	// Header has the format of Data. Records are JSON lines, unless the job sets Sink.Format.
	Header *pb.ResultHeader
	// Data is a complete file, which can be decoded without any other commit.
	Data []byte
	// Token is the position after this commit, for [Client.Follow] and [Client.ConfirmUpTo].
	Token []byte
}

// Follow yields the commits of a stream that has no sink, as they become durable. It starts after the commit with the
// given token, or with the first unconfirmed commit if the token is empty. It reconnects after a failover, and ends when
// the job does. If the job fails or is cancelled, Follow yields all of its commits, and then an error. So it does if the
// job has dead-lettered more records than its Limits.MaxBad allows, unless you pass [AllowPartial].
//
// To handle each result exactly once, save a commit's data and its token in one transaction, and pass the saved token
// to Follow after a restart. Call [Client.ConfirmUpTo] regularly, because the stream waits while too much is unconfirmed.
func (c *Client) Follow(ctx context.Context, id string, token []byte, options ...ResultOption) iter.Seq2[Commit, error] {
	return func(yield func(Commit, error) bool) {
		r := c.newResult(ctx, id, options)
		defer r.Close()
		r.resumeToken = token

		var data []byte
		for {
			err := r.receiveWithReconnect()
			if err == io.EOF && len(data) > 0 {
				err = &Error{Code: Invalid, Message: "job " + id + " is not a stream: read its result with Result"}
			}
			if err != nil {
				if err != io.EOF {
					yield(Commit{}, err)
				}
				return
			}

			data = append(data, r.unreadData...)
			if r.endsCommit {
				if !yield(Commit{Header: r.Header(), Data: data, Token: r.resumeToken}, nil) {
					return
				}
				data = nil
			}
		}
	}
}

// ConfirmUpTo deletes a stream's results up to and including the commit with the given token. Call it once you have
// saved them. It is safe to repeat, and waits during an outage until ctx ends.
func (c *Client) ConfirmUpTo(ctx context.Context, id string, token []byte) error {
	_, err := c.jobService.ConfirmResult(WithRetryTimeout(ctx, RetryForever), &pb.ConfirmResultRequest{Id: id, ResumeToken: token})
	return toClientError(err)
}

package api

import (
	"context"
	"errors"
	"io"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Logs returns the standard error of a job's programs, roughly in time order. With follow, it
// continues until the job ends. An error ends the sequence.
func (c *Client) Logs(ctx context.Context, id string, follow bool) iter.Seq2[*pb.LogPage, error] {
	return func(yield func(*pb.LogPage, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		seen, retry := map[string]bool{}, backoff{}
		for {
			stream, err := c.jobs.ReadLogs(ctx, &pb.ReadLogsRequest{Id: id, Follow: follow})
			for err == nil {
				var part *pb.ReadLogsResponse
				part, err = stream.Recv()
				if err != nil || seen[part.GetName()] {
					continue
				}
				seen[part.GetName()] = true
				if !yield(part.GetPage(), nil) {
					return
				}
			}
			if errors.Is(err, io.EOF) {
				return
			}
			if !c.shouldReconnect(ctx, err, len(seen) > 0, &retry) {
				yield(nil, clientError(err))
				return
			}
		}
	}
}

package api

import (
	"bytes"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
)

// MaxAppendBytes is the most data that one call to [Producer.Append] may send.
const MaxAppendBytes = 1_000_000

// Producer sends records to a stream that was submitted with Source.Stdin. It is not safe for concurrent use, but a
// stream can have many producers with different names.
//
// A producer has a position, which counts whatever its caller can find again after a restart, such as the IDs of rows.
// The coordinator saves the position together with the records, so a caller that continues after [Producer.Position]
// sends each record exactly once.
type Producer struct {
	client   *Client
	job      string
	name     string
	position int64
}

// Producer returns a stream's producer with the given name, at the position of its latest append, or at 0 if it has
// made none.
func (c *Client) Producer(ctx context.Context, id, name string) (*Producer, error) {
	p := &Producer{client: c, job: id, name: name}
	if err := p.call(ctx, &pb.AppendRequest{}); err != nil {
		return nil, err
	}
	return p, nil
}

// Position returns the position that the producer's latest successful append has reached.
func (p *Producer) Position() int64 { return p.position }

// Append sends whole records, of at most [MaxAppendBytes] in total, and moves the producer to a position, which must be
// greater than its current one. When Append returns nil, the lines are durable. It does nothing if there are no lines.
//
// Append waits during an outage and while the stream's backlog is full, and reports that to the [OnWait] callback. If
// ctx ends first, the lines may still be appended, so repeat the call with the same arguments, or get a new Producer.
// The error has the code Stale if another process has appended under this name, and Conflict if the job or its input
// has ended.
func (p *Producer) Append(ctx context.Context, lines []byte, position int64) error {
	if len(lines) == 0 {
		return nil
	}
	return p.call(ctx, &pb.AppendRequest{FromPosition: p.position, ToPosition: position, Data: lines})
}

// AppendTruncated is like [Producer.Append], for one record that is too long to send. It sends the record's beginning, which
// the stream keeps as a dead letter.
func (p *Producer) AppendTruncated(ctx context.Context, record []byte, position int64) error {
	beginning := bytes.TrimSuffix(record[:min(len(record), MaxAppendBytes-1)], []byte("\n"))
	data := slices.Concat(beginning, []byte("\n"))
	return p.call(ctx, &pb.AppendRequest{FromPosition: p.position, ToPosition: position, Data: data, Truncated: true})
}

// EndInput ends the stream's input, for all of its producers. The job then closes its windows, and is done.
func (p *Producer) EndInput(ctx context.Context) error {
	return p.call(ctx, &pb.AppendRequest{FromPosition: p.position, ToPosition: p.position, Last: true})
}

func (p *Producer) call(ctx context.Context, request *pb.AppendRequest) error {
	request.Id = p.job
	request.Producer = p.name
	response, err := p.client.jobService.Append(WithRetryTimeout(ctx, RetryForever), request)
	if err != nil {
		return toClientError(err)
	}
	p.position = response.GetPosition()
	return nil
}

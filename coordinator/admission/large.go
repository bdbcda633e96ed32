package admission

import (
	"errors"
	"io"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// copies is how many copies of a large submission a call holds: received, decoded and stored.
	copies = 3
	// maxSubmissionLists limits the memory for the repeated fields of a large submission once they are decoded. It
	// is enough for a job with the maximum numbers of uploads and inline records.
	maxSubmissionLists = 64 << 20
	// A large submission must arrive within a time limit, because other callers may be waiting for its memory. The
	// limit is arrivalGrace plus the time needed to transfer the submission at minBytesPerSecond.
	arrivalGrace, minBytesPerSecond = 10 * time.Second, 1 << 20
	// shrinkAdvice is appended to the error message when a submission is too large even for SubmitLargeJob.
	shrinkAdvice = "put records in a file, and name folders or patterns in place of files"
)

// WithSubmission receives the pieces of a large submission, and calls submit with the complete request. It
// reserves memory for the size that the first piece announces, and keeps that memory until submit returns.
func (g *Gate) WithSubmission(stream pb.JobService_SubmitLargeJobServer, submit func(*pb.SubmitJobRequest) error) error {
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	size := first.GetSizeBytes()
	caller := Caller(stream.Context())
	switch {
	// The first piece must have no data. Otherwise the call would keep its read permit while it waits for memory.
	case size <= 0 || len(first.GetData()) > 0:
		return rpc.Errorf(api.Invalid, "the first message of SubmitLargeJob must have size_bytes, and no data")
	case size > protocol.MaxMessageBytes:
		return rpc.Errorf(api.Invalid, "the job has %d bytes, and at most %d are allowed: %s", size, protocol.MaxMessageBytes, shrinkAdvice)
	}
	memory := copies * size
	if err := g.messages.Take(stream.Context(), caller, memory); err != nil {
		return api.AsError(err)
	}
	defer func() { g.messages.Give(caller, memory) }()
	within := arrivalGrace + time.Duration(size/minBytesPerSecond)*time.Second
	data, err := receiveWithin(within, func() (rawproto.Message, error) { return join(stream, size) })
	if errors.Is(err, errLate) {
		return rpc.Errorf(api.Timeout, "the %d bytes of the job did not arrive within %v, and other requests need the memory: submit it again", size, within)
	}
	if err != nil {
		return err
	}
	request := &pb.SubmitJobRequest{}
	lists, err := countLists(data, request, maxSubmissionLists, shrinkAdvice)
	if err != nil {
		return err
	}
	// Many short list entries can need more memory than was reserved. Reserve the extra memory without waiting,
	// because this call already holds its data in memory.
	if lists > memory {
		if !g.messages.grow(caller, memory, memory+lists) {
			return g.messages.Full()
		}
		memory += lists
	}
	if err := decode(data, request); err != nil {
		return err
	}
	return submit(request)
}

// join receives pieces until the client closes the stream, and returns their joined data. It fails if the data
// doesn't have the given size.
func join(stream pb.JobService_SubmitLargeJobServer, size int64) ([]byte, error) {
	data := make([]byte, 0, size)
	for {
		piece, err := stream.Recv()
		switch ended := errors.Is(err, io.EOF); {
		case ended && len(data) == cap(data):
			return data, nil
		case ended, len(piece.GetData()) > cap(data)-len(data):
			return nil, rpc.Errorf(api.Invalid, "the pieces of the job don't add up to the %d bytes that size_bytes announces", size)
		case err != nil:
			return nil, err
		}
		data = append(data, piece.GetData()...)
	}
}

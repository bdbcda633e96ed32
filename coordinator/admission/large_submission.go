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

// A job that is too large for one request is submitted through the stream SubmitLargeJob. The first message announces
// the size, so that memory can be reserved before any data arrives. The following messages contain consecutive chunks
// of an encoded SubmitJobRequest.

const (
	// submissionCopiesInMemory is how many copies of a large submission a call holds: received, decoded and stored.
	submissionCopiesInMemory = 3
	// maxSubmissionListBytes limits the memory for the repeated fields of a large submission once they are decoded. It
	// is enough for a job with the maximum numbers of uploads and inline records.
	maxSubmissionListBytes = 64 << 20
	// A large submission must arrive within a time limit, because other callers may be waiting for its memory. The
	// limit is receiveGracePeriod plus the time needed to transfer the submission at minReceiveBytesPerSecond.
	receiveGracePeriod       = 10 * time.Second
	minReceiveBytesPerSecond = 1 << 20
	// oversizedJobAdvice is appended to the error message when a submission is too large even for SubmitLargeJob.
	oversizedJobAdvice = "send records as an upload (SubmitJobRequest.uploads), and name folders or patterns in place of files"
)

// ReceiveLargeSubmission receives the chunks of a large submission, and calls submit with the complete request. It
// reserves memory for the size that the first message announces, and keeps that memory until submit returns.
func (g *Gate) ReceiveLargeSubmission(stream pb.JobService_SubmitLargeJobServer, submit func(*pb.SubmitJobRequest) error) error {
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	size := first.GetSizeBytes()
	caller := CallerName(stream.Context())
	switch {
	// The first message must have no data. Otherwise the call would keep its read permit while it waits for memory.
	case size <= 0 || len(first.GetData()) > 0:
		return rpc.InvalidFieldf("size_bytes", "the first message of SubmitLargeJob must have size_bytes, and no data")
	case size > protocol.MaxMessageBytes:
		return rpc.InvalidFieldf("size_bytes", "the job has %d bytes, and at most %d are allowed: %s", size, protocol.MaxMessageBytes, oversizedJobAdvice)
	}

	reservedBytes := submissionCopiesInMemory * size
	if err := g.largeMessageMemory.Acquire(stream.Context(), caller, reservedBytes); err != nil {
		return api.AsError(err)
	}
	defer func() { g.largeMessageMemory.Release(caller, reservedBytes) }()

	timeout := receiveGracePeriod + time.Duration(size/minReceiveBytesPerSecond)*time.Second
	data, err := receiveWithTimeout(timeout, func() (rawproto.Message, error) { return receiveAllChunks(stream, size) })
	if errors.Is(err, errReceiveTimeout) {
		return rpc.Errorf(api.Timeout, "the %d bytes of the job did not arrive within %v, and other requests need the memory: submit it again", size, timeout)
	}
	if err != nil {
		return err
	}

	request := &pb.SubmitJobRequest{}
	listBytes, err := checkRepeatedFieldMemory(data, request, maxSubmissionListBytes, oversizedJobAdvice)
	if err != nil {
		return err
	}
	// Many short list entries can need more memory than was reserved. Reserve the extra memory without waiting,
	// because this call already holds its data in memory.
	if listBytes > reservedBytes {
		if grown := g.largeMessageMemory.tryGrowReservation(caller, reservedBytes, reservedBytes+listBytes); !grown {
			return g.largeMessageMemory.ExhaustedError()
		}
		reservedBytes += listBytes
	}

	if err := unmarshalRequest(data, request); err != nil {
		return err
	}
	return submit(request)
}

// receiveAllChunks receives chunks until the client closes the stream, and returns their joined data. It fails if the
// data doesn't have the given size.
func receiveAllChunks(stream pb.JobService_SubmitLargeJobServer, size int64) ([]byte, error) {
	data := make([]byte, 0, size)
	for {
		chunk, err := stream.Recv()
		isEOF := errors.Is(err, io.EOF)
		missingBytes := cap(data) - len(data)
		switch {
		case isEOF && missingBytes == 0:
			return data, nil
		case isEOF, len(chunk.GetData()) > missingBytes:
			return nil, rpc.InvalidFieldf("size_bytes", "the pieces of the job don't add up to the %d bytes that size_bytes announces", size)
		case err != nil:
			return nil, err
		}
		data = append(data, chunk.GetData()...)
	}
}

package coordinator

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/rawproto"
)

// A call that reads a job's result, dead letters or logs may spend most of its time waiting for the job. It then holds
// no data, and counts only as one of the job's watchers, of which there may be many. Sending takes megabytes of memory,
// so a call sends only during its turn, and MaxResultReaders limits the turns at one time. A turn ends when gRPC has
// written the last message, because a client that doesn't read would otherwise leave that message in memory.

// jobReader is a call that reads a job's result, dead letters or logs.
type jobReader struct {
	*jobSubscriber
	turns  *admission.Budget
	stream grpc.ServerStream
	buffer frameBuffer
	// lastMessageWritten is closed once gRPC has written the latest message. It is nil before the first message.
	lastMessageWritten chan struct{}
}

// serveJobRead serves a call that reads from a job. The call delays the job's expiry, unless it is a stale read.
func (l *leader) serveJobRead(
	ctx context.Context, id model.JobID, stream grpc.ServerStream, read func(context.Context, *jobReader) error,
) error {
	r := &jobReader{
		jobSubscriber: newJobSubscriber(!allowsStaleReads(ctx)),
		turns:         l.readerBudget,
		stream:        stream,
		buffer:        l.c.newFrameBuffer(ctx),
	}
	return l.serveJobStream(ctx, id, l.watcherBudget, r.jobSubscriber, func(ctx context.Context) error { return read(ctx, r) })
}

// takeTurn waits for the call's turn, and then calls sendData, which may use r.send and r.buffer.
func (r *jobReader) takeTurn(ctx context.Context, sendData func() error) error {
	caller := admission.CallerName(ctx)
	if err := r.turns.AcquireUnlessStalled(ctx, caller, 1); err != nil {
		return err
	}
	defer r.turns.Release(caller, 1)
	defer r.buffer.release()

	if err := sendData(); err != nil || r.lastMessageWritten == nil {
		return err
	}
	return awaitSignal(ctx, r.lastMessageWritten)
}

// send passes a message to gRPC. The caller may reuse the message's data afterwards.
func (r *jobReader) send(m proto.Message) error {
	pool := mem.DefaultBufferPool()
	buffer := pool.Get(proto.Size(m))
	data, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend((*buffer)[:0], m)
	if err != nil {
		return err
	}

	written := make(chan struct{})
	r.lastMessageWritten = written
	return r.stream.SendMsg(&rawproto.MessageWithCallback{Data: data, OnWritten: func() {
		pool.Put(buffer)
		close(written)
	}})
}

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// Results, dead letters and changes to bookmarks are all stored as outputs, which are sequences of checksummed frames.
// This file reads an output one frame at a time, within the caller's share of the memory for data in transit. It also
// converts the errors of such reads into errors for clients.

// forEachFrame passes each frame of an output to visit. After the last frame of each batch, it passes nil.
func (c *Coordinator) forEachFrame(ctx context.Context, o *workpb.Output, buffer *frameBuffer, visit func(frame []byte) error) error {
	frames, err := jobdata.Open(ctx, c.config.Store, o)
	if err != nil {
		return checkEndOfOutput(o, 0, err)
	}
	defer frames.Close()

	var batchCount int64
	for {
		frame, err := buffer.readFrame(ctx, frames)
		if err != nil {
			return checkEndOfOutput(o, batchCount, err)
		}
		if frame == nil {
			batchCount++
		}
		if err := visit(frame); err != nil {
			return err
		}
	}
}

// frameBuffer holds one frame on its way to a client. It reserves memory for the frame and for the gRPC messages
// that carry the frame.
type frameBuffer struct {
	budget        *admission.Budget
	caller        string
	reservedBytes int64
	frame         []byte
}

func (c *Coordinator) newFrameBuffer(ctx context.Context) frameBuffer {
	return frameBuffer{budget: c.dataTransferMemory, caller: admission.CallerName(ctx)}
}

// readFrame returns the next frame, after waiting for enough memory to hold it. A nil frame marks the end of an output.
func (b *frameBuffer) readFrame(ctx context.Context, from *jobdata.Reader) ([]byte, error) {
	frameBytes, err := from.NextFrame()
	if err != nil || frameBytes == 0 {
		return nil, err
	}

	// Release the old reservation first, so that a reader never holds memory while it waits for more.
	neededBytes := frameBytes + 2*maxChunkBytes
	if neededBytes > b.reservedBytes {
		b.release()
		if err := b.budget.AcquireUnlessStalled(ctx, b.caller, neededBytes); err != nil {
			return nil, err
		}
		b.reservedBytes = neededBytes
	}
	b.frame, err = from.ReadRestOfFrame(b.frame)
	return b.frame, err
}

func (b *frameBuffer) release() {
	if b.reservedBytes > 0 {
		b.budget.Release(b.caller, b.reservedBytes)
		b.reservedBytes = 0
		b.frame = nil
	}
}

// checkEndOfOutput converts the error that ended the read of a stored output. It returns nil if the read reached the
// end cleanly and found the expected number of batch outputs.
func checkEndOfOutput(o *workpb.Output, batchCount int64, err error) error {
	switch {
	case err == io.EOF && batchCount == o.BatchCount:
		return nil
	case err == io.EOF:
		return damagedOutputError(o, fmt.Errorf("it has %d outputs in place of %d", batchCount, o.BatchCount))
	case errors.Is(err, store.ErrMissing):
		return damagedOutputError(o, errors.New("it is gone from the store"))
	case api.CodeOf(err) == api.Full:
		return err
	}
	return storeReadError(err)
}

// explainReadError returns the error of check, which runs on the event loop, or else readErr. A restart, retry or
// removal of a job deletes objects that a reader still needs. In that case, check explains the failure better than
// "object not found" does.
func (l *leader) explainReadError(ctx context.Context, readErr error, check func() error) error {
	// If the event loop can't be reached, cause is nil, and readErr is the best explanation.
	cause, _ := runOnEventLoopUnthrottled(ctx, l, func() (error, error) { return check(), nil })
	if cause != nil {
		return cause
	}
	return readErr
}

// storeReadError converts an error from reading the store into an API error. The error's code makes the client retry,
// unless the object is damaged.
func storeReadError(err error) error {
	if d, ok := errors.AsType[*store.DamageError](err); ok {
		return rpc.Errorf(api.Internal, "part of the job's output can't be read: %v; %s", d, store.DamageAdvice)
	}
	return rpc.Errorf(api.Unavailable, "the job's output could not be read: %v; read it again", err)
}

func damagedOutputError(o *workpb.Output, cause error) error {
	return rpc.Errorf(api.Internal, "part of the job's output can't be read: object %q: %v; submit the job again", o.Object, cause)
}

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// forEachFrame passes each frame of an output to the function take. After the last frame of each batch, it passes nil.
func (c *Coordinator) forEachFrame(ctx context.Context, o *workpb.Output, buffer *frameBuffer, visit func(frame []byte) error) error {
	frames, err := output.Open(ctx, c.config.Store, o)
	if err != nil {
		return checkEndOfOutput(o, 0, err)
	}
	defer frames.Close()
	for n := int64(0); ; {
		frame, err := buffer.readFrame(ctx, frames)
		if err != nil {
			return checkEndOfOutput(o, n, err)
		}
		if frame == nil {
			n++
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
	reservedBytes int64 // bytes reserved
	frame         []byte
}

func (c *Coordinator) newFrameBuffer(ctx context.Context) frameBuffer {
	return frameBuffer{budget: c.transitMemory, caller: admission.CallerName(ctx)}
}

// readFrame returns the next frame, after waiting for enough memory to hold it. A nil frame marks the end of an output.
func (b *frameBuffer) readFrame(ctx context.Context, from *output.Reader) ([]byte, error) {
	n, err := from.Frame()
	if err != nil || n == 0 {
		return nil, err
	}
	if need := n + 2*maxChunkBytes; need > b.reservedBytes {
		b.release()
		if err := b.budget.Acquire(ctx, b.caller, need); err != nil {
			return nil, err
		}
		b.reservedBytes = need
	}
	b.frame, err = from.Rest(b.frame)
	return b.frame, err
}

func (b *frameBuffer) release() {
	if b.reservedBytes > 0 {
		b.budget.Release(b.caller, b.reservedBytes)
		b.reservedBytes = 0
		b.frame = nil
	}
}

// checkEndOfOutput converts the error that ended the read of a stored output. It returns nil if the read reached the end
// cleanly and found the expected number of batch outputs.
func checkEndOfOutput(o *workpb.Output, outputs int64, err error) error {
	switch {
	case err == io.EOF && outputs == o.BatchCount:
		return nil
	case err == io.EOF:
		return damagedOutputError(o, fmt.Errorf("it has %d outputs in place of %d", outputs, o.BatchCount))
	case errors.Is(err, store.ErrMissing):
		return damagedOutputError(o, errors.New("it is gone from the store"))
	case api.CodeOf(err) == api.Full:
		return err
	}
	return storeReadError(err)
}

// explainReadError runs the function check in the owner goroutine. It returns check's error if there is one, and
// otherwise the read's own error err. A restart, retry or removal of a job deletes objects that a reader still
// needs. In that case, check's error explains the failure better than "object not found" does.
func (l *leader) explainReadError(ctx context.Context, err error, check func() error) error {
	cause, _ := callLoopUnthrottled(ctx, l, func() (error, error) { return check(), nil })
	return cmp.Or(cause, err)
}

// storeReadError converts an error from reading the store into an API error. The error's code makes the client retry,
// unless the object is damaged.
func storeReadError(err error) error {
	if d, ok := errors.AsType[*store.Damage](err); ok {
		return rpc.Errorf(api.Internal, "part of the job's output can't be read: %v; %s", d, store.DamageAdvice)
	}
	return rpc.Errorf(api.Unavailable, "the job's output could not be read: %v; read it again", err)
}

func damagedOutputError(o *workpb.Output, cause error) error {
	return rpc.Errorf(api.Internal, "part of the job's output can't be read: object %q: %v; submit the job again", o.Object, cause)
}

package coordinator

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"math"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file does the I/O for a stream's two queues, which hold its appended input and its results. Their protocol is
// explained in ledger/stream_queues.go. Both are written and read in the same way:
//
//	queue     written by                            read by
//	input     Append (stream_input.go)              ReadInput (stream_input.go)
//	results   CommitResults (stream_commit.go)      ReadResult (stream_results.go)

// maxInlineEntryBytes is the size up to which an append or a commit is logged, rather than written to an object.
const maxInlineEntryBytes = 64 << 10

// storeBytesKeptFromInput is the free space at which appends stop. Input is deleted only after its results and a
// checkpoint are stored, so it must not take the last of the room.
const storeBytesKeptFromInput = 64 << 20

// queueWrite is a request to add an entry to a queue.
type queueWrite struct {
	job   model.JobID
	queue int
	// content is the entry's data, or nil if the request has none.
	content io.Reader
	// infoFrame is stored before the content, and doesn't count toward the queue's positions. It may be nil.
	infoFrame []byte
	// check and apply run on the event loop. The former only predicts the ledger's response, and the latter passes the
	// stored content to the ledger.
	check func() *ledger.Response
	apply func(data *workpb.Output) *ledger.Response
	// explain converts a response to an error, or to nil. It runs on the event loop.
	explain func(*ledger.Response) error
}

var errNoRoomInStore = rpc.Errorf(api.Full, "the coordinator's store (--store) has no room: free space on its disk, or remove jobs")

// writeToQueue adds an entry to a queue, and returns once that is durable.
func (l *leader) writeToQueue(ctx context.Context, w queueWrite) error {
	// Check first, so that a request that has no effect costs no object.
	var isNew bool
	refusal := l.checkOnEventLoop(ctx, func() error {
		response := w.check()
		isNew = response.IsNewlyAccepted()
		return w.explain(response)
	})
	switch {
	case api.CodeOf(refusal) == api.Full: // the caller polls, so don't write a log entry to prove this answer
		return refusal
	case refusal != nil || !isNew:
		_, err := runOnEventLoop(ctx, l, func() (any, error) { return nil, refusal })
		return err
	}

	var data *workpb.Output
	if w.content != nil {
		fits, release := l.c.reserveStoreSpace(maxChunkBytes)
		defer release()
		if !fits || w.queue == state.InputQueue && store.BytesAboveLogReserve(l.c.config.Store) < storeBytesKeptFromInput {
			return errNoRoomInStore
		}

		var err error
		if data, err = l.storeQueueEntry(ctx, w); err != nil {
			return err
		}
	}

	// Continue even if the caller has given up, because only the ledger deletes the object.
	_, err := runOnEventLoopUnthrottled(context.WithoutCancel(ctx), l, func() (any, error) { return nil, w.explain(w.apply(data)) })
	return err
}

// storeQueueEntry converts a request's content to an output, which is inline if it is small, and otherwise a new object.
func (l *leader) storeQueueEntry(ctx context.Context, w queueWrite) (*workpb.Output, error) {
	counted := &io.LimitedReader{R: w.content, N: math.MaxInt64}
	size := func() int64 { return math.MaxInt64 - counted.N }
	frames := io.MultiReader(bytes.NewReader(w.infoFrame), jobdata.NewUploadEncoder(counted))
	head, err := io.ReadAll(io.LimitReader(frames, maxInlineEntryBytes+1))
	if err != nil {
		return nil, err
	}
	if len(head) <= maxInlineEntryBytes {
		return &workpb.Output{Bytes: size(), BatchCount: 1, InlineData: bytes.Clone(head)}, nil
	}

	object := jobdata.OutputName(model.Range{Job: w.job, Stage: w.queue}.Proto(), l.leaderTermFence.Proto()) + "-" + rand.Text()
	err = l.c.config.Store.Create(ctx, object, io.MultiReader(bytes.NewReader(head), frames))
	if isDiskFullError(err) {
		return nil, errNoRoomInStore
	}
	if err != nil {
		return nil, retryableStoreError(err)
	}
	objectBytes := int64(len(w.infoFrame)) + jobdata.UploadObjectBytes(size())
	return &workpb.Output{Bytes: size(), BatchCount: 1, Object: object, ObjectBytes: objectBytes}, nil
}

// queueCursor is a reader's position in the queue of results.
type queueCursor struct {
	c        *Coordinator
	buffer   *frameBuffer
	position model.Position
}

// sendEntries passes the bytes of entries from the cursor's position on to send, in chunks of at most maxChunkBytes. A
// chunk belongs to one commit, and isLast says whether it ends that. The cursor is past a chunk when send
// receives it.
func (q *queueCursor) sendEntries(ctx context.Context, entries []state.OutputSpan, send func(chunk []byte, isLast bool) error) error {
	var chunk []byte
	flush := func(isLast bool) error {
		if len(chunk) == 0 {
			return nil
		}
		data := chunk
		chunk = nil
		q.position += model.Position(len(data))
		return send(data, isLast)
	}

	for _, entry := range entries {
		bytesToSkip := int(q.position - entry.From)
		err := q.c.forEachFrame(ctx, entry.Value, q.buffer, func(frame []byte) error {
			if frame == nil {
				return flush(true)
			}
			skipped := min(bytesToSkip, len(frame))
			bytesToSkip -= skipped
			if len(chunk)+len(frame) > maxChunkBytes {
				if err := flush(false); err != nil {
					return err
				}
			}
			chunk = append(chunk, frame[skipped:]...)
			return nil
		})
		if err != nil {
			return err
		}
		if q.position != entry.To {
			return damagedOutputError(entry.Value, fmt.Errorf("it ends at position %d instead of %d", q.position, entry.To))
		}
	}
	return nil
}

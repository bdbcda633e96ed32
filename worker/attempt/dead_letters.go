package attempt

import (
	"context"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

const maxDeadLetterRecordBytes = 1 << 20

// deadLetterWriter writes an attempt's dead letters, which are the records that it has skipped, each with its failure.
// They go to a separate output in the store, one per frame. The output is created on first use, because most attempts
// have no dead letters. The methods are safe for concurrent use.
type deadLetterWriter struct {
	ctx   context.Context
	store store.Store
	lease *workpb.Lease

	mu          sync.Mutex
	frameWriter *exchange.Writer // nil before the first dead letter
	count       int64
}

// addSkippedRecord adds a record that a step has skipped.
func (w *deadLetterWriter) addSkippedRecord(bad *processor.BadRecord) error {
	truncated := format.BadRecordToProto(bad)
	failure := &pb.Failure{Message: truncated.GetReason(), ExitStatus: -1, Detail: bad.Trace, Call: bad.Call, Output: bad.StdoutTail}
	return w.add(&pb.DeadLetter{
		File: truncated.GetFile(), Offset: bad.Offset, RecordSizeBytes: int64(len(bad.Record)),
		Failure: protocol.TruncateFailure(failure), Attempt: w.lease.GetAttempt(),
	}, bad.Record)
}

// add writes a dead letter that includes its record. A long record is truncated.
func (w *deadLetterWriter) add(letter *pb.DeadLetter, record []byte) error {
	protocol.SetDeadLetterRecord(letter, record[:min(len(record), maxDeadLetterRecordBytes)])
	letter.Range = w.lease.GetRange()
	letter.Batch = w.lease.GetBatch()
	frame, err := proto.Marshal(letter)
	if err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.count++
	if w.frameWriter == nil {
		name := jobdata.OutputName(jobdata.DeadLetterRange(w.lease.GetRange()), w.lease.GetFence())
		w.frameWriter = exchange.NewWriter(w.ctx, w.store, name, workpb.OutputKind_OUTPUT_KIND_BYTES)
	}
	return w.frameWriter.WriteFrame(frame)
}

// finish returns the output with the dead letters; nil if there are none.
func (w *deadLetterWriter) finish() (*workpb.Output, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.frameWriter == nil {
		return nil, nil
	}

	finished, err := w.frameWriter.Finish()
	if finished != nil {
		finished.Records = w.count
	}
	return finished, err
}

// abandon discards the dead letters of a failed attempt.
func (w *deadLetterWriter) abandon() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.frameWriter != nil {
		w.frameWriter.Abandon()
	}
}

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
	"github.com/millrace/millrace/internal/storage/store/output"
)

// maxLetter limits the record in a dead letter, in bytes.
const maxLetter = 1 << 20

// letters writes an attempt's dead letters, one per frame.
type letters struct {
	ctx   context.Context
	store store.Store
	lease *workpb.Lease

	mu  sync.Mutex
	out *exchange.Writer // nil before the first letter
	n   int64
}

// skipped adds a record that a step has skipped.
func (l *letters) skipped(bad *processor.BadRecord) error {
	clipped := format.ReportOf(bad)
	failure := &pb.Failure{Message: clipped.GetReason(), ExitStatus: -1, Detail: bad.Trace, Call: bad.Call, Output: bad.Output}
	return l.add(&pb.DeadLetter{
		File: clipped.GetFile(), Offset: bad.Offset, RecordBytes: int64(len(bad.Record)),
		Failure: protocol.ClipFailure(failure), Attempt: l.lease.GetAttempt(),
	}, bad.Record)
}

// add writes a dead letter that includes its record. A long record is truncated.
func (l *letters) add(letter *pb.DeadLetter, record []byte) error {
	protocol.SetLetterRecord(letter, record[:min(len(record), maxLetter)])
	letter.Range = l.lease.GetRange()
	letter.Batch = l.lease.GetBatch()
	frame, err := proto.Marshal(letter)
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.n++
	if l.out == nil {
		name := output.Name(output.Letters(l.lease.GetRange()), l.lease.GetFence())
		l.out = exchange.Create(l.ctx, l.store, name, workpb.OutputKind_OUTPUT_KIND_BYTES)
	}
	return l.out.WriteFrame(frame)
}

// finish returns the output with the dead letters; nil if there are none.
func (l *letters) finish() (*workpb.Output, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.out == nil {
		return nil, nil
	}
	made, err := l.out.Finish()
	if made != nil {
		made.Records = l.n
	}
	return made, err
}

// abandon discards the dead letters of a failed attempt.
func (l *letters) abandon() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.out != nil {
		l.out.Abandon()
	}
}

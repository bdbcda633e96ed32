package coordinator

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// storeLargeSpec writes the large fields of a new job into the store. The job waits for these fields as it would for an
// upload, so a client that gets an error can repeat its submission.
func (l *leader) storeLargeSpec(ctx context.Context, id model.JobID, encoded []byte) error {
	_, err := l.writeOverflow(ctx, id, output.JobPrefix(uint64(id)), encoded)
	switch {
	case isDiskFullError(err):
		return errStoreFull
	case err != nil:
		return rpc.Errorf(api.Unavailable, "job %s could not be written to the store: %v; submit it again", l.jobIDs.format(id), err)
	}
	return nil
}

// writeOverflow writes an encoded message to the store, as an overflow object of a job.
func (l *leader) writeOverflow(ctx context.Context, id model.JobID, prefix string, encoded []byte) (*workpb.OverflowObject, error) {
	stored, err := overflow.Write(ctx, l.c.config.Store, prefix, encoded)
	// If the job was forgotten meanwhile, repeat its cleanup, which may have run before this object existed.
	l.enqueueUncancellable(func() {
		if l.ledger.State().Job(id) == nil {
			l.dispatcher.WhenDurable(func() { l.housekeeper.handleCleanupOrder(ledger.AnnounceJobForgotten{Job: id}) })
		}
	})
	return stored, err
}

// offloadLargeFields moves the large contexts and input lists of a message into the store. It runs outside the owner
// goroutine. If the store fails or is slow, the data stays in the message.
func (l *leader) offloadLargeFields(ctx context.Context, m *workpb.SessionResponse) {
	write := func(job uint64, prefix string, fields proto.Message) *workpb.OverflowObject {
		// Keep the timeout short, because the answers to heartbeats wait behind this message.
		ctx, cancel := context.WithTimeout(ctx, l.c.config.LeaseDuration/4)
		defer cancel()
		stored, err := l.writeOverflow(ctx, model.JobID(job), prefix, model.MustMarshal(fields))
		if err != nil {
			l.logger.Warn("a large message is sent whole, because it could not be stored", "job", l.jobIDs.format(model.JobID(job)), "error", err)
		}
		return stored
	}
	for i, c := range m.GetJobContexts() {
		if proto.Size(c) <= overflow.InlineBytes {
			continue
		}
		if stored := write(c.GetJob(), output.JobPrefix(c.GetJob()), c); stored != nil {
			// Keep these fields in the message. The worker needs them to find the stored context, to spare the
			// kept processes that the job might reuse, to recognize a stream during a drain, and to clean up after
			// the job.
			m.JobContexts[i] = &workpb.JobContext{
				Digest: c.GetDigest(), Job: c.GetJob(), JobId: c.GetJobId(), RetryNumber: c.GetRetryNumber(), TraceParent: c.GetTraceParent(),
				User: c.GetUser(), Overflow: stored,
				Spec: &pb.JobSpec{Sink: c.GetSpec().GetSink(), KeepWarm: c.GetSpec().GetKeepWarm(), Follow: c.GetSpec().GetFollow()},
			}
		}
	}
	for _, lease := range m.GetGrants() {
		if len(lease.GetInputs())+len(lease.GetTableOutputs()) == 0 || proto.Size(lease) <= overflow.InlineBytes {
			continue
		}
		job := lease.GetRange().GetJob()
		stage := int(lease.GetRange().GetStage())
		lease.Overflow = write(job, output.StagePrefix(job, stage), &workpb.Lease{Inputs: lease.Inputs, TableOutputs: lease.TableOutputs})
		if lease.Overflow != nil {
			lease.Inputs = nil
			lease.TableOutputs = nil
		}
	}
}

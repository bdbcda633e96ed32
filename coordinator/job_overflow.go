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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// The log and the workers' sessions carry only small messages. Larger data is written to the store as an overflow
// object, and the message refers to that object instead (see package overflow). This applies to large specs when they
// are submitted, and to large job contexts and input lists when they are sent to a worker.

// storeLargeSpec writes the large fields of a new job into the store. The job waits for these fields as it would for an
// upload, so a client that gets an error can repeat its submission.
func (l *leader) storeLargeSpec(ctx context.Context, id model.JobID, encoded []byte) error {
	_, err := l.storeOversizedMessage(ctx, id, jobdata.JobPrefix(uint64(id)), encoded)
	switch {
	case isDiskFullError(err):
		return errStoreFull
	case err != nil:
		return rpc.Errorf(api.Unavailable, "job %s could not be written to the store: %v; submit it again", l.idCodec.format(id), err)
	}
	return nil
}

// storeOversizedMessage writes an encoded message to the store, as an overflow object of a job.
func (l *leader) storeOversizedMessage(ctx context.Context, id model.JobID, prefix string, encoded []byte) (*workpb.OverflowObject, error) {
	stored, err := overflow.Write(ctx, l.c.config.Store, prefix, encoded)
	// If the job was forgotten meanwhile, repeat its cleanup, which may have run before this object existed.
	l.enqueueUncancellable(func() {
		if l.ledger.State().Job(id) == nil {
			l.dispatcher.WhenDurable(func() { l.housekeeper.handleCleanupOrder(ledger.AnnounceJobForgotten{Job: id}) })
		}
	})
	return stored, err
}

// offloadLargeFields moves the large contexts and input lists of a message into the store. It runs outside the event
// loop. If the store fails or is slow, the data stays in the message.
func (l *leader) offloadLargeFields(ctx context.Context, message *workpb.SessionResponse) {
	tryStore := func(job uint64, prefix string, fields proto.Message) *workpb.OverflowObject {
		// Keep the timeout short, because the responses to heartbeats wait behind this message.
		ctx, cancel := context.WithTimeout(ctx, l.c.config.LeaseDuration/4)
		defer cancel()
		stored, err := l.storeOversizedMessage(ctx, model.JobID(job), prefix, model.MustMarshal(fields))
		if err != nil {
			l.logger.Warn("a large message is sent whole, because it could not be stored", "job", l.idCodec.format(model.JobID(job)), "error", err)
		}
		return stored
	}

	for i, jobContext := range message.GetJobContexts() {
		if proto.Size(jobContext) <= overflow.MaxInlineBytes {
			continue
		}
		if stored := tryStore(jobContext.GetJob(), jobdata.JobPrefix(jobContext.GetJob()), jobContext); stored != nil {
			message.JobContexts[i] = stubForStoredJobContext(jobContext, stored)
		}
	}

	for _, lease := range message.GetGrants() {
		hasInputLists := len(lease.GetInputs())+len(lease.GetTableOutputs()) > 0
		if !hasInputLists || proto.Size(lease) <= overflow.MaxInlineBytes {
			continue
		}
		job := lease.GetRange().GetJob()
		stage := int(lease.GetRange().GetStage())
		inputLists := &workpb.Lease{Inputs: lease.Inputs, TableOutputs: lease.TableOutputs}
		lease.Overflow = tryStore(job, jobdata.StagePrefix(job, stage), inputLists)
		if lease.Overflow != nil {
			lease.Inputs = nil
			lease.TableOutputs = nil
		}
	}
}

// stubForStoredJobContext returns the message that replaces a stored job context. It keeps the fields that a worker
// needs in order to find the stored context, to spare the idle processes that the job might reuse, to recognize a
// stream during a drain, and to clean up after the job.
func stubForStoredJobContext(c *workpb.JobContext, stored *workpb.OverflowObject) *workpb.JobContext {
	spec := c.GetSpec()
	return &workpb.JobContext{
		Digest:      c.GetDigest(),
		Job:         c.GetJob(),
		JobId:       c.GetJobId(),
		RetryNumber: c.GetRetryNumber(),
		TraceParent: c.GetTraceParent(),
		User:        c.GetUser(),
		Overflow:    stored,
		Spec:        &pb.JobSpec{Sink: spec.GetSink(), KeepWarm: spec.GetKeepWarm(), Follow: spec.GetFollow()},
	}
}

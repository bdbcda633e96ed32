package loadtest

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file simulates workers without a network. A fakeWorkerStream takes the place of a worker's gRPC stream, so its
// methods are named from the coordinator's side: Send delivers a message to the worker, and Recv returns one from it.

const (
	slotsPerWorker = 4
	batchDuration  = 5 * time.Millisecond
)

// fakeWorkerStream is the coordinator's end of a simulated worker's session.
type fakeWorkerStream struct {
	grpc.ServerStream
	ctx      context.Context
	requests chan *workpb.SessionRequest // buffered, with room for one outcome per slot
}

// newFakeWorkerStream returns the stream of worker n, with its attach message and its first credit already queued. Its
// name and labels are long, to enlarge the web page.
func newFakeWorkerStream(ctx context.Context, n int) *fakeWorkerStream {
	w := &fakeWorkerStream{ctx: ctx, requests: make(chan *workpb.SessionRequest, slotsPerWorker)}
	labels := map[string]string{}
	for i := range 16 {
		labels[fmt.Sprint("label", i)] = fmt.Sprintf("%060d", i)
	}

	w.requests <- &workpb.SessionRequest{Attach: &workpb.Attach{
		ProtocolVersion: protocol.Version, Worker: fmt.Sprintf("w%062d", n), Session: 1, Slots: slotsPerWorker, MemoryBytes: 1 << 30,
		Processors: []string{"command:*"}, Labels: labels, Version: htmlUnsafeText(200),
	}}
	w.requests <- &workpb.SessionRequest{Credit: &workpb.Credit{Leases: slotsPerWorker}}
	return w
}

// Context ends with the cluster.
func (w *fakeWorkerStream) Context() context.Context { return w.ctx }

// Recv returns the worker's next message.
func (w *fakeWorkerStream) Recv() (*workpb.SessionRequest, error) {
	select {
	case r := <-w.requests:
		return r, nil
	case <-w.ctx.Done():
		return nil, w.ctx.Err()
	}
}

// Send receives a message from the coordinator, and simulates the leases that it grants.
func (w *fakeWorkerStream) Send(m *workpb.SessionResponse) error {
	for _, ack := range m.Acks {
		if ack.RefusalReason != "" {
			return fmt.Errorf("the coordinator refused an outcome: %s", ack.RefusalReason)
		}
	}

	for _, l := range m.Grants {
		// Later batches never finish, which keeps the large job running.
		if l.Range.From < finishedBatchCount {
			r := &workpb.SessionRequest{Credit: &workpb.Credit{Leases: 1}, Outcomes: []*workpb.Outcome{simulateOutcome(l)}}
			time.AfterFunc(batchDuration, func() { w.requests <- r })
		}
	}
	return nil
}

// simulateOutcome returns the simulated outcome of a lease. The last job is the large job. The jobs with long texts
// just before it (see longTextJobCount) alternate between failing and having bad records.
func simulateOutcome(l *workpb.Lease) *workpb.Outcome {
	o := &workpb.Outcome{
		Fence: l.Fence, Kind: l.Kind, Range: l.Range, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
		Elapsed: durationpb.New(batchDuration), Counters: &pb.Counters{RecordsIn: 1},
	}

	switch job := l.Range.Job; {
	case l.Kind == pb.LeaseKind_LEASE_KIND_PLAN && job == JobCount:
		o.Plan = planWithBatches(LargeJobBatchCount)
	case l.Kind == pb.LeaseKind_LEASE_KIND_PLAN:
		o.Plan = planWithBatches(1)
	// The batches of the large job and of the older jobs simply succeed.
	case job == JobCount || job <= JobCount-longTextJobCount:
	case job%2 == 1:
		o.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		o.Failure = &pb.Failure{
			Message: htmlUnsafeText(protocol.MaxFailureMessageBytes), Detail: htmlUnsafeText(protocol.MaxFailureDetailBytes),
		}
	default:
		addDeadLetters(o)
	}
	return o
}

// addDeadLetters adds bad records and their dead letters to an outcome.
func addDeadLetters(o *workpb.Outcome) {
	const n = protocol.MaxReportedBadRecords
	bad := &pb.BadRecord{
		File: htmlUnsafeText(500), Record: htmlUnsafeText(protocol.MaxBadRecordBytes), Reason: htmlUnsafeText(protocol.MaxReasonBytes),
	}
	letter := model.MustMarshal(&pb.DeadLetter{
		File:    bad.File,
		Content: &pb.DeadLetter_Record{Record: htmlUnsafeText(1_000)},
		Failure: &pb.Failure{Message: bad.Reason},
	})

	o.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
	o.Counters.RecordsSkipped = n
	o.Failure = &pb.Failure{BadRecords: slices.Repeat([]*pb.BadRecord{bad}, n)}
	o.DeadLetters = &workpb.Output{
		Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Records: n, BatchCount: 1, Bytes: int64(n * len(letter)),
		InlineData: jobdata.AppendFrame(slices.Repeat(jobdata.AppendFrame(nil, letter), n)),
	}
}

func planWithBatches(batches int64) *workpb.Plan {
	return &workpb.Plan{
		Fragments: []*workpb.Fragment{{Name: htmlUnsafeText(200), Unit: workpb.Unit_UNIT_RECORDS, Extent: batches, Records: batches}},
		Stages: []*workpb.StagePlan{{
			Name: "cat", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: batches},
		}},
		ResultFormat:  pb.Format_FORMAT_LINES,
		ResultColumns: []*workpb.Column{{Name: "line", Type: "VARCHAR"}},
	}
}

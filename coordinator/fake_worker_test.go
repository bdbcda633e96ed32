package coordinator

import (
	"bytes"
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// fakeWorker is the worker's end of a session, driven by a test. It collects the coordinator's orders in the field
// received until the test takes them.
type fakeWorker struct {
	*testCoordinator
	name     string
	stream   grpc.BidiStreamingClient[workpb.SessionRequest, workpb.SessionResponse]
	hangUp   func()
	received workpb.SessionResponse
	contexts map[string]*workpb.JobContext
}

// openSession opens a session, and sends nothing.
func (w *testCoordinator) openSession(metadataPairs ...string) *fakeWorker {
	w.Helper()
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(w.ctx, metadataPairs...))
	stream, err := workpb.NewWorkerServiceClient(w.conn).Session(ctx)
	must.OK(w, err)
	return &fakeWorker{testCoordinator: w, stream: stream, hangUp: cancel, contexts: make(map[string]*workpb.JobContext)}
}

// attach opens a session for a worker that can run every job.
func (w *testCoordinator) attach(name string, session uint64) *fakeWorker {
	w.Helper()
	f := w.openSession()
	f.handshake(&workpb.Attach{ProtocolVersion: protocol.Version, Worker: name, Session: session, Slots: 4096, MemoryBytes: 1 << 30, Processors: []string{"sql", "command:*"}})
	return f
}

func (f *fakeWorker) handshake(a *workpb.Attach) {
	f.Helper()
	f.name = a.GetWorker()
	f.send(&workpb.SessionRequest{Attach: a})
	f.receiveUntil(func() bool { return f.received.Attached != nil })
}

func (f *fakeWorker) send(r *workpb.SessionRequest) {
	f.Helper()
	must.OK(f, f.stream.Send(r))
}

func (f *fakeWorker) sendCredit(leases uint32) {
	f.Helper()
	f.send(&workpb.SessionRequest{Credit: &workpb.Credit{Leases: leases}})
}

// receiveUntil reads messages until a condition holds.
func (f *fakeWorker) receiveUntil(enough func() bool) {
	f.Helper()
	for !enough() {
		m, err := f.stream.Recv()
		if err != nil {
			f.Fatalf("worker %s: the session ended: %v", f.name, err)
		}
		f.record(m)
	}
}

// catchUp receives everything that the coordinator has sent so far. To know when it is done, it sends a heartbeat
// and waits for the answer.
func (f *fakeWorker) catchUp() {
	f.Helper()
	sequence := f.received.AckedHeartbeat + 1
	f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: sequence}})
	f.receiveUntil(func() bool { return f.received.AckedHeartbeat >= sequence })
}

// record adds a message's orders to the field received.
func (f *fakeWorker) record(m *workpb.SessionResponse) {
	if m.Attached != nil {
		f.received.Attached = m.Attached
	}
	f.received.StoreProbe += m.StoreProbe
	for _, j := range m.JobContexts {
		if f.contexts[j.GetDigest()] != nil {
			f.Errorf("context %.8s was sent twice", j.GetDigest())
		}
		f.contexts[j.GetDigest()] = j
	}
	if m.Drain {
		f.received.Drain, f.received.DrainTimeout = true, m.DrainTimeout
	}
	f.received.AckedHeartbeat = max(f.received.AckedHeartbeat, m.AckedHeartbeat)
	f.received.Grants = append(f.received.Grants, m.Grants...)
	f.received.Acks = append(f.received.Acks, m.Acks...)
	f.received.Revokes = append(f.received.Revokes, m.Revokes...)
	f.received.StoppedJobs = append(f.received.StoppedJobs, m.StoppedJobs...)
	f.received.EndedJobs = append(f.received.EndedJobs, m.EndedJobs...)
}

// nextGrant takes the next lease.
func (f *fakeWorker) nextGrant() *workpb.Lease {
	f.Helper()
	f.receiveUntil(func() bool { return len(f.received.Grants) > 0 })
	l := f.received.Grants[0]
	f.received.Grants = f.received.Grants[1:]
	if f.contexts[l.GetContextDigest()] == nil {
		f.Fatalf("lease %v came before its context", l.GetFence())
	}
	return l
}

// nextGrants takes the next n leases.
func (f *fakeWorker) nextGrants(n int) []*workpb.Lease {
	f.Helper()
	var leases []*workpb.Lease
	for range n {
		leases = append(leases, f.nextGrant())
	}
	return leases
}

// nextAck takes the next acknowledgement.
func (f *fakeWorker) nextAck() *workpb.OutcomeAck {
	f.Helper()
	f.receiveUntil(func() bool { return len(f.received.Acks) > 0 })
	a := f.received.Acks[0]
	f.received.Acks = f.received.Acks[1:]
	return a
}

// completeLease reports a lease as done, and waits for the acknowledgement.
func (f *fakeWorker) completeLease(l *workpb.Lease, content string) {
	f.Helper()
	f.report(newOutcome(l, content))
	if a := f.nextAck(); a.GetRefusalReason() != "" {
		f.Fatalf("the outcome was refused: %s", a.GetRefusalReason())
	}
}

func (f *fakeWorker) report(o ...*workpb.Outcome) {
	f.Helper()
	f.send(&workpb.SessionRequest{Outcomes: o})
}

// newOutcome returns a successful outcome for a lease. The outcome has an inline output, unless the content is empty.
func newOutcome(l *workpb.Lease, content string) *workpb.Outcome {
	o := &workpb.Outcome{
		Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
		Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Elapsed: durationpb.New(1e6),
		Counters: &pb.Counters{RecordsIn: l.GetRange().GetTo() - l.GetRange().GetFrom(), RecordsOut: 1},
	}
	if content != "" {
		o.Output = &workpb.Output{
			Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Bytes: int64(len(content)), Records: 1, BatchCount: 1, InlineData: encodeFrames(content),
		}
	}
	return o
}

// encodeFrames encodes an output in frames of at most 1,000 bytes.
func encodeFrames(content string) []byte {
	var b []byte
	for len(content) > 1000 {
		b = jobdata.AppendFrame(b, []byte(content[:1000]))
		content = content[1000:]
	}
	return jobdata.AppendFrame(jobdata.AppendFrame(b, []byte(content)))
}

// storedOutcome is like newOutcome, but writes the output to the store.
func (f *fakeWorker) storedOutcome(l *workpb.Lease, content string) *workpb.Outcome {
	f.Helper()
	o := newOutcome(l, content)
	name := jobdata.OutputName(l.GetRange(), l.GetFence())
	must.OK(f, f.store.Create(f.ctx, name, bytes.NewReader(o.Output.InlineData)))
	o.Output.Object, o.Output.ObjectBytes, o.Output.InlineData = name, int64(len(o.Output.InlineData)), nil
	return o
}

// reportPlan answers a planning lease.
func (f *fakeWorker) reportPlan(p *workpb.Plan) {
	f.Helper()
	l := f.nextGrant()
	if l.GetKind() != pb.LeaseKind_LEASE_KIND_PLAN {
		f.Fatalf("got a lease of kind %s, want a planning lease", l.GetKind())
	}
	o := newOutcome(l, "")
	o.Plan = p
	f.report(o)
	if a := f.nextAck(); a.GetRefusalReason() != "" {
		f.Fatalf("the plan was refused: %s", a.GetRefusalReason())
	}
}

// awaitSessionEnd waits for the session to end, and returns its error.
func (f *fakeWorker) awaitSessionEnd() error {
	for {
		m, err := f.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		f.record(m)
	}
}

// runJob runs a whole job on one worker. Batch i yields output(i).
func (w *testCoordinator) runJob(f *fakeWorker, batches int64, output func(i int64) string, options ...api.SubmitOption) *pb.Job {
	w.Helper()
	job, err := w.client.Submit(w.ctx, newSpec(), "", options...)
	must.OK(w, err)
	f.sendCredit(uint32(batches) + 1)
	f.reportPlan(newPlan(batches))
	for range batches {
		l := f.nextGrant()
		f.completeLease(l, output(l.GetRange().GetFrom()))
	}
	return w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
}

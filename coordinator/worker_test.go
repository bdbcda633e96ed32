package coordinator

import (
	"bytes"
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store/output"
)

// fakeWorker is a worker's end of a session, driven by a test. What it is told
// lies in said until the test looks at it.
type fakeWorker struct {
	*world
	name     string
	stream   grpc.BidiStreamingClient[pb.SessionRequest, pb.SessionResponse]
	hangUp   func()
	said     pb.SessionResponse
	contexts map[string]*pb.JobContext
}

// dial opens a session without saying anything.
func (w *world) dial() *fakeWorker {
	w.Helper()
	ctx, cancel := context.WithCancel(w.ctx)
	stream, err := pb.NewWorkerServiceClient(w.conn).Session(ctx)
	w.must(err)
	return &fakeWorker{world: w, stream: stream, hangUp: cancel, contexts: make(map[string]*pb.JobContext)}
}

// attach opens a session of a worker that runs anything.
func (w *world) attach(name string, session uint64) *fakeWorker {
	w.Helper()
	f := w.dial()
	f.introduce(&pb.Attach{Protocol: api.Protocol, Worker: name, Session: session, Slots: 4096, MemoryBytes: 1 << 30, Processors: []string{"sql", "command:*"}})
	return f
}

func (f *fakeWorker) introduce(a *pb.Attach) {
	f.Helper()
	f.name = a.GetWorker()
	f.send(&pb.SessionRequest{Attach: a})
	f.hear(func() bool { return f.said.Attached != nil })
}

func (f *fakeWorker) send(r *pb.SessionRequest) {
	f.Helper()
	f.must(f.stream.Send(r))
}

func (f *fakeWorker) credit(leases uint32) {
	f.Helper()
	f.send(&pb.SessionRequest{Credit: &pb.Credit{Leases: leases}})
}

// hear takes messages until the test has what it wants.
func (f *fakeWorker) hear(enough func() bool) {
	f.Helper()
	for !enough() {
		m, err := f.stream.Recv()
		if err != nil {
			f.Fatalf("worker %s: the session ended: %v", f.name, err)
		}
		f.file(m)
	}
}

// file adds a message to what was said.
func (f *fakeWorker) file(m *pb.SessionResponse) {
	if m.Attached != nil {
		f.said.Attached = m.Attached
	}
	for _, j := range m.Jobs {
		if f.contexts[j.GetDigest()] != nil {
			f.Errorf("context %.8s was sent twice", j.GetDigest())
		}
		f.contexts[j.GetDigest()] = j
	}
	if m.Drain {
		f.said.Drain, f.said.DrainWithin = true, m.DrainWithin
	}
	f.said.Heartbeat = max(f.said.Heartbeat, m.Heartbeat)
	f.said.Grants = append(f.said.Grants, m.Grants...)
	f.said.Acks = append(f.said.Acks, m.Acks...)
	f.said.Revokes = append(f.said.Revokes, m.Revokes...)
	f.said.StoppedJobs = append(f.said.StoppedJobs, m.StoppedJobs...)
	f.said.EndedJobs = append(f.said.EndedJobs, m.EndedJobs...)
}

// grant takes the next lease.
func (f *fakeWorker) grant() *pb.Lease {
	f.Helper()
	f.hear(func() bool { return len(f.said.Grants) > 0 })
	l := f.said.Grants[0]
	f.said.Grants = f.said.Grants[1:]
	if f.contexts[l.GetContext()] == nil {
		f.Fatalf("lease %v came before its context", l.GetFence())
	}
	return l
}

// grants takes so many leases.
func (f *fakeWorker) grants(n int) []*pb.Lease {
	f.Helper()
	var leases []*pb.Lease
	for range n {
		leases = append(leases, f.grant())
	}
	return leases
}

// ack takes the next acknowledgement.
func (f *fakeWorker) ack() *pb.OutcomeAck {
	f.Helper()
	f.hear(func() bool { return len(f.said.Acks) > 0 })
	a := f.said.Acks[0]
	f.said.Acks = f.said.Acks[1:]
	return a
}

// done reports a lease as done, with an output unless that is empty, and waits until
// it is taken.
func (f *fakeWorker) done(l *pb.Lease, content string) {
	f.Helper()
	f.report(outcome(l, content))
	if a := f.ack(); a.GetRefused() != "" {
		f.Fatalf("what is done was refused: %s", a.GetRefused())
	}
}

func (f *fakeWorker) report(o ...*pb.Outcome) {
	f.Helper()
	f.send(&pb.SessionRequest{Outcomes: o})
}

// outcome is that of a lease that is done, with a small output unless that is empty.
func outcome(l *pb.Lease, content string) *pb.Outcome {
	o := &pb.Outcome{
		Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
		Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Elapsed: durationpb.New(1e6),
		Counters: &pb.Counters{RecordsIn: l.GetRange().GetTo() - l.GetRange().GetFrom(), RecordsOut: 1},
	}
	if content != "" {
		o.Output = &pb.Output{
			Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Bytes: int64(len(content)), Records: 1, Count: 1, Data: framed(content),
		}
	}
	return o
}

// framed is an output of some frames, of at most 1,000 bytes each.
func framed(content string) []byte {
	var b []byte
	for len(content) > 1000 {
		b = output.Append(b, []byte(content[:1000]))
		content = content[1000:]
	}
	return output.Append(output.Append(b, []byte(content)))
}

// stored is outcome for an output that the worker has put into the store.
func (f *fakeWorker) stored(l *pb.Lease, content string) *pb.Outcome {
	f.Helper()
	o := outcome(l, content)
	name := output.Name(l.GetRange(), l.GetFence())
	f.must(f.store.Create(f.ctx, name, bytes.NewReader(o.Output.Data)))
	o.Output.Object, o.Output.ObjectBytes, o.Output.Data = name, int64(len(o.Output.Data)), nil
	return o
}

// plan answers a planning lease.
func (f *fakeWorker) plan(p *pb.Plan) {
	f.Helper()
	l := f.grant()
	if l.GetKind() != pb.LeaseKind_LEASE_KIND_PLAN {
		f.Fatalf("a lease of kind %s came in place of planning", l.GetKind())
	}
	o := outcome(l, "")
	o.Plan = p
	f.report(o)
	if a := f.ack(); a.GetRefused() != "" {
		f.Fatalf("the plan was refused: %s", a.GetRefused())
	}
}

// ended waits for the end of a session, and is its error.
func (f *fakeWorker) ended() error {
	for {
		m, err := f.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		f.file(m)
	}
}

// runJob has one worker do a whole job whose batch i has output(i).
func (w *world) runJob(f *fakeWorker, batches int64, output func(i int64) string, options ...api.SubmitOption) *pb.Job {
	w.Helper()
	told, err := w.client.Submit(w.ctx, spec(), "", options...)
	w.must(err)
	f.credit(uint32(batches) + 1)
	f.plan(planOf(batches))
	for range batches {
		l := f.grant()
		f.done(l, output(l.GetRange().GetFrom()))
	}
	return w.until(told.GetId(), pb.JobState_JOB_STATE_DONE)
}

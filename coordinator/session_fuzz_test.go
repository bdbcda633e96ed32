package coordinator

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// hostileWorker is a worker that sends arbitrary messages: real leases with changed fields, and invented leases. It
// calls the leader directly and not through gRPC, so that a test failure occurs at the message that has caused it.
type hostileWorker struct {
	t *testing.T
	*leader
	fuzzInput     []byte
	lastSessionID uint64
	activeSession *session
	grantedLeases []*workpb.Lease // all leases granted so far
}

func newHostileWorker(t *testing.T, choices []byte) *hostileWorker {
	t.Helper()
	c, err := New(Config{MaxQueuedOrders: 1000})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.loop.openLogOrBecomeLeader(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.loop.close(); close(c.loopStopped); c.goroutines.closeAndWait() })
	return &hostileWorker{t: t, leader: c.loop.leader, fuzzInput: choices}
}

// pick returns a number below n.
func (h *hostileWorker) pick(n int) int {
	if len(h.fuzzInput) == 0 {
		return 0
	}
	b := int(h.fuzzInput[0])
	h.fuzzInput = h.fuzzInput[1:]
	return b % n
}

// edgeValue returns a small or an extreme number.
func (h *hostileWorker) edgeValue() int64 {
	return []int64{0, 1, 2, 3, 7, -1, 1 << 20, 1 << 40, -1 << 63, 1<<63 - 1}[h.pick(10)]
}

func (h *hostileWorker) randomName() string { return []string{"", "a", "b", "c", "d"}[h.pick(5)] }

// randomGrantedLease returns a lease that was granted earlier, or sometimes nil.
func (h *hostileWorker) randomGrantedLease() *workpb.Lease {
	if len(h.grantedLeases) == 0 || h.pick(4) == 0 {
		return nil
	}
	return h.grantedLeases[h.pick(len(h.grantedLeases))]
}

func (h *hostileWorker) randomFence() *workpb.Fence {
	if l := h.randomGrantedLease(); l != nil {
		return l.GetFence()
	}
	return &workpb.Fence{LogId: uint64(h.leader.leaderTermFence.LogID) + uint64(h.pick(2)), Term: uint64(h.edgeValue()), LeaseNumber: uint64(h.edgeValue())}
}

func (h *hostileWorker) randomRange() *pb.Range {
	r := &pb.Range{Job: uint64(1 + h.pick(3)), Stage: uint32(h.pick(3)), To: 1}
	if l := h.randomGrantedLease(); l != nil {
		r = proto.CloneOf(l.GetRange())
	}
	switch h.pick(8) {
	case 0:
		r.From, r.To = h.edgeValue(), h.edgeValue()
	case 1:
		r.Stage = uint32(h.edgeValue())
	case 2:
		r.Job = uint64(h.edgeValue())
	}
	return r
}

func (h *hostileWorker) randomHeldLease() *workpb.HeldLease {
	held := &workpb.HeldLease{Fence: h.randomFence(), Kind: pb.LeaseKind(h.pick(6)), Range: h.randomRange(), Slots: uint32(h.edgeValue()), HasStarted: h.pick(2) == 0}
	h.clearRandomField(held)
	return held
}

// randomOutput returns an output that may be invalid or nil.
func (h *hostileWorker) randomOutput(r *pb.Range, f *workpb.Fence) *workpb.Output {
	o := &workpb.Output{Kind: workpb.OutputKind(h.edgeValue()), Bytes: h.edgeValue(), Records: h.edgeValue(), BatchCount: h.edgeValue(), ObjectBytes: h.edgeValue()}
	switch h.pick(5) {
	case 0:
		return nil
	case 1:
		o.Object = h.randomName()
	case 2:
		o.Object = jobdata.OutputName(r, f)
	case 3:
		o.InlineData = encodeFrames("abc")
	case 4:
		o.InlineData = []byte("nonsense")
	}
	return o
}

func (h *hostileWorker) randomOutcome() *workpb.Outcome {
	o := &workpb.Outcome{Fence: h.randomFence(), Kind: pb.LeaseKind(h.pick(6)), Range: h.randomRange(), Class: pb.OutcomeClass(h.pick(14) - 1)}
	if l := h.randomGrantedLease(); l != nil {
		o.Fence, o.Kind, o.Range = l.GetFence(), l.GetKind(), l.GetRange()
	}
	o.Elapsed = &durationpb.Duration{Seconds: h.edgeValue()}
	o.RateWait, o.RetryTime, o.StepTimes = o.Elapsed, o.Elapsed, []*durationpb.Duration{o.Elapsed, o.Elapsed}
	o.Counters = &pb.Counters{RecordsIn: h.edgeValue(), RecordsSkipped: h.edgeValue(), Custom: map[string]int64{h.randomName(): h.edgeValue()}}
	o.Output = h.randomOutput(o.Range, o.Fence)
	if h.pick(2) == 0 {
		o.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE
	}
	if o.Kind == pb.LeaseKind_LEASE_KIND_PLAN && h.pick(4) > 0 || h.pick(8) == 0 {
		o.Plan = h.randomPlan()
	}
	for n := int64(0); h.pick(3) > 0; {
		n += int64(h.pick(3))
		o.SplitPoints = append(o.SplitPoints, n)
	}
	if h.pick(3) == 0 {
		o.Failure = &pb.Failure{Message: "broken", BadRecords: []*pb.BadRecord{{}}}
		if h.pick(2) == 1 {
			o.Class, o.Failure.Widenings = pb.OutcomeClass_OUTCOME_CLASS_FATAL, []*pb.Widening{{Column: h.randomName(), Wider: h.randomName()}}
		}
	}
	h.clearRandomField(o)
	return o
}

// clearRandomField clears one field of a message, or sometimes leaves the message unchanged.
func (h *hostileWorker) clearRandomField(m proto.Message) {
	fields := m.ProtoReflect().Descriptor().Fields()
	if i := h.pick(2 * fields.Len()); i >= fields.Len() {
		m.ProtoReflect().Clear(fields.Get(i - fields.Len()))
	}
}

func (h *hostileWorker) randomPlan() *workpb.Plan {
	p := newPlan(int64(1 + h.pick(5)))
	h.clearRandomField(p.Stages[0])
	switch h.pick(7) {
	case 0:
		p.Fragments[0].Extent = h.edgeValue()
	case 1:
		p.Fragments[0].Cuts = []int64{h.edgeValue(), h.edgeValue()}
	case 2:
		p.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule(h.edgeValue()), Size: h.edgeValue(), MaxFiles: uint32(h.edgeValue())}
	case 3:
		p.Stages[0].Output = workpb.OutputKind(h.edgeValue())
	case 4:
		p.Stages = append(p.Stages, &workpb.StagePlan{Input: workpb.StageInput(h.pick(4)), Output: workpb.OutputKind(h.pick(5)), Commits: h.pick(2) == 0})
	case 5:
		p.Stages, p.Fragments = nil, nil
	}
	return p
}

// attach begins another session.
func (h *hostileWorker) attach() {
	a := &workpb.Attach{ProtocolVersion: protocol.Version, Worker: []string{"w", "x"}[h.pick(2)], Slots: uint32(1 + h.pick(8)), Processors: []string{"command:*"}}
	if h.pick(2) == 0 {
		a.Incarnation, a.Zone = uint64(h.edgeValue()), h.randomName()
	}
	if h.lastSessionID++; h.pick(5) > 0 {
		a.Session = h.lastSessionID
	}
	for range h.pick(4) {
		a.Leases = append(a.Leases, h.randomHeldLease())
		a.Outcomes = append(a.Outcomes, h.randomOutcome())
	}
	if checkAttach(a, "") != nil {
		return
	}
	e := wire.BuildAttachedEvent(roundTrip(h.t, a))
	h.activeSession = &session{
		worker: e.ID, id: e.Session, endWithError: func(error) {},
		outbox: newOutbox(1000), sentJobData: make(sentJobDataByID),
	}
	h.leader.attachSession(h.activeSession, e)
}

// sendRequest sends one message in the active session.
func (h *hostileWorker) sendRequest() {
	if h.activeSession == nil {
		return
	}
	r := &workpb.SessionRequest{IsDraining: h.pick(30) == 1}
	if h.pick(2) == 0 {
		r.Credit = &workpb.Credit{Leases: uint32(h.edgeValue()), MaxPrefetchDuration: &durationpb.Duration{Seconds: h.edgeValue()}}
	}
	if h.pick(3) == 0 {
		r.Heartbeat = &workpb.Heartbeat{Sequence: uint64(h.edgeValue()), Progress: []*workpb.Progress{{Fence: h.randomFence(), Records: h.edgeValue()}}}
		p := r.Heartbeat.Progress[0]
		p.FractionDone = math.Float32frombits(uint32(p.Records)) // the bit pattern of -1 is a NaN
		p.Stream = &pb.StreamStatus{Lag: &durationpb.Duration{Seconds: p.Records}}
		p.StreamBatches = &workpb.StreamBatches{Records: p.FractionDone, Delay: p.Stream.Lag}
		h.clearRandomField(p)
	}
	for range h.pick(3) {
		r.Outcomes = append(r.Outcomes, h.randomOutcome())
	}
	for _, e := range wire.EventsFromSessionRequest(h.activeSession.worker, h.activeSession.id, roundTrip(h.t, r)) {
		h.applyEvent(e)
	}
}

// roundTrip encodes and decodes a message.
func roundTrip[M any, P interface {
	*M
	proto.Message
}](t *testing.T, m P) P {
	t.Helper()
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	arrived := P(new(M))
	if err := proto.Unmarshal(b, arrived); err != nil {
		t.Fatal(err)
	}
	return arrived
}

// performRandomAction performs one action, and then lets the leader send the resulting orders.
func (h *hostileWorker) performRandomAction() {
	switch h.pick(10) {
	case 0:
		h.submit()
	case 1, 2:
		h.attach()
	case 3:
		h.now = h.now.Add(time.Duration(h.pick(20)) * time.Second)
		h.applyEvent(ledger.Ticked{})
	case 4, 5:
		h.applyExternalEvent()
	case 6:
		if h.activeSession != nil && h.pick(4) == 0 {
			h.detachSession(h.activeSession)
			h.activeSession = nil
		}
	default:
		h.sendRequest()
	}
	h.flushLogAndSessions()
	h.collectGrants()
}

func (h *hostileWorker) submit() {
	r := &pb.SubmitJobRequest{Spec: newSpec()}
	if h.pick(2) == 0 {
		r.KeepFor = durationpb.New(0)
	}
	e := wire.BuildSubmittedEvent(r, nil, h.randomName())
	e.Settings.IsRestartable = true
	h.applyEvent(e)
}

// applyExternalEvent applies an event from gossip, an operator, a client or a probe.
func (h *hostileWorker) applyExternalEvent() {
	id := model.JobID(1 + h.pick(3))
	name := []string{"w", "x", "y"}[h.pick(3)]
	switch h.pick(7) {
	case 0, 1:
		h.c.loop.handleMemberUpdate(gossip.Member{Name: name, Incarnation: uint64(h.edgeValue()), Role: gossip.Worker, State: gossip.State(h.pick(6)), Slots: int(h.edgeValue())})
	case 2:
		h.applyEvent(ledger.WorkersCordoned{Workers: []model.WorkerID{model.WorkerID(name)}, Cordoned: h.pick(2) == 0})
	case 3:
		h.applyEvent(ledger.WorkerDrainRequested{Workers: []model.WorkerID{model.WorkerID(name)}, Timeout: time.Duration(h.edgeValue())})
	case 4:
		h.applyEvent(ledger.JobRemoved{Job: id})
	case 5:
		h.applyEvent(ledger.ResultConsumed{Job: id, To: model.Position(h.edgeValue())})
	case 6:
		if h.activeSession != nil {
			h.applyEvent(ledger.WorkerPortClosed{Worker: h.activeSession.worker, Session: h.activeSession.id})
		}
	}
}

// collectGrants empties the session's outbox, and remembers the leases that were in it.
func (h *hostileWorker) collectGrants() {
	if h.activeSession == nil {
		return
	}
	over, cancel := context.WithCancel(context.Background())
	cancel()
	for {
		m, err := h.activeSession.outbox.Take(over)
		if err != nil {
			return
		}
		h.grantedLeases = append(h.grantedLeases, m.GetGrants()...)
	}
}

// No message from a worker crashes the coordinator, or breaks its views of jobs and workers.
func FuzzHostileWorker(f *testing.F) {
	f.Add([]byte("\x00\x01\x00\x01\x01\x00\x06\x01\x00\x01\x01"))
	for seed := range byte(40) {
		choices, x := make([]byte, 1500), uint32(seed)+1
		for i := range choices {
			x = x*1664525 + 1013904223
			choices[i] = byte(x >> 24)
		}
		f.Add(choices)
	}
	f.Fuzz(func(t *testing.T, choices []byte) {
		h := newHostileWorker(t, choices)
		h.submit()
		for len(h.fuzzInput) > 0 {
			h.performRandomAction()
		}
		for _, j := range h.ledger.State().Jobs {
			v, _ := h.ledger.JobView(j.ID, h.now)
			wire.JobToProto(v, fmt.Sprint(v.ID))
			h.ledger.JobDetail(j.ID, h.now)
			wire.BuildExplainResponse(v, h.ledger.WaitReasons(v.ID))
			wire.RunningBatchesToProto(v.Plan, h.ledger.JobLeaseViews(v.ID, maxExplainedBatches, h.now))
			if _, err := (&replayBatchFinder{l: h.leader, job: v.Job}).findBatch(nil); err != nil && api.CodeOf(err) == api.Internal {
				t.Errorf("replaying the failed batch: %v", err)
			}
			r := &resultStream{l: h.leader, jobID: v.ID, followsJob: true, resumeToken: &workpb.ResumeToken{}}
			if _, err := r.takeNextSegment(); err != nil && api.CodeOf(err) == api.Internal {
				t.Errorf("reading the result: %v", err)
			}
		}
		for _, v := range h.ledger.WorkerViews(h.now) {
			if _, err := proto.Marshal(h.buildWorkerView(v)); err != nil {
				t.Errorf("encoding the view of worker %s: %v", v.Worker.ID, err)
			}
		}
		h.checkSnapshot()
	})
}

// checkSnapshot checks that the state survives a snapshot and a restore.
func (h *hostileWorker) checkSnapshot() {
	before := h.ledger.State().EncodeSnapshot()
	restored, err := state.FromSnapshot(before)
	if err != nil {
		h.t.Fatalf("restoring the snapshot: %v", err)
	}
	if !bytes.Equal(before, restored.EncodeSnapshot()) {
		h.t.Error("the restored state has a different snapshot")
	}
}

// Every submission is either refused as invalid, or accepted with its spec unchanged.
func FuzzSubmission(f *testing.F) {
	for _, s := range []*pb.JobSpec{newSpec(), {WorkerLabels: map[string]string{"": "a"}}, {Source: &pb.Source{Files: []string{""}}}} {
		b, err := proto.Marshal(&pb.SubmitJobRequest{Spec: s, Key: "k"})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &pb.SubmitJobRequest{}
		if proto.Unmarshal(b, r) != nil {
			t.Skip()
		}
		client, err := admission.DecodeClientOptions(r)
		if err == nil {
			err = checkSubmission(r)
		}
		if err != nil {
			if api.CodeOf(err) != api.Invalid {
				t.Errorf("got %v, want an INVALID error", err)
			}
			return
		}
		e := wire.BuildSubmittedEvent(r, client, "u")
		if !proto.Equal(wire.DecodeSpec(e.Spec), r.GetSpec()) {
			t.Error("the stored spec differs from the submitted one")
		}
	})
}

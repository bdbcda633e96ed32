package agent_test

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/agent"
)

// fakeCoordinator is a coordinator that the test controls.
type fakeCoordinator struct {
	workpb.UnimplementedWorkerServiceServer
	store           *deletionReportingStore
	listener        *bufconn.Listener
	requests        chan *workpb.SessionRequest // the messages from all sessions
	responses       chan *workpb.SessionResponse
	endSession      chan error  // sending an error here ends the current session
	dialedAddresses chan string // the addresses that the worker has dialled, for both sessions and outputs
	functions       *fakeFunctionService
}

// deletionReportingStore is a store that reports its deletions.
type deletionReportingStore struct {
	*store.Memory
	deleted chan string
}

func (w *deletionReportingStore) Delete(ctx context.Context, name string) error {
	if !strings.HasPrefix(name, "store/probe") {
		w.deleted <- name
	}
	return w.Memory.Delete(ctx, name)
}

func newFakeCoordinator(t *testing.T) *fakeCoordinator {
	b := &fakeCoordinator{
		store: &deletionReportingStore{store.NewMemory(), make(chan string, 64)}, listener: bufconn.Listen(1 << 20), requests: make(chan *workpb.SessionRequest, 64),
		responses: make(chan *workpb.SessionResponse), endSession: make(chan error), dialedAddresses: make(chan string, 64),
	}
	b.functions = &fakeFunctionService{streams: make(chan *servedStream)}
	server := grpc.NewServer()
	workpb.RegisterFunctionServiceServer(server, b.functions)
	workpb.RegisterWorkerServiceServer(server, b)
	remote.RegisterServer(server, b.store, func(context.Context, remote.Op, string, *workpb.LeaseProof) error { return nil }, nil, nil)
	go server.Serve(b.listener)
	t.Cleanup(server.Stop)
	return b
}

// dial connects a worker.
func (b *fakeCoordinator) dial(address string) (agent.Conn, error) {
	b.dialedAddresses <- address
	return grpc.NewClient("passthrough:///boss", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return b.listener.DialContext(ctx) }))
}

// Session passes messages between the worker and the test, and answers heartbeats. It passes each outcome as a
// separate message.
func (b *fakeCoordinator) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	beats := make(chan uint64, 1000)
	go func() {
		defer cancel()
		for {
			request, err := stream.Recv()
			if err != nil {
				return
			}
			if beat := request.GetHeartbeat(); beat != nil {
				beats <- beat.GetSequence()
			}
			for n := len(request.GetOutcomes()); n > 1; n-- {
				b.requests <- &workpb.SessionRequest{Outcomes: request.Outcomes[:1]}
				request.Outcomes = request.Outcomes[1:]
			}
			b.requests <- request
		}
	}()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case err := <-b.endSession:
			return err
		case beat := <-beats:
			if err := stream.Send(&workpb.SessionResponse{AckedHeartbeat: beat}); err != nil {
				return err
			}
		case response := <-b.responses:
			if err := stream.Send(response); err != nil {
				return err
			}
		}
	}
}

// awaitRequest waits for a message from the worker for which the function want returns true.
func awaitRequest[T any](t *testing.T, b *fakeCoordinator, want func(*workpb.SessionRequest) (T, bool)) T {
	t.Helper()
	for {
		select {
		case request := <-b.requests:
			if found, ok := want(request); ok {
				return found
			}
		case <-t.Context().Done():
			t.Fatal("the worker never said it")
		}
	}
}

func matchAttach(r *workpb.SessionRequest) (*workpb.Attach, bool) {
	return r.GetAttach(), r.GetAttach() != nil
}

func matchOutcome(r *workpb.SessionRequest) (*workpb.Outcome, bool) {
	if len(r.GetOutcomes()) == 0 {
		return nil, false
	}
	return r.GetOutcomes()[0], true
}

func attachedResponse(keep ...*workpb.Fence) *workpb.SessionResponse {
	return &workpb.SessionResponse{Attached: &workpb.Attached{
		Term: 1, LeaseDuration: durationpb.New(10 * time.Second), HeartbeatInterval: durationpb.New(time.Second), LeasesToKeep: keep,
	}}
}

// testWorker is a running worker.
type testWorker struct {
	*agent.Agent
	tempDir   string
	cancel    context.CancelFunc
	runResult chan error
}

// stop ends the worker at once.
func (h *testWorker) stop() {
	h.cancel()
	<-h.runResult
}

// startWorker runs a worker that connects to a fake coordinator.
func startWorker(t *testing.T, change ...func(*agent.Config)) (*fakeCoordinator, *testWorker) {
	t.Helper()
	b, folder := newFakeCoordinator(t), t.TempDir()
	config := agent.Config{
		Name: "w1", Slots: 2, MemoryBytes: 1 << 28, TempDir: folder, Dial: b.dial, AllowCommands: command.Allowlist{command.AnyProgram},
	}
	for _, c := range change {
		c(&config)
	}
	a, err := agent.New(context.Background(), config)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	h := &testWorker{Agent: a, tempDir: folder, cancel: cancel, runResult: make(chan error, 1)}
	go func() { h.runResult <- a.Run(ctx) }()
	return b, h
}

// commandGrant returns a grant for a batch that runs a program over inline records.
func commandGrant(lease uint64, argv ...string) *workpb.SessionResponse {
	var quoted []string
	for _, arg := range argv {
		quoted = append(quoted, "'"+strings.ReplaceAll(arg, "'", `'"'"'`)+"'")
	}
	return &workpb.SessionResponse{
		JobContexts: []*workpb.JobContext{{
			Digest: strings.Join(argv, " "), Job: 1, JobId: "job",
			Spec: &pb.JobSpec{
				Source: &pb.Source{Records: []string{"a", "b"}},
				Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: strings.Join(quoted, " ")}}},
			},
			Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES},
			Stage: &workpb.StagePlan{
				Name: "stage", Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
				Steps: []*workpb.Step{{JobStage: 1, Processor: &workpb.Step_Command{Command: &workpb.CommandStep{
					Argv: argv, Options: &pb.CommandOptions{InputFormat: pb.Format_FORMAT_LINES, OutputFormat: pb.Format_FORMAT_LINES},
				}}}},
			},
		}},
		Grants: []*workpb.Lease{{
			Fence: &workpb.Fence{LogId: 9, Term: 1, LeaseNumber: lease}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Slots: 1,
			Range: &pb.Range{Job: 1, Stage: 1, From: int64(2 * lease), To: int64(2*lease + 2)}, ContextDigest: strings.Join(argv, " "),
			Splits: []*workpb.Split{{From: 0, To: 2, Source: &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 2}}},
		}},
	}
}

func TestLease_RunsFromGrantToAcknowledgement(t *testing.T) {
	b, h := startWorker(t)
	hello := awaitRequest(t, b, matchAttach)
	if hello.GetWorker() != "w1" || hello.GetSlots() != 2 || len(hello.GetProcessors()) == 0 {
		t.Errorf("the worker introduces itself as %v", hello)
	}
	b.responses <- attachedResponse()
	grant := commandGrant(7, "tr", "a-z", "A-Z")
	b.responses <- grant
	done := awaitRequest(t, b, matchOutcome)
	if done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE || done.GetFence().String() != grant.GetGrants()[0].GetFence().String() ||
		done.GetRange().String() != grant.GetGrants()[0].GetRange().String() || done.GetKind() != pb.LeaseKind_LEASE_KIND_PROCESS ||
		done.GetCounters().GetRecordsOut() != 2 || !strings.Contains(string(done.GetOutput().GetInlineData()), "A\nB\n") {
		t.Errorf("the outcome is %v", done)
	}
	b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
	h.stop()
	if left, _ := os.ReadDir(h.tempDir); len(left) > 0 {
		t.Errorf("the worker left %v behind", left)
	}
}

func TestJobCleanup_ReportsJobLogFlushed(t *testing.T) {
	for script, want := range map[string]int{"cat": 0, "cat; echo last >&2": 1} {
		b, h := startWorker(t)
		defer h.stop()
		awaitRequest(t, b, matchAttach)
		b.responses <- attachedResponse()
		b.responses <- commandGrant(1, "sh", "-c", script)
		awaitRequest(t, b, matchOutcome)
		b.responses <- &workpb.SessionResponse{EndedJobs: []uint64{1}}
		awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) { return true, slices.Contains(r.GetLogFlushedJobs(), 1) })
		pages := 0
		for range b.store.List(t.Context(), jobdata.ProgramLogPrefix(1), "") {
			pages++
		}
		if pages != want {
			t.Errorf("%s: the store contains %d log pages, want %d", script, pages, want)
		}
	}
}

// An unacknowledged outcome is sent again in a new session, and running leases continue, even under a new leader.
func TestSession_ReattachReportsLeasesAndOutcomes(t *testing.T) {
	b, h := startWorker(t)
	defer h.stop()
	first := awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- commandGrant(3, "cat")
	told := awaitRequest(t, b, matchOutcome)
	running := commandGrant(4, "sleep", "600")
	b.responses <- running
	awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) { return true, len(r.GetHeartbeat().GetProgress()) > 0 })
	for len(b.dialedAddresses) > 0 {
		<-b.dialedAddresses
	}
	elsewhere := rpc.Errorf(api.NotLeader, "another coordinator leads")
	elsewhere.Leader = "leader:1"
	b.endSession <- elsewhere
	again := awaitRequest(t, b, matchAttach)
	if asked := <-b.dialedAddresses; asked != "leader:1" {
		t.Errorf("it asks %q, and was told of leader:1", asked)
	}
	if again.GetSession() <= first.GetSession() || !slices.Equal(again.GetJobs(), []uint64{1}) {
		t.Errorf("session %d, then %d with the jobs %v", first.GetSession(), again.GetSession(), again.GetJobs())
	}
	if held := again.GetLeases(); len(held) != 2 || !held[0].GetHasStarted() || !held[1].GetHasStarted() || held[0].GetRange().GetFrom() != 6 || held[0].GetSlots() != 1 {
		t.Errorf("the inventory has %v", held)
	}
	b.responses <- attachedResponse(running.GetGrants()[0].GetFence())
	if repeated := awaitRequest(t, b, matchOutcome); repeated.String() != told.String() {
		t.Errorf("first it says %v, then %v", told, repeated)
	}
	b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: told.GetFence()}}, Revokes: []*workpb.Revoke{{Fence: running.GetGrants()[0].GetFence()}}}
	if ended := awaitRequest(t, b, matchOutcome); ended.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_CANCELLED {
		t.Errorf("a lease that continues, and is revoked, ends as %v", ended)
	}
	b.responses <- &workpb.SessionResponse{EndedJobs: []uint64{1}}
	b.endSession <- rpc.Errorf(api.Unavailable, "the coordinator stops")
	if last := awaitRequest(t, b, matchAttach); len(last.GetJobs()) > 0 {
		t.Errorf("it caches data of the ended jobs %v", last.GetJobs())
	}
}

// A worker leaves its leader as soon as it learns of a later term, because a frozen leader can't report that it
// was deposed.
func TestSession_ReconnectsWhenNewLeaderIsElected(t *testing.T) {
	b, h := startWorker(t)
	defer h.stop()
	first := awaitRequest(t, b, matchAttach)
	log := []byte("our log")
	accepted := attachedResponse()
	accepted.Attached.LogName = log
	b.responses <- accepted
	awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) {
		return true, r.GetCredit().GetMaxPrefetchDuration().AsDuration() > 0
	})
	h.NotifyLeaderElected(log, 1)
	h.NotifyLeaderElected([]byte("another log"), 9)
	if awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) {
		return r.Attach != nil, r.Attach != nil || r.Heartbeat != nil
	}) {
		t.Fatal("the worker has left its leader, although its log has no later term")
	}
	h.NotifyLeaderElected(log, 2)
	if second := awaitRequest(t, b, matchAttach); second.GetSession() != first.GetSession()+1 {
		t.Errorf("session %d, then %d", first.GetSession(), second.GetSession())
	}
}

// An incompatible worker exits with the coordinator's reason. After a temporary refusal, the worker tries again.
func TestSession_RetriesOnlyTemporaryRefusals(t *testing.T) {
	b, h := startWorker(t)
	awaitRequest(t, b, matchAttach)
	b.endSession <- rpc.Errorf(api.Conflict, "another worker is called w1")
	awaitRequest(t, b, matchAttach)
	b.endSession <- rpc.Errorf(api.Full, "too many sessions")
	awaitRequest(t, b, matchAttach)
	b.endSession <- rpc.Errorf(api.Invalid, "upgrade the worker")
	if err := <-h.runResult; api.CodeOf(err) != api.Invalid || !strings.Contains(err.Error(), "upgrade the worker") {
		t.Errorf("Run = %v", err)
	}
}

// A lease that exceeds its job's timeout ends, and so does its program.
func TestLease_TimeoutKillsProgram(t *testing.T) {
	b, h := startWorker(t)
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	grant := commandGrant(4, "sleep", "600")
	grant.Grants[0].Timeout = durationpb.New(time.Millisecond)
	b.responses <- grant
	if ended := awaitRequest(t, b, matchOutcome); ended.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME {
		t.Errorf("the outcome is %v", ended)
	}
}

func TestShutdown_IdleWorkerExitsAfterDrain(t *testing.T) {
	b, h := startWorker(t)
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	h.Drain(time.Minute)
	awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) { return true, r.GetIsDraining() })
	if err := <-h.runResult; err != nil {
		t.Errorf("Run = %v", err)
	}
}

// The coordinator drains a worker, and sets the grace period.
func TestShutdown_DrainDeadlineReturnsLeases(t *testing.T) {
	b, h := startWorker(t, func(c *agent.Config) { c.Slots = 1 })
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- commandGrant(1, "sleep", "600")
	b.responses <- commandGrant(2, "cat")
	awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) { return true, len(r.GetHeartbeat().GetProgress()) > 0 })
	b.responses <- &workpb.SessionResponse{Drain: true, DrainTimeout: durationpb.New(time.Millisecond)}
	for _, lease := range []uint64{2, 1} { // the waiting lease is returned first
		returned := awaitRequest(t, b, matchOutcome)
		if returned.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_RETURNED || returned.GetFence().GetLeaseNumber() != lease || returned.GetRange().GetFrom() != int64(2*lease) {
			t.Errorf("the outcome is %v", returned)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: returned.GetFence()}}}
	}
	if err := <-h.runResult; err != nil {
		t.Errorf("Run = %v", err)
	}
}

func TestConfig_ReportsAllErrors(t *testing.T) {
	_, err := agent.New(context.Background(), agent.Config{TempBytes: -1})
	for _, want := range []string{"name", "memory", "connection", "slots", "temporary"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q is missing in: %v", want, err)
		}
	}
}

func TestShutdown_StopsImmediatelyOnCancel(t *testing.T) {
	b, h := startWorker(t)
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- commandGrant(4, "sleep", "600")
	h.cancel()
	if err := <-h.runResult; !errors.Is(err, context.Canceled) {
		t.Errorf("Run = %v", err)
	}
}

// A job may be retried after it has ended. The first run is cleaned up before any attempt of the retry begins, and
// the cleanup removes nothing that belongs to the retry.
func TestJobCleanup_FinishesBeforeRetryStarts(t *testing.T) {
	b, h := startWorker(t)
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	old := commandGrant(3, "sleep", "600")
	b.responses <- old
	awaitRequest(t, b, func(r *workpb.SessionRequest) (bool, bool) { return true, len(r.GetHeartbeat().GetProgress()) > 0 })
	b.responses <- &workpb.SessionResponse{EndedJobs: []uint64{1}}
	b.responses <- commandGrant(4, "cat")
	b.responses <- &workpb.SessionResponse{Revokes: []*workpb.Revoke{{Fence: old.GetGrants()[0].GetFence()}}}
	for _, want := range []uint64{3, 4} {
		if got := awaitRequest(t, b, matchOutcome); got.GetFence().GetLeaseNumber() != want || want == 4 && got.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
			t.Errorf("lease %d ends as %v, want one of %d", got.GetFence().GetLeaseNumber(), got, want)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: &workpb.Fence{LogId: 9, Term: 1, LeaseNumber: want}}}}
	}
	next := commandGrant(5, "cat")
	next.JobContexts = nil // the worker already has the job's context
	b.responses <- next
	if got := awaitRequest(t, b, matchOutcome); got.GetFence().GetLeaseNumber() != 5 || got.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		t.Errorf("the next lease ends as %v", got)
	}
}

package coordinator

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// attachWithFunctions attaches a worker that has the label name=NAME, and sends no heartbeats.
func (w *testCoordinator) attachWithFunctions(name string, functions ...string) *fakeWorker {
	w.Helper()
	a := &workpb.Attach{ProtocolVersion: protocol.Version, Worker: name, Session: 1, Slots: 1, Labels: map[string]string{"name": name}}
	for _, function := range functions {
		a.Processors = append(a.Processors, protocol.FunctionPrefix+function, protocol.FunctionRequirement(function, "0123456789abcdef"))
	}
	f := w.openSession()
	f.handshake(a)
	return f
}

// sendHeartbeats keeps a worker's session alive until the session ends.
func (f *fakeWorker) sendHeartbeats() *fakeWorker {
	go func() {
		for sequence := uint64(1); f.stream.Send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: sequence}}) == nil; sequence++ {
			select {
			case <-time.After(time.Second):
			case <-f.ctx.Done():
			}
		}
	}()
	return f
}

// fakeFunction is the worker's end of a Serve stream, driven by a test.
type fakeFunction struct {
	*testCoordinator
	stream  workpb.FunctionService_ServeClient
	bundles []*workpb.CallBundle
}

// serve offers a function over batches, and waits until the leader has handled the offer.
func (f *fakeWorker) serve(function string, credit uint32, onlyFor ...string) *fakeFunction {
	f.Helper()
	offer := &workpb.FunctionOffer{Worker: f.name, Function: function, MaxItems: callspec.MaxItems, TakesBatches: true, OnlyFor: onlyFor}
	return f.openServe(&workpb.ServeRequest{Offer: offer, Credit: credit, Loads: 1})
}

func (w *testCoordinator) openServe(first *workpb.ServeRequest) *fakeFunction {
	w.Helper()
	stream, err := workpb.NewFunctionServiceClient(w.conn).Serve(w.ctx)
	must.OK(w, err)
	_ = stream.Send(first) // Recv returns the cause of a failure
	synctest.Wait()
	return &fakeFunction{testCoordinator: w, stream: stream}
}

func (f *fakeFunction) nextBundle() *workpb.CallBundle {
	f.Helper()
	for len(f.bundles) == 0 {
		m, err := f.stream.Recv()
		must.OK(f, err)
		f.bundles = m.GetBundles()
	}
	b := f.bundles[0]
	f.bundles = f.bundles[1:]
	return b
}

// echo answers each item with its own data, and returns the bundle's credit.
func (f *fakeFunction) echo(b *workpb.CallBundle) {
	f.Helper()
	request := &workpb.ServeRequest{Credit: 1}
	for _, item := range b.GetItems() {
		request.Outcomes = append(request.Outcomes, &workpb.ItemOutcome{Id: item.GetId(), Outcome: &pb.CallOutcome{Values: [][]byte{item.GetData()}}})
	}
	must.OK(f, f.stream.Send(request))
}

func (f *fakeFunction) awaitEnd() error {
	for {
		if _, err := f.stream.Recv(); err != nil {
			return err
		}
	}
}

// pendingCall is a call that runs in the background.
type pendingCall struct {
	*testCoordinator
	request  *pb.CallRequest
	cancel   func()
	ended    chan struct{}
	response *pb.CallResponse
	err      error
}

func newCallRequest(function string, items ...string) *pb.CallRequest {
	r := &pb.CallRequest{Function: function, User: "ann"}
	for _, item := range items {
		r.Items = append(r.Items, []byte(item))
	}
	return r
}

// startCall begins a call, and waits until the leader has answered or queued it.
func (w *testCoordinator) startCall(r *pb.CallRequest) *pendingCall {
	ctx, cancel := context.WithCancel(w.ctx)
	p := &pendingCall{testCoordinator: w, request: r, cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(p.ended)
		p.response, p.err = pb.NewJobServiceClient(w.conn).Call(ctx, r)
	}()
	synctest.Wait()
	return p
}

func (p *pendingCall) hasEnded() bool {
	synctest.Wait()
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

func (p *pendingCall) wantEcho() {
	p.Helper()
	<-p.ended
	must.OK(p, p.err)
	for i, item := range p.request.GetItems() {
		if got := p.response.GetOutcomes()[i]; len(got.GetValues()) != 1 || !bytes.Equal(got.GetValues()[0], item) {
			p.Fatalf("item %.20q has the outcome %.200v", item, got)
		}
	}
}

// wantRefusal checks that a call has already failed, with the code and a message that contains text.
func (p *pendingCall) wantRefusal(code api.Code, text string) *api.Error {
	p.Helper()
	if !p.hasEnded() {
		p.Fatalf("the call to %s waits, want %s with %q", p.request.GetFunction(), code, text)
	}
	err := p.wantError("the call", p.err, code)
	if !strings.Contains(err.Message, text) {
		p.Fatalf("got the error %q, want it to contain %q", err.Message, text)
	}
	return err
}

func (p *pendingCall) wantWaiting() {
	p.Helper()
	if p.hasEnded() {
		p.Fatalf("the call has ended with the error %v, want it to wait", p.err)
	}
}

func TestCall_MergesThousandsOfCallsWithoutLogging(t *testing.T) {
	var log bytes.Buffer
	withCoordinator(t, Config{Logger: slog.New(slog.NewTextHandler(&log, nil))}, func(w *testCoordinator) {
		f := w.attachWithFunctions("w1", "f").serve("f", 0)
		logged := log.Len()
		var calls []*pendingCall
		for i := range 2_000 {
			calls = append(calls, w.startCall(newCallRequest("f", fmt.Sprint(i))))
		}

		must.OK(w, f.stream.Send(&workpb.ServeRequest{Credit: 1}))
		for range 2 {
			b := f.nextBundle()
			if len(b.GetItems()) != callspec.MaxItems {
				t.Fatalf("a bundle has %d items, want %d", len(b.GetItems()), callspec.MaxItems)
			}
			f.echo(b)
		}
		for _, call := range calls {
			call.wantEcho()
		}
		if log.Len() > logged {
			t.Errorf("the calls were logged: %.300s", log.String()[logged:])
		}
	})
}

func TestCall_LargeRequestsKeepNoReadPermitAndOverloadIsRefusedAtOnce(t *testing.T) {
	withCoordinator(t, Config{MaxMemoryBytes: 128 << 20}, func(w *testCoordinator) {
		f := w.attachWithFunctions("w1", "f").serve("f", 0)
		request := newCallRequest("f", strings.Repeat("x", callspec.MaxBytes))
		var calls []*pendingCall
		for range 5 { // the caller has two read permits, and 16 MiB for open calls
			calls = append(calls, w.startCall(request))
		}
		if err := w.startCall(request).wantRefusal(api.Full, "try again"); err.RetryAfter == 0 {
			t.Error("the refusal has no RetryInfo")
		}

		must.OK(w, f.stream.Send(&workpb.ServeRequest{Credit: 1}))
		for _, call := range calls {
			f.echo(f.nextBundle())
			call.wantEcho()
		}
	})
}

func TestCall_LimitsWaitingItemsForEachUser(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachWithFunctions("w1", "f").serve("f", 0)
		request := newCallRequest("f", make([]string, callspec.MaxItems)...)
		var last *pendingCall
		for range maxItemsInCalls / 2 / callspec.MaxItems {
			last = w.startCall(request)
		}
		last.wantWaiting()
		if err := w.startCall(request).wantRefusal(api.Full, "too many items"); err.RetryAfter == 0 {
			t.Error("the refusal has no RetryInfo")
		}

		w.startCall(&pb.CallRequest{Function: "f", User: "bob", Items: request.Items}).wantWaiting()
		last.cancel()
		last.wantRefusal(api.Cancelled, "")
		w.startCall(newCallRequest("f", "fits again")).wantWaiting()
	})
}

func TestCall_RejectsInvalidRequests(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		worker := w.attachWithFunctions("w1", "f", "sum")
		worker.serve("f", 1)
		w.openServe(&workpb.ServeRequest{Offer: &workpb.FunctionOffer{Worker: "w1", Function: "sum"}})
		for text, r := range map[string]*pb.CallRequest{
			"name has 0 bytes":       newCallRequest("", "x"),
			"1001 items":             newCallRequest("f", make([]string, callspec.MaxItems+1)...),
			"among several calls":    newCallRequest("f", make([]string, 100_000)...),
			"3145729 bytes":          newCallRequest("f", strings.Repeat("x", callspec.MaxBytes), "x"),
			"combines values by key": newCallRequest("sum", "x"),
			"encoding 9":             {Function: "f", Encoding: 9},
			"worker labels":          {Function: "f", WorkerLabels: map[string]string{"": "x"}},
			"user has 64 bytes":      {Function: "f", User: strings.Repeat("u", 64)},
		} {
			w.startCall(r).wantRefusal(api.Invalid, text)
		}
		w.startCall(newCallRequest("f")).wantEcho()
	})
}

func TestCall_ExplainsWhyNoWorkerServesIt(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.startCall(newCallRequest("f", "x")).wantRefusal(api.NotFound, "there is no function that you can call")

		worker := w.attachWithFunctions("w1", "f", "g", "private", "silent").sendHeartbeats()
		early := w.startCall(newCallRequest("f", "x"))
		excluded := w.startCall(newCallRequest("private", "x"))
		unserved := w.startCall(newCallRequest("silent", "x"))
		excluded.wantWaiting()
		f := worker.serve("f", 1)
		f.echo(f.nextBundle())
		early.wantEcho()
		worker.serve("g", 1, "ann")
		worker.serve("private", 1, "bob")
		excluded.wantRefusal(api.NotFound, "--only-for")

		time.Sleep(59 * time.Second)
		unserved.wantWaiting()
		time.Sleep(2 * time.Second)
		unserved.wantRefusal(api.NotFound, "don't serve calls: see their logs")

		err := w.startCall(newCallRequest("typo", "x")).wantRefusal(api.NotFound, `no worker offers the function "typo"`)
		if !strings.HasSuffix(err.Message, "can call are: f, g") {
			t.Errorf("got %q, want it to list only f and g", err.Message)
		}
		w.startCall(&pb.CallRequest{Function: "f", WorkerLabels: map[string]string{"name": "w2"}}).wantRefusal(api.NotFound, "has the labels name=w2")
	})
}

func TestCall_WaitsAMinuteAfterTheLastWorkerHasLeft(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		worker := w.attachWithFunctions("w1", "f")
		f := worker.serve("f", 1)
		call := w.startCall(newCallRequest("f", "x"))
		f.nextBundle()
		worker.hangUp()
		w.wantError("the stream of a detached worker", f.awaitEnd(), api.Unavailable)

		time.Sleep(59 * time.Second)
		late := w.startCall(newCallRequest("f", "y"))
		call.wantWaiting()
		time.Sleep(2 * time.Second)
		call.wantRefusal(api.NotFound, "no worker offers")
		late.wantRefusal(api.NotFound, "no worker offers")
	})
}

func TestCall_WaitsForTheWorkerInTheSameProcess(t *testing.T) {
	withCoordinator(t, Config{InProcessWorker: true}, func(w *testCoordinator) {
		call := w.startCall(newCallRequest("f", "x"))
		typo := w.startCall(newCallRequest("typo", "x"))
		typo.wantWaiting()
		worker := w.attachWithFunctions("w1", "f")
		typo.wantRefusal(api.NotFound, "can call are: f")
		f := worker.serve("f", 1)
		f.echo(f.nextBundle())
		call.wantEcho()
	})
}

func TestCall_MovesOnFromAFrozenWorker(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		frozen := w.attachWithFunctions("frozen", "f")
		stuck := frozen.serve("f", 1)
		call := w.startCall(newCallRequest("f", "x", "y"))
		healthy := w.attachWithFunctions("healthy", "f").sendHeartbeats().serve("f", 1)
		for range 2 {
			b := healthy.nextBundle()
			if len(b.GetItems()) != 1 {
				t.Errorf("a lost item was sent in %v, want a bundle of its own", b)
			}
			healthy.echo(b)
		}
		call.wantEcho()
		w.wantError("the frozen worker's stream", stuck.awaitEnd(), api.Unavailable)

		frozen.sendHeartbeats()
		thawed := frozen.serve("f", 1)
		call = w.startCall(&pb.CallRequest{Function: "f", Items: [][]byte{{0}}, WorkerLabels: map[string]string{"name": "frozen"}})
		thawed.echo(thawed.nextBundle())
		call.wantEcho()
	})
}

func TestCall_CordonedAndDrainingWorkersOnlyFinishTheirBundles(t *testing.T) {
	for name, withhold := range map[string]func(*fakeWorker){
		"draining": func(f *fakeWorker) { f.send(&workpb.SessionRequest{IsDraining: true}) },
		"cordoned": func(f *fakeWorker) {
			_, err := pb.NewFleetServiceClient(f.conn).CordonWorkers(f.ctx, &pb.CordonWorkersRequest{Workers: &pb.WorkerSelector{Names: []string{f.name}}})
			must.OK(f, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				worker := w.attachWithFunctions("w1", "f")
				f := worker.serve("f", 5)
				running := w.startCall(newCallRequest("f", "x"))
				withhold(worker)
				worker.catchUp()
				worker.sendHeartbeats()

				waiting := w.startCall(newCallRequest("f", "y"))
				waiting.wantWaiting()
				time.Sleep(61 * time.Second)
				waiting.wantRefusal(api.NotFound, "cordoned, draining or suspected")
				f.echo(f.nextBundle())
				running.wantEcho()
			})
		})
	}
}

func TestCall_SlotQuotaLimitsBundlesInFlight(t *testing.T) {
	withCoordinator(t, Config{DefaultSlotQuota: 1, SlotQuotasByUser: map[string]int{"bob": 2}}, func(w *testCoordinator) {
		f := w.attachWithFunctions("w1", "f").serve("f", 10)
		for _, user := range []string{"ann", "ann", "bob", "bob", "bob", "eve"} {
			w.startCall(&pb.CallRequest{Function: "f", User: user, Items: [][]byte{[]byte(user)}})
		}
		for i, want := range []string{"ann", "bob", "bob", "eve"} {
			if got := f.nextBundle().GetItems()[0].GetData(); string(got) != want {
				t.Errorf("bundle %d belongs to %s, want %s", i, got, want)
			}
		}
	})
}

func TestServe_RejectsInvalidOffers(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachWithFunctions("w1", "f")
		for offer, code := range map[*workpb.FunctionOffer]api.Code{
			nil:                           api.Invalid,
			{Worker: "w2", Function: "f"}: api.Unavailable,
			{Worker: "w1", Function: "g"}: api.Invalid,
			{Worker: "w1", Function: "f", OnlyFor: make([]string, maxOnlyForUsers+1)}: api.Invalid,
		} {
			w.wantError(fmt.Sprintf("the offer %.50v", offer), w.openServe(&workpb.ServeRequest{Offer: offer}).awaitEnd(), code)
		}
	})
}

func TestServe_StreamThatIsNotReadBlocksNoOther(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		// Use a fixed window, as real workers do. Otherwise, gRPC would enlarge it as the other stream's data flows, and the
		// unread stream could take the last call.
		conn, err := grpc.NewClient("passthrough:///"+firstAddress, append(w.c.config.PeerDialOptions, grpc.WithStaticStreamWindowSize(64<<10))...)
		must.OK(w, err)
		w.conn.Close()
		w.conn, w.client = conn, api.NewClient(conn)

		w.attachWithFunctions("slow", "f").serve("f", math.MaxUint32)
		var last *pendingCall
		for range 15 {
			last = w.startCall(newCallRequest("f", strings.Repeat("x", 2<<20)))
		}

		f := w.attachWithFunctions("fast", "f").serve("f", 1)
		for start := time.Now(); !last.hasEnded(); {
			f.echo(f.nextBundle())
			if time.Since(start) > 0 {
				t.Fatal("the last call was sent to the stream that isn't read")
			}
		}
		last.wantEcho()
	})
}

func TestMetrics_CountCallsOnlyForServedFunctions(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithFunctions("w1", "f", "unserved").serve("f", 1)
		w.startCall(newCallRequest("typo", "x"))
		w.startCall(&pb.CallRequest{Function: "f", WorkerLabels: map[string]string{"a": "b"}})
		call := w.startCall(newCallRequest("f", "x", "y", "z"))
		b := f.nextBundle()
		time.Sleep(2 * time.Second)
		failed := &workpb.ItemOutcome{Id: b.GetItems()[0].GetId(), Outcome: &pb.CallOutcome{Failure: &pb.Failure{Message: "bad"}}}
		must.OK(w, f.stream.Send(&workpb.ServeRequest{Outcomes: []*workpb.ItemOutcome{failed}}))
		f.echo(b) // the second outcome of the first item is ignored
		<-call.ended

		metrics, err := w.c.Metrics()
		must.OK(w, err)
		var got []string
		for _, m := range metrics {
			if name, isFunction := strings.CutPrefix(m.Name, "function_"); isFunction {
				got = append(got, fmt.Sprint(name, m.LabelPair, m.Value, m.Buckets[1], m.Buckets[math.Inf(1)]))
			}
		}
		want := "calls_total[function f] 2 0 0; refused_calls_total[function f] 1 0 0; failed_items_total[function f] 1 0 0; " +
			"loads_total[function f] 1 0 0; call_seconds[function f] 2 0 1; batch_items[function f] 3 0 1"
		if strings.Join(got, "; ") != want {
			t.Errorf("got %q, want %s", got, want)
		}
	})
}

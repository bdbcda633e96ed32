package calls

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/callspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const fixtureMaxBytes = 16 << 20

// fixture is a router with one ready worker, whose stream for the function "f" has no credit yet.
type fixture struct {
	*Router
	stream *Stream
	clock  model.Time
}

func newFixture(takesBatches bool, labels map[string]string) *fixture {
	f := &fixture{Router: New(Config{MaxItems: 1 << 20, MaxBytes: fixtureMaxBytes, SlotQuota: func(string) int { return 0 }})}
	f.AttachWorker(0, WorkerSession{Name: "w", Labels: labels, Functions: []string{"f"}})
	f.SetWorkerState(0, "w", Ready)
	f.stream, _ = f.OpenStream(0, &workpb.FunctionOffer{Worker: "w", Function: "f", MaxItems: math.MaxUint32, TakesBatches: takesBatches}, "", func() {})
	return f
}

// call submits items whose data is the user's name.
func (f *fixture) call(user string, itemCount int, labels map[string]string) *Call {
	c := &Call{User: user, OnEnd: func() {}, Request: &pb.CallRequest{Function: "f", Items: slices.Repeat([][]byte{[]byte(user)}, itemCount), WorkerLabels: labels}}
	f.Submit(f.clock, c)
	return c
}

// exchange sends a message from the worker, and returns the bundles that the worker then receives.
func (f *fixture) exchange(credit uint32, outcomes ...*workpb.ItemOutcome) []*workpb.CallBundle {
	f.Receive(f.clock, f.stream, &workpb.ServeRequest{Credit: credit, Outcomes: outcomes})
	message, _ := f.TakeMessage(f.clock, f.stream)
	return message.GetBundles()
}

func outcomesFor(b *workpb.CallBundle, outcome func(i int) *pb.CallOutcome) (outcomes []*workpb.ItemOutcome) {
	for i, it := range b.GetItems() {
		outcomes = append(outcomes, &workpb.ItemOutcome{Id: it.GetId(), Outcome: outcome(i)})
	}
	return outcomes
}

func valueOfSize(n int) *pb.CallOutcome { return &pb.CallOutcome{Values: [][]byte{make([]byte, n)}} }

func emptyValue(int) *pb.CallOutcome { return valueOfSize(0) }

func wantSizes(t *testing.T, bundles []*workpb.CallBundle, want ...int) {
	t.Helper()
	var got []int
	for _, b := range bundles {
		got = append(got, len(b.GetItems()))
	}
	if !slices.Equal(got, want) {
		t.Fatalf("got bundles of %v items, want %v", got, want)
	}
}

func TestRouter_UsersTakeTurnsWhateverTheirLabels(t *testing.T) {
	f := newFixture(false, map[string]string{"a": "1", "b": "1"})
	for _, labels := range []map[string]string{nil, {"a": "1"}, {"b": "1"}} {
		f.call("ann", 5, labels)
	}
	f.call("bob", 2, nil)
	f.call("eve", 1, nil)

	var got []string
	for _, b := range f.exchange(7) {
		got = append(got, string(b.GetItems()[0].GetData()))
	}
	if want := "ann bob eve ann bob ann ann"; strings.Join(got, " ") != want {
		t.Errorf("got the turns %v, want %s", got, want)
	}
}

func TestRouter_SizesBundlesOfSingleItemsByTimeAndCredit(t *testing.T) {
	f := newFixture(false, nil)
	f.call("ann", 38, nil)
	first := f.exchange(1)
	wantSizes(t, first, 1)

	f.clock = f.clock.Add(time.Millisecond)
	wantSizes(t, f.exchange(1, outcomesFor(first[0], emptyValue)...), 25)
	wantSizes(t, f.exchange(3), 4, 4, 4)
}

func TestRouter_BacksOffFromAStreamThatReturnsItems(t *testing.T) {
	f := newFixture(true, nil)
	f.call("ann", 1, nil)
	bundles := f.exchange(math.MaxUint32)
	tries := 0
	for ; f.clock < model.Time(10*time.Second); tries++ {
		wantSizes(t, f.exchange(1, &workpb.ItemOutcome{Id: bundles[0].GetItems()[0].GetId()}))
		for bundles = nil; bundles == nil; bundles = f.exchange(0) {
			f.clock = f.WakeAt()
			f.Tick(f.clock)
		}
	}
	if tries != 16 || bundles[0].GetIsIsolated() {
		t.Errorf("the item was sent %d times in 10 s, at last in %v; want 16 times, and no isolation", tries, bundles)
	}
}

func TestRouter_EmptiesABusyWorkerForAnItemThatWasLostTwice(t *testing.T) {
	f := newFixture(true, nil)
	lost := f.call("ann", 1, nil)
	for range 2 {
		wantSizes(t, f.exchange(1), 1)
		f.stream, _ = f.OpenStream(0, f.stream.offer.terms, "", func() {})
	}
	// Let another user's bundle go first, as it could while the lost item's user is at the quota.
	lost.queue.user.slotQuota, lost.queue.user.bundleCount = 1, 1
	f.call("bob", 2, nil)
	busy := f.exchange(10)
	wantSizes(t, busy, 2)
	lost.queue.user.bundleCount = 0

	f.call("bob", 3, nil)
	wantSizes(t, f.exchange(0))
	alone := f.exchange(0, outcomesFor(busy[0], emptyValue)...)
	wantSizes(t, alone, 1)
	wantSizes(t, f.exchange(0, outcomesFor(alone[0], emptyValue)...), 3)
}

func TestRouter_LimitsAStreamsUnsentMessage(t *testing.T) {
	f := newFixture(true, nil)
	for range 12 {
		f.call("ann", callspec.MaxItems, nil)
	}
	wantSizes(t, f.exchange(math.MaxUint32), slices.Repeat([]int{callspec.MaxItems}, 10)...)
	wantSizes(t, f.exchange(0), callspec.MaxItems, callspec.MaxItems)
}

func TestRouter_LimitsQueues(t *testing.T) {
	f := newFixture(true, nil)
	f.AwaitWorkers(0, true)
	for i := range maxQueuesPerUser + 1 {
		if c := f.call("ann", 1, map[string]string{"n": fmt.Sprint(i)}); (c.Refusal == tooManyQueues) != (i == maxQueuesPerUser) {
			t.Fatalf("the call with set %d of labels got %v", i, c.Refusal)
		}
	}
	for i := maxQueuesPerUser; i <= maxQueues; i++ {
		if c := f.call(fmt.Sprint(i), 1, nil); (c.Refusal == tooManyQueues) != (i == maxQueues) {
			t.Fatalf("the call for queue %d got %v", i, c.Refusal)
		}
	}
}

func TestRouter_RefusesCallsWhoseValuesFillTheMemory(t *testing.T) {
	f := newFixture(true, nil)
	var unfinished []*Call
	for range 10 {
		unfinished = append(unfinished, f.call("ann", 2, nil))
	}
	other := f.call("bob", 1, nil)
	bundles := f.exchange(2)
	for i, outcome := range outcomesFor(bundles[0], func(int) *pb.CallOutcome { return valueOfSize(callspec.MaxBytes) }) {
		if i%2 == 0 {
			f.exchange(0, outcome)
		}
	}
	if unfinished[4].Refusal != nil || unfinished[5].Refusal != tooManyOutcomes || f.total.bytes > fixtureMaxBytes {
		t.Errorf("got the refusals %v and %v with %d bytes, want room for five values", unfinished[4].Refusal, unfinished[5].Refusal, f.total.bytes)
	}

	f.exchange(0, outcomesFor(bundles[1], func(int) *pb.CallOutcome { return valueOfSize(2 << 20) })...)
	if other.Refusal != nil || len(other.Outcomes[0].GetValues()) != 1 {
		t.Errorf("another user's call got %v", other.Refusal)
	}
}

func TestRouter_FitsOutcomesIntoAResponse(t *testing.T) {
	traceback := &pb.CallOutcome{Failure: &pb.Failure{Message: "bad" + strings.Repeat("é", 10_000), Detail: strings.Repeat("at\n", 2_000) + "cause"}}
	for name, test := range map[string]struct {
		itemCount    int
		outcome      func(i int) *pb.CallOutcome
		wantTooLarge []int
	}{
		"the largest request echoed": {1000, func(int) *pb.CallOutcome { return valueOfSize(callspec.MaxBytes / 1000) }, nil},
		"one oversized value":        {3, func(i int) *pb.CallOutcome { return valueOfSize([]int{1, 4<<20 - 100, 1}[i]) }, []int{1}},
		"the largest value first":    {3, func(i int) *pb.CallOutcome { return valueOfSize([]int{2 << 20, 1 << 20, 1 << 20}[i]) }, []int{0}},
		"only failures":              {1000, func(int) *pb.CallOutcome { return traceback }, nil},
		"a value among failures": {1000, func(i int) *pb.CallOutcome {
			if i == 0 {
				return valueOfSize(2 << 20)
			}
			return traceback
		}, nil},
	} {
		f := newFixture(true, nil)
		c := f.call("ann", test.itemCount, nil)
		f.exchange(0, outcomesFor(f.exchange(1)[0], test.outcome)...)

		var tooLarge []int
		for i, got := range c.Outcomes {
			switch sent, failure := test.outcome(i), got.GetFailure(); {
			case sent == traceback:
				if !strings.HasPrefix(failure.GetMessage(), "bad") || !strings.HasSuffix(failure.GetDetail(), "cause") {
					t.Fatalf("%s: item %d has lost its cause: %.100v", name, i, got)
				}
			case strings.HasPrefix(failure.GetMessage(), "the item's result has "):
				tooLarge = append(tooLarge, i)
			case !proto.Equal(got, sent):
				t.Fatalf("%s: item %d has another outcome than was sent", name, i)
			}
		}
		encoded, err := proto.Marshal(&pb.CallResponse{Outcomes: c.Outcomes})
		if err != nil || len(c.Outcomes) != test.itemCount || len(encoded) > callspec.MaxBytes+32<<10 || !slices.Equal(tooLarge, test.wantTooLarge) {
			t.Errorf("%s: got %d bytes (%v) without the items %v, want to lose %v", name, len(encoded), err, tooLarge, test.wantTooLarge)
		}
	}
}

// An isolated bundle stalls the other calls of an async function, and a worker's death is no reason for that.
func TestRouter_IsolatesAnItemOnlyAfterItsProcessHasCrashed(t *testing.T) {
	f := newFixture(true, nil)
	f.call("ann", 2, nil)
	wantSizes(t, f.exchange(1), 2)
	f.stream, _ = f.OpenStream(0, f.stream.offer.terms, "", func() {})
	bundles := f.exchange(2)
	wantSizes(t, bundles, 1, 1)
	if bundles[0].GetIsIsolated() {
		t.Error("an item is isolated after the end of its stream")
	}

	bundles = f.exchange(1, &workpb.ItemOutcome{Id: bundles[0].GetItems()[0].GetId(), IsLost: true})
	if !bundles[0].GetIsIsolated() {
		t.Error("an item is not isolated after a crash of its process")
	}
}

func TestRouter_FailsItemsOfABrokenWorkerOnlyIfNoOtherCanRunThem(t *testing.T) {
	broken := newFixture(true, nil)
	broken.AttachWorker(0, WorkerSession{Name: "busy", Functions: []string{"f"}})
	broken.SetWorkerState(0, "busy", Ready)
	busy := &fixture{Router: broken.Router}
	busy.stream, _ = busy.OpenStream(0, &workpb.FunctionOffer{Worker: "busy", Function: "f", MaxItems: 10, TakesBatches: true}, "", func() {})
	refuse := func(f *fixture, bundles []*workpb.CallBundle) []*workpb.CallBundle {
		outcomes := outcomesFor(bundles[0], func(int) *pb.CallOutcome { return &pb.CallOutcome{Failure: newFailure("no model")} })
		for _, outcome := range outcomes {
			outcome.IsUnavailable = true
		}
		return f.exchange(1, outcomes...)
	}

	c := broken.call("ann", 2, nil)
	wantSizes(t, refuse(broken, broken.exchange(1)))
	if c.hasEnded {
		t.Fatalf("got %v, although another worker has the function", c.Outcomes)
	}

	bundles := busy.exchange(1)
	wantSizes(t, bundles, 2)
	refuse(busy, bundles)
	if !c.hasEnded || c.Outcomes[0].GetFailure().GetMessage() != "no model" {
		t.Errorf("got %v, want the reason once all workers are broken", c.Outcomes)
	}
}

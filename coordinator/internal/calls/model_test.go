package calls

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A world runs a router with random callers and workers. It keeps its own account of where each item is, from the
// router's messages alone, and checks the router's promises against that account.
//
// The function "go" crashes its whole worker, and so does "go-batches". The function "python" reports its crashes.

var (
	worldFunctions = []string{"go", "go-batches", "python"}
	worldUsers     = []string{"ann", "bob", "eve"}
	worldQuotas    = map[string]int{"ann": 1, "bob": 3}
)

const worldMaxItems, worldBundleItems, worldConcurrency = 120, 4, 3

type world struct {
	*testing.T
	seed    uint64
	random  *rand.Rand
	router  *Router
	now     model.Time
	workers []*fakeWorker
	calls   []*fakeCall // those that are not released
	items   []*fakeItem // by the number in their data
	seen    map[string]int
}

type fakeWorker struct {
	name, zone string
	onlyFor    []string
	isAttached bool
	state      WorkerState
	streams    []*fakeStream // the open ones
}

type fakeStream struct {
	*Stream
	worker     *fakeWorker
	function   string
	credit     int
	bundles    []*fakeBundle
	isChanged  bool
	returnedAt model.Time // when it last returned an item without running it
}

type fakeBundle struct {
	items      []*fakeItem // the unanswered ones
	isIsolated bool
}

type fakeCall struct {
	*Call
	items            []*fakeItem
	hasEnded, isGone bool
}

type fakeItem struct {
	call             *fakeCall
	isBad, isCrasher bool
	holder           *fakeStream
	id               uint64
	isCancelled      bool
	isAlone          bool // its worker has held nothing else since the item was sent
	answer           string
	losses           int
	lossesAlone      int
	hasCrashed       bool // a worker has reported the item as lost
	blamelessLosses  int  // the losses that a kill or a freeze has caused
}

func (w *world) check(holds bool, format string, args ...any) {
	if !holds {
		w.Helper()
		w.Fatalf("seed %d: %s", w.seed, fmt.Sprintf(format, args...))
	}
}

func pick[T any](w *world, list []T) T { return list[w.random.IntN(len(list))] }

func (w *world) oneIn(n int) bool { return w.random.IntN(n) == 0 }

func (f *fakeWorker) heldItems() (items []*fakeItem) {
	for _, s := range f.streams {
		for _, b := range s.bundles {
			items = append(items, b.items...)
		}
	}
	return items
}

func (f *fakeWorker) suits(c *fakeCall) bool {
	zone := c.Request.GetWorkerLabels()["zone"]
	return (zone == "" || zone == f.zone) && (f.onlyFor == nil || slices.Contains(f.onlyFor, c.User))
}

func (w *world) bundlesInFlight(user string) (n int) {
	for _, f := range w.workers {
		for _, s := range f.streams {
			for _, b := range s.bundles {
				if b.items[0].call.User == user {
					n++
				}
			}
		}
	}
	return n
}

func (w *world) submit() {
	c := &fakeCall{Call: &Call{User: pick(w, worldUsers), Request: &pb.CallRequest{Function: pick(w, worldFunctions)}}}
	if w.oneIn(4) {
		c.Request.WorkerLabels = map[string]string{"zone": pick(w, w.workers).zone}
	}
	for range 1 + w.random.IntN(6) {
		it := &fakeItem{call: c, isBad: w.oneIn(10), isCrasher: w.oneIn(25)}
		c.Request.Items = append(c.Request.Items, []byte(strconv.Itoa(len(w.items))))
		c.items = append(c.items, it)
		w.items = append(w.items, it)
	}
	c.OnEnd = func() {
		w.check(!c.hasEnded && !c.isGone, "a call has ended twice, or after its release")
		c.hasEnded = true
	}
	w.calls = append(w.calls, c)
	w.router.Submit(w.now, c.Call)
}

func (w *world) release(c *fakeCall) {
	c.isGone = true
	w.calls = slices.DeleteFunc(w.calls, func(other *fakeCall) bool { return other == c })
	w.router.Release(w.now, c.Call)
}

// repair takes one step that brings a worker closer to serving all functions.
func (w *world) repair(f *fakeWorker) {
	if !f.isAttached {
		f.isAttached, f.state = true, Withheld
		w.router.AttachWorker(w.now, WorkerSession{Name: f.name, Labels: map[string]string{"zone": f.zone}, Functions: worldFunctions})
		return
	}
	if f.state != Ready {
		w.setState(f, Ready)
		return
	}

	function := pick(w, worldFunctions)
	if slices.ContainsFunc(f.streams, func(s *fakeStream) bool { return s.function == function }) {
		return
	}
	s := &fakeStream{worker: f, function: function, credit: worldConcurrency, returnedAt: -model.Time(time.Hour)}
	offer := &workpb.FunctionOffer{Worker: f.name, Function: function, OnlyFor: f.onlyFor, MaxItems: worldBundleItems, TakesBatches: function != "go"}
	var refusal *Refusal
	s.Stream, refusal = w.router.OpenStream(w.now, offer, "", func() { s.isChanged = true })
	w.check(refusal == nil, "a stream was refused: %v", refusal)
	f.streams = append(f.streams, s)
	w.router.Receive(w.now, s.Stream, &workpb.ServeRequest{Credit: worldConcurrency})
}

func (w *world) setState(f *fakeWorker, state WorkerState) {
	f.state = state
	w.router.SetWorkerState(w.now, f.name, state)
}

// forgetStream records that a stream's items are lost.
func (w *world) forgetStream(s *fakeStream, isBlameless bool) {
	for _, b := range s.bundles {
		for _, it := range b.items {
			it.holder = nil
			it.losses++
			if it.isAlone && b.isIsolated {
				it.lossesAlone++
			}
			if isBlameless {
				it.blamelessLosses++
			}
		}
	}
	s.bundles = nil
	s.worker.streams = slices.DeleteFunc(s.worker.streams, func(other *fakeStream) bool { return other == s })
}

// endProcess ends a worker's streams and its session. The leader learns of each separately, and may send items in
// between, which are lost too.
func (w *world) endProcess(f *fakeWorker, isBlameless bool) {
	for len(f.streams) > 0 {
		s := pick(w, f.streams)
		w.forgetStream(s, isBlameless)
		w.router.CloseStream(w.now, s.Stream)
		w.deliver(isBlameless)
	}
	f.isAttached = false
	w.router.DetachWorker(w.now, f.name)
}

// work lets a worker finish, return or crash on one of its items.
func (w *world) work(f *fakeWorker, mayReturnItems bool) {
	held := f.heldItems()
	if len(held) == 0 {
		return
	}
	it := pick(w, held)
	s := it.holder
	b := s.bundles[slices.IndexFunc(s.bundles, func(b *fakeBundle) bool { return slices.Contains(b.items, it) })]

	request := &workpb.ServeRequest{}
	report := func(b *fakeBundle, it *fakeItem, outcome *pb.CallOutcome, isLost bool) {
		request.Outcomes = append(request.Outcomes, &workpb.ItemOutcome{Id: it.id, Outcome: outcome, IsLost: isLost})
		it.holder = nil
		b.items = slices.DeleteFunc(b.items, func(other *fakeItem) bool { return other == it })
		if len(b.items) == 0 {
			s.bundles = slices.DeleteFunc(s.bundles, func(other *fakeBundle) bool { return other == b })
			request.Credit++
			s.credit++
		}
	}
	switch {
	case it.isCancelled:
		report(b, it, nil, false)
	case mayReturnItems && w.oneIn(30):
		s.returnedAt = w.now
		report(b, it, nil, false)
	case it.isCrasher && s.function != "python":
		w.endProcess(f, false)
		return
	case it.isCrasher:
		for _, lost := range slices.Clone(b.items) {
			lost.losses++
			lost.hasCrashed = true
			if b.isIsolated {
				lost.lossesAlone++
			}
			report(b, lost, &pb.CallOutcome{Failure: &pb.Failure{Message: "crashed"}}, true)
		}
	default:
		it.answer = fmt.Sprint(w.random.Uint64())
		outcome := &pb.CallOutcome{Values: [][]byte{[]byte(it.answer)}}
		if it.isBad {
			outcome = &pb.CallOutcome{Failure: &pb.Failure{Message: it.answer}}
		}
		report(b, it, outcome, false)
	}

	// Repeat an answer, and invent one for an ID that is still to come.
	for _, id := range []uint64{it.id, it.id + 1<<20} {
		request.Outcomes = append(request.Outcomes, &workpb.ItemOutcome{Id: id, Outcome: &pb.CallOutcome{Values: [][]byte{[]byte("invented")}}})
	}
	w.router.Receive(w.now, s.Stream, request)
}

// deliver takes the router's messages. It handles closed streams first, because their items may be in the messages.
func (w *world) deliver(areLossesBlameless bool) {
	var streams []*fakeStream
	messages := map[*fakeStream]*workpb.ServeResponse{}
	for _, f := range w.workers {
		for _, s := range slices.Clone(f.streams) {
			if !s.isChanged {
				continue
			}
			s.isChanged = false
			message, isOpen := w.router.TakeMessage(w.now, s.Stream)
			streams = append(streams, s)
			messages[s] = message
			if !isOpen {
				w.forgetStream(s, areLossesBlameless)
			}
		}
	}

	for _, s := range streams {
		for _, b := range messages[s].GetBundles() {
			w.receiveBundle(s, b)
		}
		for _, it := range s.worker.heldItems() {
			if it.holder == s && slices.Contains(messages[s].GetCancelled(), it.id) {
				w.check(it.call.isGone || it.call.hasEnded, "an item of a waiting call was cancelled")
				it.isCancelled = true
			}
		}
	}
}

func (w *world) receiveBundle(s *fakeStream, encoded *workpb.CallBundle) {
	f := s.worker
	size := len(encoded.GetItems())
	w.check(f.state == Ready && s.credit > 0, "a bundle went to a worker in state %d with credit %d", f.state, s.credit)
	w.check(size >= 1 && size <= worldBundleItems, "a bundle has %d items", size)
	s.credit--

	others := f.heldItems()
	for _, other := range others {
		other.isAlone = false
	}
	b := &fakeBundle{isIsolated: encoded.GetIsIsolated()}
	for _, sent := range encoded.GetItems() {
		number, _ := strconv.Atoi(string(sent.GetData()))
		it := w.items[number]
		b.items = append(b.items, it)
		w.check(it.holder == nil && it.answer == "", "item %d was sent twice", number)
		w.check(!it.call.isGone && !it.call.hasEnded, "item %d was sent after its call had ended", number)
		w.check(it.call.Request.GetFunction() == s.function && f.suits(it.call), "item %d went to an unsuitable stream", number)
		w.check(it.call.User == b.items[0].call.User, "a bundle has items of two users")
		w.check(b.isIsolated == (it.hasCrashed || it.losses > 1), "item %d with %d losses is in the bundle %v", number, it.losses, encoded)
		w.check(it.losses == 0 || size == 1, "item %d shares a bundle after a loss", number)
		w.check(it.losses < 5 || it.losses == 5 && it.hasCrashed, "item %d was sent again after %d losses", number, it.losses)
		it.holder, it.id = s, sent.GetId()
		it.isAlone = len(others) == 0 && size == 1
	}
	s.bundles = append(s.bundles, b)

	user := b.items[0].call.User
	w.check(worldQuotas[user] == 0 || w.bundlesInFlight(user) <= worldQuotas[user], "%s has exceeded the quota", user)
	if b.items[0].call != b.items[size-1].call {
		w.seen["merged calls"]++
	}
}

// finishStep delivers the messages and answers of a step, and checks what must hold between steps.
func (w *world) finishStep() {
	w.deliver(true)
	for _, c := range slices.Clone(w.calls) {
		if c.hasEnded {
			w.checkAnswer(c)
			w.release(c)
			w.deliver(true)
		}
	}

	itemsByUser := map[string]int{}
	mayExclude := false // a worker may be kept empty for an item
	var waiting []*fakeItem
	for _, c := range w.calls {
		itemsByUser[c.User] += len(c.items)
		w.check(itemsByUser[c.User] <= worldMaxItems/2, "%s has more than half of the items", c.User)
		w.check(slices.ContainsFunc(c.items, func(it *fakeItem) bool { return it.answer == "" }), "an answered call has not ended")
		for _, it := range c.items {
			mayExclude = mayExclude || it.answer == "" && it.losses >= 2
			if it.answer == "" && it.holder == nil {
				waiting = append(waiting, it)
			}
		}
	}

	for _, f := range w.workers {
		w.check(f.state != Suspected || len(f.heldItems()) == 0, "a suspected worker keeps its items")
		for _, it := range f.heldItems() {
			w.check(it.isCancelled == it.call.isGone, "a worker doesn't know that an item's caller has gone")
		}
		for _, s := range f.streams {
			if mayExclude || f.state != Ready || s.credit == 0 || w.now.Sub(s.returnedAt) <= time.Second {
				continue
			}
			for _, it := range waiting {
				c := it.call
				isAtQuota := worldQuotas[c.User] > 0 && w.bundlesInFlight(c.User) == worldQuotas[c.User]
				w.check(c.Request.GetFunction() != s.function || !f.suits(c) || isAtQuota, "an item waits although a stream could take it")
			}
		}
	}
}

func (w *world) checkAnswer(c *fakeCall) {
	if c.Refusal != nil {
		w.seen[fmt.Sprint("refusal ", c.Refusal.Kind)]++
		return
	}

	w.check(len(c.Outcomes) == len(c.items), "%d items have %d outcomes", len(c.items), len(c.Outcomes))
	for i, it := range c.items {
		outcome := c.Outcomes[i]
		switch {
		case it.answer == "":
			w.check(outcome.GetFailure() != nil && it.lossesAlone >= 3, "an item that was lost alone %d times has the outcome %v", it.lossesAlone, outcome)
			w.check(it.isCrasher || it.blamelessLosses >= 3, "a good item has failed because of other items")
			w.seen["crasher of "+c.Request.GetFunction()]++
		case it.isBad:
			w.check(outcome.GetFailure().GetMessage() == it.answer, "got %v, want the failure %s", outcome, it.answer)
		default:
			w.check(len(outcome.GetValues()) == 1 && string(outcome.GetValues()[0]) == it.answer, "got %v, want the value %s", outcome, it.answer)
			if it.losses >= 2 {
				w.seen["good item lost twice"]++
			}
		}
	}
}

func (w *world) advance(d time.Duration) {
	end := w.now.Add(d)
	for w.router.WakeAt() <= end {
		w.now = max(w.now, w.router.WakeAt())
		w.router.Tick(w.now)
		w.finishStep()
	}
	w.now = end
}

func (w *world) injectFault(f *fakeWorker) {
	switch fault := w.random.IntN(5); {
	case !f.isAttached:
	case fault == 0:
		w.endProcess(f, true)
	case fault == 1:
		w.setState(f, Suspected)
	case fault == 2:
		w.setState(f, Withheld)
	case fault == 3 && len(f.streams) > 0:
		s := pick(w, f.streams)
		w.forgetStream(s, true)
		w.router.CloseStream(w.now, s.Stream)
	case fault == 4:
		w.advance(time.Duration(w.random.IntN(90)) * time.Second)
	}
}

func (w *world) run() {
	for i := range 1 + w.random.IntN(3) {
		w.workers = append(w.workers, &fakeWorker{name: fmt.Sprint("w", i), zone: fmt.Sprint(i % 2)})
	}
	if len(w.workers) == 3 {
		w.workers[2].onlyFor = []string{"bob"}
	}

	hasFaults := w.oneIn(2)
	for range 600 {
		f := pick(w, w.workers)
		switch n := w.random.IntN(100); {
		case n < 12:
			w.submit()
		case n < 14 && len(w.calls) > 0:
			w.release(pick(w, w.calls))
		case n < 18 && hasFaults:
			w.injectFault(f)
		case n < 45:
			w.repair(f)
		default:
			w.work(f, true)
		}
		w.finishStep()
		w.advance(time.Duration(w.random.IntN(5)) * time.Millisecond)
	}

	// Without new calls and faults, every call ends.
	for step := 0; len(w.calls) > 0; step++ {
		w.check(step < 20_000, "%d calls never end", len(w.calls))
		f := pick(w, w.workers)
		w.repair(f)
		w.finishStep()
		w.work(f, false)
		w.finishStep()
		w.advance(time.Millisecond)
	}

	for _, f := range w.workers {
		w.endProcess(f, true)
	}
	w.advance(2 * time.Minute)
	r := w.router
	left := len(r.functions) + len(r.workers) + len(r.users) + len(r.queues) + len(r.pausedStreams)
	w.check(left == 0 && r.total == usage{} && r.WakeAt() == model.Never, "the router is not empty at the end: %+v", r)
}

func TestRouter_KeepsItsInvariantsInRandomWorlds(t *testing.T) {
	seen := map[string]int{}
	for seed := range uint64(200) {
		config := Config{MaxItems: worldMaxItems, MaxBytes: 1 << 30, SlotQuota: func(user string) int { return worldQuotas[user] }}
		w := &world{T: t, seed: seed, random: rand.New(rand.NewPCG(seed, 0)), router: New(config), seen: seen}
		w.run()
	}

	for _, event := range []string{
		"merged calls", "good item lost twice", "crasher of go", "crasher of go-batches", "crasher of python",
		fmt.Sprint("refusal ", NotOffered), fmt.Sprint("refusal ", Overloaded),
	} {
		if seen[event] < 50 {
			t.Errorf("the worlds have covered %q only %d times", event, seen[event])
		}
	}
}

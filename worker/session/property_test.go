package session

import (
	"maps"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// world sends random events to a machine, and checks it against a simpler model.
type world struct {
	t       *rapid.T
	m       *Machine
	slots   int
	now     Time
	link    Number // the session number of the last Connect
	opened  bool
	up      bool
	granted uint64
	unspent int
	waiting fences
	running fences
	unacked fences // finished, and not acknowledged
	takes   map[Fence]int
	wake    Time
	left    bool
}

type fences map[Fence]bool

const testLease, testHeartbeat = 10 * time.Second, time.Second

func newWorld(t *rapid.T) *world {
	w := &world{
		t: t, slots: rapid.IntRange(1, 4).Draw(t, "slots"), wake: never,
		waiting: fences{}, running: fences{}, unacked: fences{}, takes: map[Fence]int{},
	}
	w.m = New(Config{Slots: w.slots})
	w.step(Ticked{})
	return w
}

func (w *world) step(e Event) {
	for _, effect := range w.m.Step(w.now, uint64(w.now), e) {
		w.see(effect)
	}
	w.up = w.up && w.m.Attached()
	w.check()
}

// see applies an effect to the model, and checks that the effect was expected.
func (w *world) see(e Effect) {
	switch e := e.(type) {
	case Connect:
		if e.Session <= w.link {
			w.t.Fatalf("session %d follows %d", e.Session, w.link)
		}
		w.link, w.opened, w.up, w.unspent = e.Session, false, false, 0
	case Send:
		w.sent(e)
	case SendHeartbeat:
		if !w.up || e.Session != w.link {
			w.t.Fatalf("heartbeat on a link that is not attached: %+v", e)
		}
	case Start:
		f := e.Lease.Fence
		if !w.waiting[f] {
			w.t.Fatalf("started %v, which does not wait", f)
		}
		delete(w.waiting, f)
		w.running[f] = true
	case Kill:
		if !w.running[e.Fence] {
			w.t.Fatalf("killed %v, which does not run", e.Fence)
		}
	case WakeAt:
		w.wake = e.At
	case Leave:
		w.left = true
		if held := len(w.running) + len(w.unacked); held > 0 && w.now < w.m.drain.deadline {
			w.t.Fatalf("left with %d leases that run or were not acknowledged", held)
		}
	}
}

func (w *world) sent(e Send) {
	attach := e.Message.Attach
	early := attach == nil && (e.Message.Credit > 0 || len(e.Message.Outcomes) > 0)
	if e.Session != w.link || !w.opened || !w.up && early {
		w.t.Fatalf("sent to a link that does not listen: %+v", e)
	}
	w.unspent += e.Message.Credit
	if attach != nil {
		w.inventoried(attach)
	}
	for _, o := range e.Message.Outcomes {
		f := o.Lease.Fence
		if w.running[f] {
			w.t.Fatalf("reported %v, which still runs", f)
		}
		if w.waiting[f] {
			delete(w.waiting, f)
			w.unacked[f] = true
		}
	}
}

// inventoried checks that an attach lists all leases that the worker holds.
func (w *world) inventoried(a *Attach) {
	started := 0
	for _, h := range a.Leases {
		f := h.Lease.Fence
		// During a drain, a waiting lease may be listed as started, because the worker has given it back.
		if !h.Started && !w.waiting[f] || h.Started && w.waiting[f] && !w.m.drain.on {
			w.t.Fatalf("%v is listed as started: %v", f, h.Started)
		}
		if h.Started {
			started++
		}
	}
	if len(a.Leases) != len(w.waiting)+len(w.running)+len(w.unacked) || started < len(w.running)+len(w.unacked) {
		w.t.Fatalf("the inventory %+v is not what is held: %v wait, %v run, %v are not acknowledged", a, w.waiting, w.running, w.unacked)
	}
}

// check verifies the invariants that must hold after each step.
func (w *world) check() {
	taken := 0
	for f := range w.running {
		taken += w.takes[f]
	}
	if taken > w.slots {
		w.t.Fatalf("%v run in %d slots", w.running, w.slots)
	}
	if w.left {
		return
	}
	if len(w.running) == 0 && w.m.Waiting() > 0 {
		w.t.Fatalf("%d leases wait for nothing", w.m.Waiting())
	}
	if w.wake <= w.now {
		w.t.Fatalf("woken at %d, it is not to be woken again", w.now)
	}
	if got := w.m.Running(); got != len(w.running) {
		w.t.Fatalf("%d leases run, the machine says %d", len(w.running), got)
	}
	if w.up && w.m.Unspent() != w.unspent {
		w.t.Fatalf("%d leases may be granted, the machine says %d", w.unspent, w.m.Unspent())
	}
	if w.up && !w.m.drain.on && w.unspent+len(w.running)+w.m.Waiting() < w.slots {
		w.t.Fatalf("%d leases run and %d may be granted: a slot starves", len(w.running), w.unspent)
	}
}

func (w *world) hear(r Response) {
	if w.up {
		w.step(Received{w.link, r})
	}
}

// pick chooses one of the fences, in a reproducible way.
func (w *world) pick(of fences) (Fence, bool) {
	if len(of) == 0 {
		return Fence{}, false
	}
	return rapid.SampledFrom(slices.SortedFunc(maps.Keys(of), Fence.compare)).Draw(w.t, "which"), true
}

func (w *world) actions() map[string]func(*rapid.T) {
	// seldom is true for the middle value of the range. An end value would not be rare, because rapid often draws
	// the ends.
	seldom := func(t *rapid.T, one int) bool { return rapid.IntRange(0, one).Draw(t, "now") == one/2 }
	return map[string]func(*rapid.T){
		"pass": func(t *rapid.T) {
			w.now = w.now.Add(time.Duration(rapid.IntRange(1, 2000).Draw(t, "ms")) * time.Millisecond)
			w.step(Ticked{})
		},
		"open": func(*rapid.T) { w.open() },
		"attach": func(t *rapid.T) {
			w.open()
			w.attach(rapid.Bool().Draw(t, "keep"))
		},
		"break": func(t *rapid.T) {
			if seldom(t, 9) {
				w.up = false
				w.step(Broken{w.link, Break(rapid.IntRange(0, int(Refused)).Draw(t, "why"))})
				w.left = w.left || w.m.left
			}
		},
		"led": func(t *rapid.T) {
			if seldom(t, 9) {
				w.step(Led{uint64(rapid.IntRange(1, 9).Draw(t, "term"))})
			}
		},
		"grant": func(t *rapid.T) { w.grant(rapid.IntRange(1, 6).Draw(t, "slots")) },
		"finish": func(*rapid.T) {
			if f, ok := w.pick(w.running); ok {
				delete(w.running, f)
				w.unacked[f] = true
				w.step(Finished{Fence: f, Result: true})
			}
		},
		"ack": func(t *rapid.T) {
			if f, ok := w.pick(w.unacked); ok && w.up {
				delete(w.unacked, f)
				w.hear(Response{Acks: []Ack{{f, rapid.Bool().Draw(t, "refused")}}})
			}
		},
		"revoke": func(t *rapid.T) {
			if f, ok := w.pick(w.waiting); ok {
				w.hear(Response{Revokes: []Revoke{{f, rapid.Bool().Draw(t, "if waiting")}}})
			}
		},
		"heard": func(*rapid.T) { w.hear(Response{Heartbeat: w.m.link.sequence}) },
		"drain": func(t *rapid.T) {
			if seldom(t, 99) {
				w.step(DrainAsked{})
			}
		},
	}
}

func (w *world) open() {
	if w.m.link.phase == connecting {
		w.opened = true
		w.step(Opened{w.link})
	}
}

// attach answers the machine's attach. If keep is true, all leases that the machine has listed may continue.
// Otherwise none may.
func (w *world) attach(keep bool) {
	if w.m.link.phase != attaching {
		return
	}
	a := &Attached{Term: w.m.link.term + 1, Lease: testLease, Heartbeat: testHeartbeat}
	if keep {
		a.Keep = slices.AppendSeq(slices.Collect(maps.Keys(w.waiting)), maps.Keys(w.running))
	}
	w.up = true
	w.step(Received{w.link, Response{Attached: a}})
}

func (w *world) grant(slots int) {
	if !w.up || w.unspent == 0 {
		return
	}
	w.granted++
	f := Fence{Term: w.m.link.term, Lease: w.granted}
	w.unspent--
	w.waiting[f], w.takes[f] = true, min(slots, w.slots)
	w.hear(Response{Grants: []Lease{{Fence: f, Slots: slots}}})
}

// TestRandomLives checks a machine against the model, for random sequences of events.
func TestRandomLives(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		actions := w.actions()
		for name, act := range actions {
			actions[name] = func(t *rapid.T) {
				if w.left {
					return
				}
				w.t = t
				act(t)
			}
		}
		t.Repeat(actions)
	})
}

// TestDrainEnds checks that a drain ends in time, whatever the worker holds.
func TestDrainEnds(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		actions := w.actions()
		for range rapid.IntRange(0, 30).Draw(t, "steps") {
			name := rapid.SampledFrom([]string{"pass", "open", "attach", "grant", "finish", "ack", "heard"}).Draw(t, "action")
			actions[name](t)
		}
		w.step(DrainAsked{Within: 5 * time.Second})
		if !w.left {
			w.now = w.now.Add(5*time.Second + LeaveAfter)
			w.step(Ticked{})
		}
		if !w.left {
			t.Fatalf("the worker has not left")
		}
	})
}

// TestNothingIsReportedPastTheDeadline checks that once its leases have expired, a machine sends no report until
// it has attached again.
func TestNothingIsReportedPastTheDeadline(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := attachedMachine(1)
		f := Fence{Term: 1, Lease: 1}
		m.Step(0, 1, Received{1, Response{Grants: []Lease{{Fence: f}}}})
		sent := rapid.IntRange(0, 3).Draw(t, "renewals")
		for n := range sent {
			at := Time(n+1) * Time(time.Second)
			m.Step(at, 1, Ticked{})
			m.Step(at, 1, Received{1, Response{Heartbeat: uint64(n + 1)}})
		}
		late := Time(sent)*Time(time.Second) + Time(testLease) + Time(rapid.IntRange(0, 1e9).Draw(t, "late"))
		for _, e := range m.Step(late, 1, Finished{Fence: f, Result: true}) {
			if s, ok := e.(Send); ok {
				t.Fatalf("said %+v", s)
			}
		}
	})
}

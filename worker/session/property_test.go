package session

import (
	"maps"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// machineModel sends random events to a machine, and checks it against a simpler model.
type machineModel struct {
	t                *rapid.T
	machine          *Machine
	slots            int
	now              Time
	sessionNumber    Number // the session number of the last OpenConnection
	isConnectionOpen bool
	isAttached       bool
	grantCount       uint64
	unspentCredit    int
	waiting          fenceSet
	running          fenceSet
	unacked          fenceSet // finished, and not acknowledged
	slotsByFence     map[Fence]int
	wakeAt           Time
	hasExited        bool
}

type fenceSet map[Fence]bool

const testLease, testHeartbeat = 10 * time.Second, time.Second

func newMachineModel(t *rapid.T) *machineModel {
	w := &machineModel{
		t: t, slots: rapid.IntRange(1, 4).Draw(t, "slots"), wakeAt: never,
		waiting: fenceSet{}, running: fenceSet{}, unacked: fenceSet{}, slotsByFence: map[Fence]int{},
	}
	w.machine = New(Config{Slots: w.slots})
	w.step(Ticked{})
	return w
}

func (w *machineModel) step(e Event) {
	for _, order := range w.machine.Step(w.now, uint64(w.now), e) {
		w.applyOrder(order)
	}
	w.isAttached = w.isAttached && w.machine.IsAttached()
	w.checkInvariants()
}

// applyOrder applies an order to the model, and checks that the order was expected.
func (w *machineModel) applyOrder(e Order) {
	switch e := e.(type) {
	case OpenConnection:
		if e.Session <= w.sessionNumber {
			w.t.Fatalf("session %d follows %d", e.Session, w.sessionNumber)
		}
		w.sessionNumber, w.isConnectionOpen, w.isAttached, w.unspentCredit = e.Session, false, false, 0
	case SendRequest:
		w.checkSentMessage(e)
	case SendHeartbeat:
		if !w.isAttached || e.Session != w.sessionNumber {
			w.t.Fatalf("heartbeat on a connection that is not attached: %+v", e)
		}
	case StartLease:
		f := e.Lease.Fence
		if !w.waiting[f] {
			w.t.Fatalf("started %v, which does not wait", f)
		}
		delete(w.waiting, f)
		w.running[f] = true
	case KillLease:
		if !w.running[e.Fence] {
			w.t.Fatalf("killed %v, which does not run", e.Fence)
		}
	case ScheduleWake:
		w.wakeAt = e.At
	case ExitAfterDrain:
		w.hasExited = true
		if held := len(w.running) + len(w.unacked); held > 0 && w.now < w.machine.drain.deadline {
			w.t.Fatalf("left with %d leases that run or were not acknowledged", held)
		}
	}
}

func (w *machineModel) checkSentMessage(e SendRequest) {
	attach := e.Request.Attach
	early := attach == nil && (e.Request.LeaseCredit > 0 || len(e.Request.Outcomes) > 0)
	if e.Session != w.sessionNumber || !w.isConnectionOpen || !w.isAttached && early {
		w.t.Fatalf("sent to a connection that does not listen: %+v", e)
	}
	w.unspentCredit += e.Request.LeaseCredit
	if attach != nil {
		w.checkHeldLeases(attach)
	}
	for _, o := range e.Request.Outcomes {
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

// checkHeldLeases checks that an attach lists all leases that the worker holds.
func (w *machineModel) checkHeldLeases(a *AttachRequest) {
	started := 0
	for _, h := range a.Leases {
		f := h.Lease.Fence
		// During a drain, a waiting lease may be listed as started, because the worker has given it back.
		if !h.HasStarted && !w.waiting[f] || h.HasStarted && w.waiting[f] && !w.machine.drain.isActive {
			w.t.Fatalf("%v is listed as started: %v", f, h.HasStarted)
		}
		if h.HasStarted {
			started++
		}
	}
	if len(a.Leases) != len(w.waiting)+len(w.running)+len(w.unacked) || started < len(w.running)+len(w.unacked) {
		w.t.Fatalf("the inventory %+v is not what is held: %v wait, %v run, %v are not acknowledged", a, w.waiting, w.running, w.unacked)
	}
}

// checkInvariants verifies the invariants that must hold after each step.
func (w *machineModel) checkInvariants() {
	taken := 0
	for f := range w.running {
		taken += w.slotsByFence[f]
	}
	if taken > w.slots {
		w.t.Fatalf("%v run in %d slots", w.running, w.slots)
	}
	if w.hasExited {
		return
	}
	if len(w.running) == 0 && w.machine.WaitingLeaseCount() > 0 {
		w.t.Fatalf("%d leases wait for nothing", w.machine.WaitingLeaseCount())
	}
	if w.wakeAt <= w.now {
		w.t.Fatalf("woken at %d, it is not to be woken again", w.now)
	}
	if got := w.machine.RunningLeaseCount(); got != len(w.running) {
		w.t.Fatalf("%d leases run, the machine says %d", len(w.running), got)
	}
	if w.isAttached && w.machine.UnspentLeaseCredit() != w.unspentCredit {
		w.t.Fatalf("%d leases may be granted, the machine says %d", w.unspentCredit, w.machine.UnspentLeaseCredit())
	}
	if w.isAttached && !w.machine.drain.isActive && w.unspentCredit+len(w.running)+w.machine.WaitingLeaseCount() < w.slots {
		w.t.Fatalf("%d leases run and %d may be granted: a slot starves", len(w.running), w.unspentCredit)
	}
}

func (w *machineModel) deliverResponse(r CoordinatorResponse) {
	if w.isAttached {
		w.step(ResponseReceived{w.sessionNumber, r})
	}
}

// pickFence chooses one of the fences, in a reproducible way.
func (w *machineModel) pickFence(of fenceSet) (Fence, bool) {
	if len(of) == 0 {
		return Fence{}, false
	}
	return rapid.SampledFrom(slices.SortedFunc(maps.Keys(of), Fence.compare)).Draw(w.t, "which"), true
}

func (w *machineModel) actions() map[string]func(*rapid.T) {
	// seldom is true for the middle value of the range. An end value would not be rare, because rapid often draws
	// the ends.
	seldom := func(t *rapid.T, one int) bool { return rapid.IntRange(0, one).Draw(t, "now") == one/2 }
	return map[string]func(*rapid.T){
		"pass": func(t *rapid.T) {
			w.now = w.now.Add(time.Duration(rapid.IntRange(1, 2000).Draw(t, "ms")) * time.Millisecond)
			w.step(Ticked{})
		},
		"open": func(*rapid.T) { w.openConnection() },
		"attach": func(t *rapid.T) {
			w.openConnection()
			w.attach(rapid.Bool().Draw(t, "keep"))
		},
		"break": func(t *rapid.T) {
			if seldom(t, 9) {
				w.isAttached = false
				w.step(ConnectionBroken{w.sessionNumber, BreakReason(rapid.IntRange(0, int(BreakRefusedTemporarily)).Draw(t, "why"))})
				w.hasExited = w.hasExited || w.machine.hasExited
			}
		},
		"led": func(t *rapid.T) {
			if seldom(t, 9) {
				w.step(LeaderElected{uint64(rapid.IntRange(1, 9).Draw(t, "term"))})
			}
		},
		"grant": func(t *rapid.T) { w.grant(rapid.IntRange(1, 6).Draw(t, "slots")) },
		"finish": func(*rapid.T) {
			if f, ok := w.pickFence(w.running); ok {
				delete(w.running, f)
				w.unacked[f] = true
				w.step(LeaseFinished{Fence: f, Result: true})
			}
		},
		"ack": func(t *rapid.T) {
			if f, ok := w.pickFence(w.unacked); ok && w.isAttached {
				delete(w.unacked, f)
				w.deliverResponse(CoordinatorResponse{Acks: []OutcomeAck{{f, rapid.Bool().Draw(t, "refused")}}})
			}
		},
		"revoke": func(t *rapid.T) {
			if f, ok := w.pickFence(w.waiting); ok {
				w.deliverResponse(CoordinatorResponse{Revocations: []Revocation{{f, rapid.Bool().Draw(t, "if waiting")}}})
			}
		},
		"heard": func(*rapid.T) {
			w.deliverResponse(CoordinatorResponse{AckedHeartbeat: w.machine.conn.lastSentHeartbeatSeq})
		},
		"drain": func(t *rapid.T) {
			if seldom(t, 99) {
				w.step(DrainRequested{})
			}
		},
	}
}

func (w *machineModel) openConnection() {
	if w.machine.conn.phase == connConnecting {
		w.isConnectionOpen = true
		w.step(ConnectionOpened{w.sessionNumber})
	}
}

// attach answers the machine's attach. If keep is true, all leases that the machine has listed may continue.
// Otherwise none may.
func (w *machineModel) attach(keep bool) {
	if w.machine.conn.phase != connAttaching {
		return
	}
	a := &AttachResponse{LeaderTerm: w.machine.conn.leaderTerm + 1, LeaseDuration: testLease, HeartbeatInterval: testHeartbeat}
	if keep {
		a.LeasesToKeep = slices.AppendSeq(slices.Collect(maps.Keys(w.waiting)), maps.Keys(w.running))
	}
	w.isAttached = true
	w.step(ResponseReceived{w.sessionNumber, CoordinatorResponse{Attached: a}})
}

func (w *machineModel) grant(slots int) {
	if !w.isAttached || w.unspentCredit == 0 {
		return
	}
	w.grantCount++
	f := Fence{Term: w.machine.conn.leaderTerm, LeaseNumber: w.grantCount}
	w.unspentCredit--
	w.waiting[f], w.slotsByFence[f] = true, min(slots, w.slots)
	w.deliverResponse(CoordinatorResponse{Grants: []Lease{{Fence: f, Slots: slots}}})
}

// TestMachine_MatchesModelForRandomEvents checks a machine against the model, for random sequences of events.
func TestMachine_MatchesModelForRandomEvents(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newMachineModel(t)
		actions := w.actions()
		for name, act := range actions {
			actions[name] = func(t *rapid.T) {
				if w.hasExited {
					return
				}
				w.t = t
				act(t)
			}
		}
		t.Repeat(actions)
	})
}

// TestMachine_DrainEndsByDeadline checks that a drain ends in time, whatever the worker holds.
func TestMachine_DrainEndsByDeadline(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newMachineModel(t)
		actions := w.actions()
		for range rapid.IntRange(0, 30).Draw(t, "steps") {
			name := rapid.SampledFrom([]string{"pass", "open", "attach", "grant", "finish", "ack", "heard"}).Draw(t, "action")
			actions[name](t)
		}
		w.step(DrainRequested{GracePeriod: 5 * time.Second})
		if !w.hasExited {
			w.now = w.now.Add(5*time.Second + PostDrainTimeout)
			w.step(Ticked{})
		}
		if !w.hasExited {
			t.Fatalf("the worker has not left")
		}
	})
}

// TestMachine_SendsNothingAfterLeasesExpire checks that once its leases have expired, a machine sends no report until
// it has attached again.
func TestMachine_SendsNothingAfterLeasesExpire(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newAttachedMachine(1)
		f := Fence{Term: 1, LeaseNumber: 1}
		m.Step(0, 1, ResponseReceived{1, CoordinatorResponse{Grants: []Lease{{Fence: f}}}})
		sent := rapid.IntRange(0, 3).Draw(t, "renewals")
		for n := range sent {
			at := Time(n+1) * Time(time.Second)
			m.Step(at, 1, Ticked{})
			m.Step(at, 1, ResponseReceived{1, CoordinatorResponse{AckedHeartbeat: uint64(n + 1)}})
		}
		late := Time(sent)*Time(time.Second) + Time(testLease) + Time(rapid.IntRange(0, 1e9).Draw(t, "late"))
		for _, e := range m.Step(late, 1, LeaseFinished{Fence: f, Result: true}) {
			if s, ok := e.(SendRequest); ok {
				t.Fatalf("said %+v", s)
			}
		}
	})
}

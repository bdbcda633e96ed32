package sim

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/coordinator/wire"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// worker is a simulated machine. Each of its processes runs the real session on simulated data.
type worker struct {
	process
	holding
	hostFaults
	ownHost      string // overrides the default name of its host
	dormant      bool   // its pool has not started it
	id           model.WorkerID
	index        int
	slots        int
	gpus         int
	labels       map[string]string
	processors   []string
	speed        float64
	drift        float64 // the drift of its clock
	full, broken bool    // full: its disk is full; broken: all its attempts fail
	wasFull      bool    // its disk has been full at some time
	lost         bool    // it is frozen or dead permanently
	twin         *worker // another worker with the same name
	gossipState  pb.GossipState

	supervisor uint64 // the supervisor's ID; 0 while no supervisor runs
	crashes    uint32 // the number of crashes under the current supervisor

	incarnation  uint64
	machine      *session.Machine
	link         *link
	attempts     []*attempt            // the running attempts
	returnedFrom map[model.Fence]int64 // the position from which each lease has given up its range
	wakes        int                   // the number of timers set so far; only the latest timer fires
}

// attempt is a running lease.
type attempt struct {
	work
	killed           bool
	revoked          bool              // it is about to be killed
	stop             *workpb.EarlyStop // set if its calls end early
	failedInvocation bool              // a failed invocation fails the whole batch
	// returnsFrom is the position from which the attempt gives up its range once a slow call makes it overdue, or 0.
	returnsFrom int64
	run         *run
	driver      *driver // set in a batch of a serial stage
	began       moment
	lasts       time.Duration // how long the attempt takes to read its input
	reads       int64         // the bytes that the attempt reads in total

	unreachablePartner *workpb.ShuffleServer
}

// read returns how many bytes an attempt has read.
func (a *attempt) read(now moment) int64 {
	return int64(float64(a.reads) * min(float64(now-a.began)/float64(a.lasts+1), 1))
}

func (k *worker) clock() session.Time {
	return session.Time(float64(k.w.now)*(1+k.drift)) + session.Time(k.index)
}

// start starts a new process without any state.
func (k *worker) start() {
	k.begin()
	k.incarnation = uint64(k.w.now) + 1
	if k.supervisor == 0 {
		k.supervisor = k.incarnation<<8 | uint64(k.index)
		k.crashes = 0
	}
	k.machine = session.New(session.Config{
		SessionNumberBase: session.Number(k.incarnation),
		Slots:             k.slots,
		DrainGracePeriod:  5 * time.Second,
		ExitDeadline:      k.drawUntil(),
	})
	k.link = nil
	k.attempts = nil
	k.returnedFrom = map[model.Fence]int64{}
	k.files = map[string]bool{}
	k.migrated = map[model.JobID]bool{}
	k.gossip(pb.GossipState_GOSSIP_STATE_ALIVE)
	k.step(session.Ticked{})
}

// end ends the worker's process. The outputs that it holds are lost.
func (k *worker) end() {
	k.w.lostFiles = k.w.lostFiles || k.hasLastCopy()
	k.process.end()
}

// crash ends the process. Its supervisor starts another within a second.
func (k *worker) crash() {
	k.w.note("crash", uint64(k.index))
	k.w.checker.crashed(k)
	k.end()
	if k.link != nil {
		k.link.cut()
	}
	k.crashes++
	// Gossip may report the worker dead before the restart.
	k.gossip(pb.GossipState_GOSSIP_STATE_DEAD)
	k.w.after(k.w.between(time.Millisecond, time.Second), k.revive)
}

// stop ends the worker's process and its supervisor. The parameter gossipState is the state that gossip then reports:
// LEFT or DEAD.
func (k *worker) stop(gossipState pb.GossipState) {
	k.end()
	k.supervisor = 0
	if k.link != nil {
		k.link.cut()
	}
	if gossipState == pb.GossipState_GOSSIP_STATE_LEFT {
		k.gossip(gossipState)
	} else {
		k.w.after(k.w.between(0, 3*time.Second), k.correctGossip)
	}
	k.w.after(k.w.between(0, 15*time.Second), k.revive)
}

func (k *worker) revive() {
	runIsDown := k.w.inProcess != nil && !k.w.coordinators[0].alive
	if !k.alive && !k.lost && !k.dormant && !runIsDown {
		k.start()
	}
}

// step gives the session an event, and carries out its effects.
func (k *worker) step(e session.Event) {
	k.w.trace("    %s < %s", k.name, printable{e})
	if r, is := e.(session.ResponseReceived); is {
		k.w.checker.checkResponse(k, r.Response)
	}
	life := k.life
	wasDraining := k.machine.IsDraining()
	for _, effect := range k.machine.Step(k.clock(), k.w.Uint64(), e) {
		if k.alive && k.life == life {
			k.do(effect)
		}
	}
	if len(k.files) > 0 && k.machine.IsDraining() && !wasDraining {
		k.upload(0, func() {})
	}
}

func (k *worker) do(e session.Order) {
	k.w.trace("    %s > %s", k.name, printable{e})
	k.w.seen[reflect.TypeOf(e).Name()]++
	switch e := e.(type) {
	case session.OpenConnection:
		if k.link != nil {
			k.link.cut()
		}
		c := k.w.writer()
		if c == nil || k.w.fails(0.2) {
			c = one(k.w, k.w.coordinators)
		}
		for c.isIsolated { // a worker connects to the first coordinator that answers
			c = one(k.w, k.w.coordinators)
		}
		k.dial(c, e.Session)
	case session.SendRequest:
		l := k.link
		l.send(func() { l.receive(e.Request) })
	case session.SendHeartbeat:
		k.sendHeartbeat(e)
	case session.StartLease:
		k.launch(&attempt{work: e.Lease.Payload.(work)})
	case session.KillLease:
		k.kill(e)
	case session.DiscardOutput:
		if o, is := e.Outcome.Result.(*workpb.Outcome); is {
			delete(k.w.store.outputs, o.Output.GetObject())
			k.dropHeld(o.Output.GetObject())
		}
	case session.ExitAfterDrain:
		k.stop(pb.GossipState_GOSSIP_STATE_LEFT)
	case session.ExitAfterAttachRefused:
		k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
	case session.ScheduleWake:
		k.wakes++
		wakes := k.wakes
		k.later(moment(float64(e.At-session.Time(k.index))/(1+k.drift))+2-k.w.now, func() {
			if k.wakes == wakes {
				k.step(session.Ticked{})
			}
		})
	}
}

func (k *worker) sendHeartbeat(e session.SendHeartbeat) {
	b := ledger.HeartbeatReceived{
		Worker: k.id, Session: model.SessionID(e.Session), Sequence: e.Sequence, DiskFull: k.diskFull.contains(k.w.now),
	}
	for _, a := range k.attempts {
		if e.IncludeProgress {
			b.Progress = append(b.Progress, &workpb.Progress{
				Fence:        a.Lease.Fence,
				Bytes:        a.read(k.w.now),
				Stream:       a.driver.status(),
				ReturnedFrom: k.returnedFrom[a.Fence],
			})
		}
	}
	l := k.link
	l.send(func() {
		l.heard = k.w.now
		l.leader.step(b)
	})
}

// receive converts a worker's message into ledger events.
func (l *link) receive(m session.WorkerRequest) {
	k := l.worker
	c := l.leader.coordinator
	n := model.SessionID(l.session)
	if m.Attach != nil {
		l.leader.arriving = l
		hello := ledger.WorkerAttached{Hello: workers.Hello{
			ID:           k.id,
			Host:         k.host(),
			Session:      n,
			Incarnation:  k.incarnation,
			Slots:        k.slots,
			GPUs:         k.gpus,
			Labels:       k.labels,
			Processors:   append(slices.Clip(k.processors), function),
			SupervisorID: k.supervisor, LastCrash: workers.CrashReport{Count: k.crashes}, TimeUntilShutdown: m.Attach.RemainingRunTime,
			ExchangeAddress: k.exchangeAddress(),
		}}
		for _, h := range m.Attach.Leases {
			x := h.Lease.Payload.(work)
			hello.Leases = append(hello.Leases,
				&workpb.HeldLease{Fence: x.Lease.Fence, Kind: x.Kind, Range: x.Lease.Range, Slots: x.Slots, GpuMask: x.GpuMask,
					SharesSlot:   x.SharesSlot,
					HasStarted:   h.HasStarted,
					ReturnedFrom: k.returnedFrom[x.Fence]})
		}
		c.step(hello)
	}
	if l.leader.links[k.id] != l {
		return
	}
	request := &workpb.SessionRequest{IsDraining: m.IsDraining}
	if m.LeaseCredit > 0 {
		request.Credit = &workpb.Credit{Leases: uint32(m.LeaseCredit), MaxPrefetchDuration: durationpb.New(m.MaxPrefetchDuration)}
	}
	for _, o := range m.Outcomes {
		request.Outcomes = append(request.Outcomes, outcomeOf(o))
	}
	for _, e := range wire.EventsFromSessionRequest(k.id, n, request) {
		c.step(e)
	}
}

func outcomeOf(o session.Outcome) *workpb.Outcome {
	x := o.Lease.Payload.(work)
	if r, is := o.Result.(*workpb.Outcome); is {
		return proto.CloneOf(r)
	}
	return &workpb.Outcome{Fence: x.Lease.Fence, Kind: x.Kind, Range: x.Lease.Range, Class: model.ClassReturned}
}

func (k *worker) launch(a *attempt) {
	k.attempts = append(k.attempts, a)
	k.w.note("run", uint64(k.index), a.Fence.LeaseNumber)
	lasts := k.duration(a)
	k.w.checker.checkStart(k, a)
	a.began = k.w.now
	k.askPermits(a)
	if a.Kind == model.KindProcess && a.plan.Stages[0].Cut.GetSerial() && !a.def.endless {
		k.drive(a)
	}
	k.later(lasts, func() {
		switch {
		case a.killed:
		case k.dies(a) && a.revoked: // the lease was revoked, so Kill ends the attempt before it can crash
		case k.dies(a) && k.w.params.losesSupervisors:
			k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
		case k.dies(a):
			k.crash()
		default:
			o := k.compute(a)
			if model.IsSuccess(o.Class) {
				o.EarlyStop = a.stop
				o.UnreachablePartner = a.unreachablePartner
				k.returnedFrom[a.Fence] = a.returnsFrom
			}
			o.Elapsed = durationpb.New(k.w.now - a.began)
			a.def.slotTime += (k.w.now - a.began) * time.Duration(a.Slots)
			k.finish(a, o)
		}
	})
}

// kill ends an attempt after a delay, unless it finishes first.
func (k *worker) kill(e session.KillLease) {
	class := model.ClassCancelled
	if e.IsDrainTimeout {
		class = model.ClassReturned
	}
	for _, a := range k.attempts {
		if fence(a.Fence) == e.Fence {
			a.revoked = true
			k.later(k.w.between(0, 300*time.Millisecond), func() {
				if slices.Contains(k.attempts, a) {
					a.killed = true
					k.finish(a, &workpb.Outcome{Class: class, Elapsed: durationpb.New(max(k.w.now-a.began, 1))})
				}
			})
		}
	}
}

func (k *worker) finish(a *attempt, o *workpb.Outcome) {
	k.attempts = slices.DeleteFunc(k.attempts, func(x *attempt) bool { return x == a })
	o.Fence = a.Lease.Fence
	o.Kind = a.Kind
	o.Range = a.Lease.Range
	o.ReturnedFrom = k.returnedFrom[a.Fence]
	k.w.checker.reports[fence(a.Fence)] = o
	a.run.read = a.read(k.w.now)
	a.run.ended = k.w.now
	// Set the class only if it is still unknown. The leader may have timed the attempt out already.
	if a.run.class == model.ClassExpired {
		a.run.class = o.Class
		a.run.missedShuffleServer = o.UnreachableShuffleServers != nil
	}
	// A failure counts against the attempt's whole range, even if the attempt would have stopped early.
	if failing(o.Class) && o.EarlyStop == nil {
		a.run.To = model.Position(model.RangeKeptByWorker(o.Range, o.ReturnedFrom).To)
	}
	if o.EarlyStop != nil {
		k.returnedFrom[a.Fence] = max(o.EarlyStop.Position, o.EarlyStop.FailedTo)
	}
	k.step(session.LeaseFinished{Fence: fence(a.Fence), Result: o, ResultBytes: int64(len(o.Output.GetInlineData()))})
}

// gossip spreads a state of the worker, such as ALIVE or DEAD. It does nothing for the worker inside the
// process of `run`.
func (k *worker) gossip(o pb.GossipState) {
	if k == k.w.inProcess {
		return
	}
	k.gossipState = o
	for _, c := range k.w.coordinators {
		c.later(k.w.between(0, 500*time.Millisecond), func() {
			c.recordGossip(ledger.GossipStateChanged{Worker: k.id, Incarnation: k.incarnation, State: k.gossipState})
		})
	}
}

// correctGossip makes gossip report the worker's true state.
func (k *worker) correctGossip() {
	// Gossip may report a frozen worker as alive forever, whereas `run --ssh` closes the tunnel of a silent host.
	deceivesGossip := k.lost && k.w.inProcess == nil
	switch {
	case k.alive && (deceivesGossip || !k.frozen):
		k.gossip(pb.GossipState_GOSSIP_STATE_ALIVE)
	case k.gossipState != pb.GossipState_GOSSIP_STATE_LEFT:
		k.gossip(pb.GossipState_GOSSIP_STATE_DEAD)
	}
}

// host returns the name of the worker's machine. By default, two of every three workers share one.
func (k *worker) host() string {
	return cmp.Or(k.ownHost, fmt.Sprint("host-", k.index-k.index%3/2))
}

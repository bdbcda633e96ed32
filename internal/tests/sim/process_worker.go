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

// This file simulates a worker's process around the real session state machine. stepSession passes an event to the
// session, and executeOrder carries out the resulting orders: it connects to a coordinator, sends messages, and starts
// or kills attempts. What an attempt computes is in process_compute.go.
//
// A process ends in one of two ways. After a crash, its supervisor restarts it and reports the crash to the leader. If
// the supervisor ends too, the next process starts later and knows nothing about the previous one.

// worker is a simulated machine. Each of its processes runs the real session on simulated data.
type worker struct {
	process
	shuffleServerState
	hostFaults
	hostOverride                 string // overrides the default name of its host
	awaitsPoolStart              bool   // its pool has not started it
	id                           model.WorkerID
	index                        int
	slots                        int
	gpus                         int
	labels                       map[string]string
	processors                   []string
	speedFactor                  float64
	clockDrift                   float64 // the drift of its clock
	isDiskFull, failsAllAttempts bool    // short faults of its host
	hadFullDisk                  bool    // its disk has been full at some time
	isPermanentlyLost            bool    // it is frozen or dead permanently
	sameNameWorker               *worker // another worker with the same name
	gossipState                  pb.GossipState

	supervisorID uint64 // the supervisor's ID; 0 while no supervisor runs
	crashCount   uint32 // the number of crashes under the current supervisor

	incarnation         uint64
	sessionMachine      *session.Machine
	conn                *sessionConn
	attempts            []*attempt            // the running attempts
	returnedFromByFence map[model.Fence]int64 // the position from which each lease has given up its range
	timerGeneration     int                   // the number of timers set so far; only the latest timer fires
}

// attempt is a running lease.
type attempt struct {
	leasePayload
	wasKilled           bool
	isRevoked           bool              // it is about to be killed
	earlyStop           *workpb.EarlyStop // set if its calls end early
	hasFailedInvocation bool              // a failed invocation fails the whole batch
	// returnRangeFrom is the position from which the attempt gives up its range once a slow call makes it overdue, or
	// 0.
	returnRangeFrom  int64
	checkerRecord    *attemptRecord
	driver           *streamDriver // set in a batch of a serial stage
	startedAt        simTime
	readDuration     time.Duration // how long the attempt takes to read its input
	totalBytesToRead int64         // the bytes that the attempt reads in total

	unreachablePartner *workpb.ShuffleServer
}

// bytesReadAt returns how many bytes an attempt has read.
func (a *attempt) bytesReadAt(now simTime) int64 {
	return int64(float64(a.totalBytesToRead) * min(float64(now-a.startedAt)/float64(a.readDuration+1), 1))
}

// clock returns the worker's local time, which has its own drift and offset.
func (k *worker) clock() session.Time {
	return session.Time(float64(k.w.now)*(1+k.clockDrift)) + session.Time(k.index)
}

// start starts a new process without any state.
func (k *worker) start() {
	k.markStarted()
	k.incarnation = uint64(k.w.now) + 1
	if k.supervisorID == 0 {
		k.supervisorID = k.incarnation<<8 | uint64(k.index)
		k.crashCount = 0
	}

	k.sessionMachine = session.New(session.Config{
		SessionNumberBase: session.Number(k.incarnation),
		Slots:             k.slots,
		DrainGracePeriod:  5 * time.Second,
		ExitDeadline:      k.drawExitDeadline(),
	})

	k.conn = nil
	k.attempts = nil
	k.returnedFromByFence = map[model.Fence]int64{}
	k.localOutputs = map[string]bool{}
	k.migratedJobs = map[model.JobID]bool{}
	k.broadcastGossipState(pb.GossipState_GOSSIP_STATE_ALIVE)
	k.stepSession(session.Ticked{})
}

// markDead ends the worker's process. The outputs that it holds are lost.
func (k *worker) markDead() {
	k.w.hasLostLastCopy = k.w.hasLostLastCopy || k.hasLastCopyOfOutput()
	k.process.markDead()
}

// crash ends the process. Its supervisor starts another within a second.
func (k *worker) crash() {
	k.w.recordEvent("crash", uint64(k.index))
	k.w.checker.recordWorkerCrash(k)
	k.markDead()
	if k.conn != nil {
		k.conn.disconnect()
	}
	k.crashCount++
	// Gossip may report the worker dead before the restart.
	k.broadcastGossipState(pb.GossipState_GOSSIP_STATE_DEAD)
	k.w.scheduleAfter(k.w.randDuration(time.Millisecond, time.Second), k.startIfDown)
}

// stopWithSupervisor ends the worker's process and its supervisor. The parameter gossipState is the state that gossip
// then reports: LEFT or DEAD.
func (k *worker) stopWithSupervisor(gossipState pb.GossipState) {
	k.markDead()
	k.supervisorID = 0
	if k.conn != nil {
		k.conn.disconnect()
	}
	if gossipState == pb.GossipState_GOSSIP_STATE_LEFT {
		k.broadcastGossipState(gossipState)
	} else {
		k.w.scheduleAfter(k.w.randDuration(0, 3*time.Second), k.gossipTrueState)
	}
	k.w.scheduleAfter(k.w.randDuration(0, 15*time.Second), k.startIfDown)
}

func (k *worker) startIfDown() {
	runIsDown := k.w.inProcessWorker != nil && !k.w.coordinators[0].isAlive
	if !k.isAlive && !k.isPermanentlyLost && !k.awaitsPoolStart && !runIsDown {
		k.start()
	}
}

// stepSession gives the session an event, and carries out its orders.
func (k *worker) stepSession(e session.Event) {
	k.w.trace("    %s < %s", k.name, traceFormatter{e})
	if r, is := e.(session.ResponseReceived); is {
		k.w.checker.checkResponseToWorker(k, r.Response)
	}

	generation := k.generation
	wasDraining := k.sessionMachine.IsDraining()
	for _, order := range k.sessionMachine.Step(k.clock(), k.w.Uint64(), e) {
		if k.isAlive && k.generation == generation {
			k.executeOrder(order)
		}
	}
	if len(k.localOutputs) > 0 && k.sessionMachine.IsDraining() && !wasDraining {
		k.uploadLocalOutputs(0, func() {})
	}
}

func (k *worker) executeOrder(order session.Order) {
	k.w.trace("    %s > %s", k.name, traceFormatter{order})
	k.w.eventCounts[reflect.TypeOf(order).Name()]++
	switch order := order.(type) {
	case session.OpenConnection:
		if k.conn != nil {
			k.conn.disconnect()
		}
		c := k.w.lastElectedLeader()
		if c == nil || k.w.faultOccurs(0.2) {
			c = randElement(k.w, k.w.coordinators)
		}
		for c.isIsolated != k.isIsolated { // a worker connects to the first coordinator that responds
			c = randElement(k.w, k.w.coordinators)
		}
		k.dial(c, order.Session)
	case session.SendRequest:
		conn := k.conn
		conn.runAtLeader(func() { conn.handleWorkerRequest(order.Request) })
	case session.SendHeartbeat:
		k.sendHeartbeat(order)
	case session.StartLease:
		k.startAttempt(&attempt{leasePayload: order.Lease.Payload.(leasePayload)})
	case session.KillLease:
		k.killAttempt(order)
	case session.DiscardOutput:
		if o, is := order.Outcome.Result.(*workpb.Outcome); is {
			delete(k.w.store.outputs, o.Output.GetObject())
			k.dropLocalOutputs(o.Output.GetObject())
		}
	case session.ExitAfterDrain:
		k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_LEFT)
	case session.ExitAfterAttachRefused:
		k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
	case session.ScheduleWake:
		k.timerGeneration++
		wakes := k.timerGeneration

		// Convert the worker's time to the true time, and add 2 ns so that rounding never makes the timer early.
		k.scheduleInProcess(simTime(float64(order.At-session.Time(k.index))/(1+k.clockDrift))+2-k.w.now, func() {
			if k.timerGeneration == wakes {
				k.stepSession(session.Ticked{})
			}
		})
	}
}

func (k *worker) sendHeartbeat(e session.SendHeartbeat) {
	heartbeat := ledger.HeartbeatReceived{
		Worker: k.id, Session: model.SessionID(e.Session), Sequence: e.Sequence, DiskFull: k.diskFullPeriod.contains(k.w.now),
	}
	for _, a := range k.attempts {
		if e.IncludeProgress {
			heartbeat.Progress = append(heartbeat.Progress, &workpb.Progress{
				Fence:        a.Lease.Fence,
				Bytes:        a.bytesReadAt(k.w.now),
				Stream:       a.driver.status(),
				ReturnedFrom: k.returnedFromByFence[a.Fence],
			})
		}
	}

	conn := k.conn
	conn.runAtLeader(func() {
		conn.lastHeartbeatAt = k.w.now
		conn.leader.stepIfLeader(heartbeat)
	})
}

// handleWorkerRequest converts a worker's message into ledger events.
func (conn *sessionConn) handleWorkerRequest(m session.WorkerRequest) {
	k := conn.worker
	c := conn.leader.coordinator
	n := model.SessionID(conn.session)
	if m.Attach != nil {
		conn.leader.attachingConn = conn
		hello := ledger.WorkerAttached{Hello: workers.Hello{
			ID:           k.id,
			Host:         k.host(),
			Session:      n,
			Incarnation:  k.incarnation,
			Slots:        k.slots,
			GPUs:         k.gpus,
			Labels:       k.labels,
			Processors:   append(slices.Clip(k.processors), universalFunction),
			SupervisorID: k.supervisorID, LastCrash: workers.CrashReport{Count: k.crashCount}, TimeUntilShutdown: m.Attach.RemainingRunTime,
			ExchangeAddress: k.advertisedShuffleAddress(),
		}}
		for _, h := range m.Attach.Leases {
			x := h.Lease.Payload.(leasePayload)
			hello.Leases = append(hello.Leases,
				&workpb.HeldLease{Fence: x.Lease.Fence, Kind: x.Kind, Range: x.Lease.Range, Slots: x.Slots, GpuMask: x.GpuMask,
					RetriesOnOtherHost: x.RetriesOnOtherHost,
					SharesSlot:         x.SharesSlot,
					HasStarted:         h.HasStarted,
					ReturnedFrom:       k.returnedFromByFence[x.Fence]})
		}
		c.stepIfLeader(hello)
	}

	// Ignore the message if the leader has refused this session, or replaced it.
	if conn.leader.connsByWorker[k.id] != conn {
		return
	}

	request := &workpb.SessionRequest{IsDraining: m.IsDraining}
	if m.LeaseCredit > 0 {
		request.Credit = &workpb.Credit{Leases: uint32(m.LeaseCredit), MaxPrefetchDuration: durationpb.New(m.MaxPrefetchDuration)}
	}

	for _, o := range m.Outcomes {
		request.Outcomes = append(request.Outcomes, toProtoOutcome(o))
	}
	for _, e := range wire.EventsFromSessionRequest(k.id, n, request) {
		c.stepIfLeader(e)
	}
}

func toProtoOutcome(o session.Outcome) *workpb.Outcome {
	x := o.Lease.Payload.(leasePayload)
	if r, is := o.Result.(*workpb.Outcome); is {
		return proto.CloneOf(r)
	}
	return &workpb.Outcome{Fence: x.Lease.Fence, Kind: x.Kind, Range: x.Lease.Range, Class: model.ClassReturned}
}

// startAttempt begins an attempt, and schedules its end: a crash if one of its records kills the worker, or an outcome.
func (k *worker) startAttempt(a *attempt) {
	k.attempts = append(k.attempts, a)
	k.w.recordEvent("run", uint64(k.index), a.Fence.LeaseNumber)
	duration := k.simulateAttemptTiming(a)
	k.w.checker.checkAttemptStart(k, a)
	a.startedAt = k.w.now
	k.requestPermits(a)
	k.maybeKillLeaderAtStart(a)
	if a.Kind == model.KindProcess && a.plan.Stages[0].Cut.GetSerial() {
		k.w.checker.checkDriverStart(a)
		if a.def.queues != nil {
			k.runQueueDriver(a)
		} else if !a.def.isPlaceholderStream {
			k.runStreamDriver(a)
		}
	}

	k.scheduleInProcess(duration, func() {
		switch {
		case a.wasKilled:
		case k.isKilledByAttempt(a) && a.isRevoked: // the lease was revoked, so killAttempt ends the attempt before it can crash
		case k.isKilledByAttempt(a) && k.w.params.crashKillsSupervisor:
			k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
		case k.isKilledByAttempt(a):
			k.crash()
		default:
			o := k.computeOutcome(a)
			if model.IsSuccess(o.Class) {
				o.EarlyStop = a.earlyStop
				o.UnreachablePartner = a.unreachablePartner
				k.returnedFromByFence[a.Fence] = a.returnRangeFrom
			}
			o.Elapsed = durationpb.New(k.w.now - a.startedAt)
			a.def.totalSlotTime += (k.w.now - a.startedAt) * time.Duration(a.Slots)
			k.finishAttempt(a, o)
		}
	})
}

// killAttempt ends an attempt after a delay, unless it finishes first.
func (k *worker) killAttempt(e session.KillLease) {
	class := model.ClassCancelled
	if e.IsDrainTimeout {
		class = model.ClassReturned
	}

	for _, a := range k.attempts {
		if toSessionFence(a.Fence) == e.Fence {
			a.isRevoked = true
			k.scheduleInProcess(k.w.randDuration(0, 300*time.Millisecond), func() {
				if slices.Contains(k.attempts, a) {
					a.wasKilled = true
					k.finishAttempt(a, &workpb.Outcome{Class: class, Elapsed: durationpb.New(max(k.w.now-a.startedAt, 1))})
				}
			})
		}
	}
}

// finishAttempt completes an attempt's outcome and the checker's record of it, and passes the outcome to the session.
func (k *worker) finishAttempt(a *attempt, o *workpb.Outcome) {
	k.attempts = slices.DeleteFunc(k.attempts, func(x *attempt) bool { return x == a })
	o.Fence = a.Lease.Fence
	o.Kind = a.Kind
	o.Range = a.Lease.Range
	o.ReturnedFrom = k.returnedFromByFence[a.Fence]

	k.w.checker.unackedOutcomes[toSessionFence(a.Fence)] = o
	a.checkerRecord.bytesRead = a.bytesReadAt(k.w.now)
	a.checkerRecord.endedAt = k.w.now
	// Set the class only if it is still unknown. The leader may have timed the attempt out already.
	if a.checkerRecord.outcomeClass == model.ClassExpired {
		a.checkerRecord.outcomeClass = o.Class
		a.checkerRecord.missedShuffleServer = o.UnreachableShuffleServers != nil
	}
	// A failure counts against the attempt's whole range, even if the attempt would have stopped early.
	if isFailedAttempt(o.Class) && o.EarlyStop == nil {
		a.checkerRecord.To = model.Position(model.RangeKeptByWorker(o.Range, o.ReturnedFrom).To)
	}

	if o.EarlyStop != nil {
		k.returnedFromByFence[a.Fence] = max(o.EarlyStop.Position, o.EarlyStop.FailedTo)
	}
	k.stepSession(session.LeaseFinished{Fence: toSessionFence(a.Fence), Result: o, ResultBytes: int64(len(o.Output.GetInlineData()))})
}

// broadcastGossipState spreads a state of the worker, such as ALIVE or DEAD. It does nothing for the worker inside the
// process of `run`.
func (k *worker) broadcastGossipState(o pb.GossipState) {
	if k == k.w.inProcessWorker {
		return
	}
	k.gossipState = o
	for _, c := range k.w.coordinators {
		c.scheduleInProcess(k.w.randDuration(0, 500*time.Millisecond), func() {
			c.recordGossip(ledger.GossipStateChanged{Worker: k.id, Incarnation: k.incarnation, State: k.gossipState})
		})
	}
}

// gossipTrueState makes gossip report the worker's true state.
func (k *worker) gossipTrueState() {
	// Gossip may report a frozen worker as alive forever, whereas `run --ssh` closes the tunnel of a silent host.
	deceivesGossip := k.isPermanentlyLost && k.w.inProcessWorker == nil
	switch {
	case k.isAlive && (deceivesGossip || !k.isFrozen):
		k.broadcastGossipState(pb.GossipState_GOSSIP_STATE_ALIVE)
	case k.gossipState != pb.GossipState_GOSSIP_STATE_LEFT:
		k.broadcastGossipState(pb.GossipState_GOSSIP_STATE_DEAD)
	}
}

// host returns the name of the worker's machine. By default, two of every three workers share one.
func (k *worker) host() string {
	return cmp.Or(k.hostOverride, fmt.Sprint("host-", k.index-k.index%3/2))
}

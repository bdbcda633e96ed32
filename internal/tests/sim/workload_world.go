package sim

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/coordinator/wire"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// The other worlds ask whether the ledger is safe, whereas a workloadWorld asks how well it schedules. It connects the
// real ledger, with its default settings, to the real sessions of some workers. It has no log and no data, and none of
// its processes fail. Instead it models what work costs (workload_costs.go), and measures times and slots.

type workloadWorld struct {
	*world
	ledger       *ledger.Ledger
	ledgerWakeAt model.Time
	fleet        []*workloadWorker
	jobs         []*workloadJob // in the order of their IDs
	latency      time.Duration  // the delay of every message

	serviceOutage   timeInterval // while it lasts, the batches of programs and functions fail
	fullStorePeriod timeInterval // while it lasts, no batch can write its output
	linkFreeAt      simTime      // when the coordinator's link has sent everything that was requested so far
}

type workloadWorker struct {
	workers.Hello
	w               *workloadWorld
	speedFactor     float64 // applies to the attempts that start from now on
	sessionMachine  *session.Machine
	timerGeneration int // the number of timers set so far; only the latest timer fires
	attempts        []*workloadAttempt
	idleSince       simTime         // when it started, or when its last attempt ended
	idleProcesses   []loadedProcess // the oldest first
}

func newWorkloadWorld(w *world) *workloadWorld {
	return &workloadWorld{world: w, ledger: ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 0), latency: 500 * time.Microsecond}
}

// addWorkers starts workers that are each like the given one, and waits until they are attached.
func (w *workloadWorld) addWorkers(count int, like workers.Hello) []*workloadWorker {
	for range count {
		k := &workloadWorker{Hello: like, w: w, speedFactor: 1, sessionMachine: session.New(session.Config{Slots: like.Slots})}
		k.ID = model.WorkerID(fmt.Sprint("w", len(w.fleet)+1))
		k.Host = string(k.ID)
		k.idleSince = w.now
		k.Processors = []string{universalFunction}
		w.fleet = append(w.fleet, k)
		k.stepSession(session.Ticked{})
		w.runFor(10*w.latency + w.randDuration(0, 100*time.Millisecond)) // so that the heartbeats are spread out
	}
	return w.fleet[len(w.fleet)-count:]
}

// runFor advances the time.
func (w *workloadWorld) runFor(d time.Duration) {
	isOver := false
	w.scheduleAfter(d, func() { isOver = true })
	w.runUntil(never, func() bool { return isOver })
}

// submit submits a job now, and returns it.
func (w *workloadWorld) submit(j *workloadJob) *workloadJob {
	w.jobs = append(w.jobs, j)
	j.id = model.JobID(len(w.jobs))
	j.submittedAt = w.now
	w.stepLedger(ledger.JobSubmitted{Settings: j.settings, FirstStepNeeds: j.stages[0].needs(), Shape: j.shape})
	return j
}

// submitRepeatedly acts as a client that submits a new job whenever its last one has ended.
func (w *workloadWorld) submitRepeatedly(newJob func() *workloadJob) {
	j := newJob()
	j.onEnd = func() { w.submitRepeatedly(newJob) }
	w.submit(j)
}

// maxWorkloadJobTime is the time that is reported for a job that takes even longer, or that fails.
const maxWorkloadJobTime = time.Hour

// await runs the world until a job has ended, and returns how long the job took.
func (w *workloadWorld) await(j *workloadJob) time.Duration {
	if j.endedAt == 0 {
		w.runUntil(j.submittedAt+maxWorkloadJobTime, func() bool { return j.endedAt > 0 })
	}
	if !j.hasSucceeded {
		return maxWorkloadJobTime
	}
	return j.endedAt - j.submittedAt
}

// slotTime returns the time that a job's attempts have held slots so far, multiplied by their slots.
func (w *workloadWorld) slotTime(j *workloadJob) time.Duration {
	total := j.endedSlotTime
	for _, k := range w.fleet {
		for _, a := range k.attempts {
			if a.job == j {
				total += a.slotTime(w.now)
			}
		}
	}
	return total
}

// measureSlots runs the world for a while, and returns how many slots each of the jobs has held on average.
func (w *workloadWorld) measureSlots(d time.Duration, jobs ...*workloadJob) []float64 {
	slots := make([]float64, len(jobs))
	for i, j := range jobs {
		slots[i] = -w.slotTime(j).Seconds() / d.Seconds()
	}
	w.runFor(d)
	for i, j := range jobs {
		slots[i] += w.slotTime(j).Seconds() / d.Seconds()
	}
	return slots
}

// stepLedger passes an event to the ledger, and carries out the orders.
func (w *workloadWorld) stepLedger(e ledger.Event) {
	w.trace("< %s", traceFormatter{e})
	d := w.ledger.Step(model.Time(w.now), 1, e)
	if w.decisionDigest != nil {
		w.decisionDigest.encode(reflect.ValueOf(d))
	}
	for _, o := range slices.Concat(d.Orders, d.DeferredOrders) {
		w.trace("> %s", traceFormatter{o})
		w.executeOrder(o)
	}

	if d.WakeAt != w.ledgerWakeAt && d.WakeAt != model.Never {
		w.ledgerWakeAt = d.WakeAt
		w.scheduleAfter(simTime(d.WakeAt)-w.now, func() {
			if w.ledgerWakeAt == d.WakeAt {
				w.ledgerWakeAt = 0
				w.stepLedger(ledger.Ticked{})
			}
		})
	}
}

func (w *workloadWorld) executeOrder(o ledger.Order) {
	switch o := o.(type) {
	case ledger.AcceptSession:
		attached := &session.AttachResponse{LeaderTerm: 1, LeaseDuration: o.LeaseDuration, HeartbeatInterval: o.HeartbeatInterval}
		w.sendToWorker(o.Worker, session.CoordinatorResponse{Attached: attached})
	case ledger.Grant:
		fence := toSessionFence(model.FenceFromProto(o.Lease.Fence))
		payload := leasePayload{Lease: o.Lease, Range: model.RangeFromProto(o.Lease.Range)}
		lease := session.Lease{Fence: fence, Slots: int(o.Lease.Slots), Payload: payload}
		w.sendToWorker(o.Worker, session.CoordinatorResponse{Grants: []session.Lease{lease}})
	case ledger.Revoke:
		revocation := session.Revocation{Fence: toSessionFence(o.Fence), OnlyIfQueued: o.OnlyIfQueued}
		w.sendToWorker(o.Worker, session.CoordinatorResponse{Revocations: []session.Revocation{revocation}})
	case ledger.AcknowledgeHeartbeat:
		w.sendToWorker(o.Worker, session.CoordinatorResponse{AckedHeartbeat: o.Sequence})
	case ledger.AcknowledgeOutcome:
		w.sendToWorker(o.Worker, session.CoordinatorResponse{Acks: []session.OutcomeAck{{Fence: toSessionFence(o.Fence)}}})
	case ledger.AnnounceJobEnded:
		j := w.jobs[o.Job-1]
		j.endedAt = w.now
		j.hasSucceeded = o.Phase == state.PhaseDone
		if j.onEnd != nil {
			w.scheduleAfter(w.latency, j.onEnd)
		}
	}
}

func (w *workloadWorld) sendToWorker(id model.WorkerID, r session.CoordinatorResponse) {
	k := w.fleet[slices.IndexFunc(w.fleet, func(k *workloadWorker) bool { return k.ID == id })]
	w.scheduleAfter(w.latency, func() { k.stepSession(session.ResponseReceived{Session: session.Number(k.Session), Response: r}) })
}

func (w *workloadWorld) sendToLedger(events ...ledger.Event) {
	w.scheduleAfter(w.latency, func() {
		for _, e := range events {
			w.stepLedger(e)
		}
	})
}

// stepSession gives the worker's session an event, and carries out its orders.
func (k *workloadWorker) stepSession(e session.Event) {
	w := k.w
	for _, order := range k.sessionMachine.Step(session.Time(w.now), 1, e) {
		switch order := order.(type) {
		case session.OpenConnection:
			k.Session = model.SessionID(order.Session)
			w.scheduleAfter(w.latency, func() { k.stepSession(session.ConnectionOpened(order)) })
		case session.SendRequest:
			k.sendRequest(order.Request)
		case session.SendHeartbeat:
			heartbeat := ledger.HeartbeatReceived{Worker: k.ID, Session: k.Session, Sequence: order.Sequence}
			for _, a := range k.attempts {
				if order.IncludeProgress {
					heartbeat.Progress = append(heartbeat.Progress, a.progressAt(w.now))
				}
			}
			w.sendToLedger(heartbeat)
		case session.StartLease:
			k.startAttempt(order.Lease.Payload.(leasePayload).Lease)
		case session.KillLease:
			k.killAttempt(order.Fence)
		case session.ScheduleWake:
			k.timerGeneration++
			generation := k.timerGeneration
			w.scheduleAfter(simTime(order.At)-w.now, func() {
				if k.timerGeneration == generation {
					k.stepSession(session.Ticked{})
				}
			})
		}
	}
}

func (k *workloadWorker) sendRequest(m session.WorkerRequest) {
	if m.Attach != nil {
		k.w.sendToLedger(ledger.WorkerAttached{Hello: k.Hello})
	}
	request := &workpb.SessionRequest{}
	if m.LeaseCredit > 0 {
		request.Credit = &workpb.Credit{Leases: uint32(m.LeaseCredit), MaxPrefetchDuration: durationpb.New(m.MaxPrefetchDuration)}
	}
	for _, o := range m.Outcomes {
		request.Outcomes = append(request.Outcomes, toProtoOutcome(o))
	}
	k.w.sendToLedger(wire.EventsFromSessionRequest(k.ID, k.Session, request)...)
}

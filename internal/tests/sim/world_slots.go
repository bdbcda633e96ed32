package sim

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file simulates SetupSlots, which tests how the ledger shares slots among users. It drives the ledger directly,
// without a coordinator, a log or sessions. Each batch is one item, which passes through these steps:
//
//  1. A Grant order starts the item (startItem).
//  2. If the job has a rate limit, the item holds its slots while it waits for a permit (usePermit).
//  3. The item's call ends (finishItem), or a Revoke order preempts it and returns it to the job (revokeLease).

// The times in a slotWorld. Its ledger has the default configuration.
const (
	slotWorldDuration     = 12 * time.Minute
	slotHeartbeatInterval = 4 * time.Second
	shortItemDuration     = 20 * time.Second // ends before PreemptAfter
	longItemDuration      = 80 * time.Second
	unboundedItemDuration = 10 * slotWorldDuration
)

// preemptingPriorityGap is the difference in priority at which the reference promises a preemption.
const preemptingPriorityGap = 100

// slotWorld is the world of SetupSlots. It has no log and no faults, so it always knows exactly what each slot
// does, and unlike in other worlds, its calls wait for their permits. checker_slots.go has its checks.
type slotWorld struct {
	*world
	ledger       *ledger.Ledger
	fleet        []*slotWorker
	jobs         []*slotJob // in the order of their IDs
	ledgerWakeAt model.Time
}

type slotWorker struct {
	workers.Hello
	items                []*slotItem
	jobsThatRanLongItems map[*slotJob]bool // the jobs whose finished items here have run for PreemptAfter
}

// slotJob is a job that makes one call for each item.
type slotJob struct {
	id              model.JobID
	user            string
	priority        int32
	cpus, gpus      int
	maxItemDuration time.Duration // each call takes between half of this and all of it
	rateLimit       string        // a key of callIntervalByRateLimit, or empty

	isPlanned         bool
	unleasedItemCount int     // the number of items that wait for a slot
	leaseCount        int     // the number of items that have one
	lastLeaseEndedAt  simTime // when the job last lost a lease
	rateUsedAt        simTime // when the job last used its rate, or had a reason not to
}

// slotItem is a lease on a worker.
type slotItem struct {
	*workpb.Lease
	job          *slotJob
	startedAt    simTime
	awaitsPermit bool
}

// simulateSlots draws and runs a slotWorld.
func (w *world) simulateSlots() {
	w.params.ledger = ledger.DefaultConfig()
	s := &slotWorld{world: w, ledger: ledger.New(w.params.ledger, state.New(), 1, 1, 0)}
	gpus := 0
	for i := range w.randInt(1, 4) {
		id := model.WorkerID(fmt.Sprint("w", i+1))
		k := &slotWorker{Hello: workers.Hello{ID: id, Session: 1, Slots: w.randInt(2, 6), GPUs: w.randIntOrZero(0.3, 1, 2)}}
		k.jobsThatRanLongItems = map[*slotJob]bool{}
		gpus = max(gpus, k.GPUs)
		s.fleet = append(s.fleet, k)
		s.stepLedger(ledger.WorkerAttached{Hello: k.Hello})
		s.stepLedger(ledger.CreditGranted{Worker: id, Session: 1, Leases: 4 * k.Slots})
		w.scheduleAfter(w.randDuration(0, slotHeartbeatInterval), func() { s.sendHeartbeats(k) })
	}

	for range w.randInt(2, 5) {
		w.scheduleAfter(w.randDuration(0, 2*time.Minute), func() { s.submitJob(s.drawSlotJob(gpus)) })
	}
	w.runUntil(slotWorldDuration, func() bool { return false })
}

// drawSlotJob draws a job. A third of the jobs have large batches, and a sixth have a rate limit.
func (s *slotWorld) drawSlotJob(maxGPUs int) *slotJob {
	j := &slotJob{
		user:     randElement(s.world, []string{"anna", "ben", "cy", "dan"}),
		priority: int32(s.randIntOrZero(0.15, -2, 1)) * preemptingPriorityGap / 2,
		cpus:     1,
		maxItemDuration: randElement(s.world, []time.Duration{
			shortItemDuration, shortItemDuration, longItemDuration, unboundedItemDuration,
		}),
		unleasedItemCount: randElement(s.world, []int{1, 3, 10_000, 10_000}),
	}
	switch s.randInt(0, 5) {
	case 0, 1:
		j.cpus = s.randInt(1, 6)
		j.gpus = s.randIntOrZero(0.5, 0, maxGPUs)
	case 2:
		j.rateLimit = "20/m"
		j.maxItemDuration = s.randDuration(time.Millisecond, shortItemDuration)
	}
	return j
}

func (s *slotWorld) submitJob(j *slotJob) {
	s.jobs = append(s.jobs, j)
	j.id = model.JobID(len(s.jobs))
	s.trace("job %+v", *j)
	rate, _ := jobspec.ParseScalarMessage[*pb.Rate](j.rateLimit) // the rate is valid
	settings := &facts.JobSettings{User: j.user, Priority: j.priority, Speculate: new(false), StepLimits: []*pb.StepLimits{{Rate: rate}}}
	s.stepLedger(ledger.JobSubmitted{Settings: settings, FirstStepNeeds: resources.Totals{CPUs: j.cpus}})
}

func (s *slotWorld) sendHeartbeats(k *slotWorker) {
	s.stepLedger(ledger.HeartbeatReceived{Worker: k.ID, Session: 1})
	s.scheduleAfter(slotHeartbeatInterval, func() { s.sendHeartbeats(k) })
}

// stepLedger passes an event to the ledger, and then carries out and checks the orders.
func (s *slotWorld) stepLedger(e ledger.Event) {
	s.trace("< %s", traceFormatter{e})
	d := s.ledger.Step(model.Time(s.now), s.Uint64(), e)
	if s.decisionDigest != nil {
		s.decisionDigest.encode(reflect.ValueOf(d))
	}

	// A preemption is a Revoke order that is followed by a Grant order for the same worker.
	victims := map[model.WorkerID][]*slotItem{}
	for _, o := range d.Orders {
		s.trace("> %s", traceFormatter{o})
		switch o := o.(type) {
		case ledger.Revoke:
			victims[o.Worker] = append(victims[o.Worker], s.revokeLease(s.workerNamed(o.Worker), o.Fence))
		case ledger.Grant:
			k := s.workerNamed(o.Worker)
			item := &slotItem{Lease: o.Lease, job: s.jobs[o.Lease.Range.Job-1], startedAt: s.now}
			s.checkPlacement(k, item)
			s.startItem(k, item)
			s.checkPreemptionWasNeeded(k, item, victims[o.Worker])
			delete(victims, o.Worker)
		case ledger.PermitCalls:
			s.usePermit(s.workerNamed(o.Worker), s.jobs[o.Job-1])
		}
	}

	if len(victims) > 0 {
		s.checker.reportViolation("leases are preempted, but nothing starts on their worker")
	}
	for _, j := range s.jobs {
		s.checkJobSlotCount(j)
	}

	if d.WakeAt != s.ledgerWakeAt && d.WakeAt != model.Never {
		s.ledgerWakeAt = d.WakeAt
		s.scheduleAfter(simTime(d.WakeAt)-s.now, func() {
			if s.ledgerWakeAt == d.WakeAt {
				s.stepLedger(ledger.Ticked{})
			}
		})
	}
}

func (s *slotWorld) workerNamed(id model.WorkerID) *slotWorker {
	return s.fleet[slices.IndexFunc(s.fleet, func(k *slotWorker) bool { return k.ID == id })]
}

// sendToLedger delivers a worker's message to the ledger.
func (s *slotWorld) sendToLedger(e ledger.Event) {
	s.scheduleAfter(time.Millisecond, func() { s.stepLedger(e) })
}

func (s *slotWorld) startItem(k *slotWorker, item *slotItem) {
	s.recordEvent("run", uint64(item.job.id), item.Fence.LeaseNumber)
	k.items = append(k.items, item)
	item.job.leaseCount++
	if item.Kind == model.KindPlan {
		s.scheduleAfter(time.Millisecond, func() { s.finishItem(k, item) })
		return
	}

	item.job.unleasedItemCount--
	if item.job.rateLimit == "" {
		s.startCall(k, item)
		return
	}
	item.awaitsPermit = true
	s.requestPermit(k, item.job)
}

// nextItemAwaitingPermit returns the job's oldest item that waits for a permit, or nil.
func (k *slotWorker) nextItemAwaitingPermit(j *slotJob) *slotItem {
	if i := slices.IndexFunc(k.items, func(item *slotItem) bool { return item.job == j && item.awaitsPermit }); i >= 0 {
		return k.items[i]
	}
	return nil
}

func (s *slotWorld) requestPermit(k *slotWorker, j *slotJob) {
	if k.nextItemAwaitingPermit(j) != nil {
		s.sendToLedger(ledger.PermitsRequested{Worker: k.ID, Session: 1, Job: j.id, Step: 1, Calls: 1})
	}
}

func (s *slotWorld) usePermit(k *slotWorker, j *slotJob) {
	j.rateUsedAt = s.now
	if item := k.nextItemAwaitingPermit(j); item != nil {
		item.awaitsPermit = false
		s.startCall(k, item)
		s.requestPermit(k, j)
	}
}

func (s *slotWorld) startCall(k *slotWorker, item *slotItem) {
	s.scheduleAfter(s.randDuration(item.job.maxItemDuration/2, item.job.maxItemDuration), func() { s.finishItem(k, item) })
}

// finishItem reports an item's success, unless its lease was revoked.
func (s *slotWorld) finishItem(k *slotWorker, item *slotItem) {
	if !slices.Contains(k.items, item) {
		return
	}
	s.releaseSlots(k, item)
	o := &workpb.Outcome{Fence: item.Fence, Kind: item.Kind, Range: item.Range, Class: model.ClassDone}
	o.Elapsed = durationpb.New(s.now - item.startedAt)

	// A job's first lease is its planning, whose outcome contains the plan.
	if j := item.job; !j.isPlanned {
		j.isPlanned = true
		step := &workpb.Step{
			JobStage:  1,
			Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}},
			Needs:     &workpb.Needs{Cpus: uint32(j.cpus), MilliGpus: uint32(1000 * j.gpus)},
		}
		o.Plan = &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(j.unleasedItemCount)}},
			Stages: []*workpb.StagePlan{
				{Steps: []*workpb.Step{step}, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}},
			},
		}
	}
	s.stepLedger(ledger.OutcomesReported{Worker: k.ID, Session: 1, Outcomes: []*workpb.Outcome{o}})
}

func (s *slotWorld) revokeLease(k *slotWorker, f model.Fence) *slotItem {
	s.recordEvent("preempt", f.LeaseNumber)
	item := k.items[slices.IndexFunc(k.items, func(item *slotItem) bool { return model.FenceFromProto(item.Fence) == f })]
	item.job.unleasedItemCount++
	s.releaseSlots(k, item)
	return item
}

// releaseSlots frees an item's slots.
func (s *slotWorld) releaseSlots(k *slotWorker, item *slotItem) {
	k.items = slices.DeleteFunc(k.items, func(other *slotItem) bool { return other == item })
	if s.now-item.startedAt >= s.params.ledger.PreemptAfter {
		k.jobsThatRanLongItems[item.job] = true
	}
	item.job.leaseCount--
	item.job.lastLeaseEndedAt = s.now
	s.sendToLedger(ledger.CreditGranted{Worker: k.ID, Session: 1, Leases: 1})
}

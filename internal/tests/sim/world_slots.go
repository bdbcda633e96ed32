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
	"github.com/millrace/millrace/internal/contract/needs"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The times in a slotWorld. Its ledger has the default configuration.
const (
	slotWorldTime = 12 * time.Minute
	slotHeartbeat = 4 * time.Second
	shortItem     = 20 * time.Second // ends before PreemptAfter
	longItem      = 80 * time.Second
	endlessItem   = 10 * slotWorldTime
)

// slotWorld is the world of the setup Slots. It has no log and no faults, so it always knows exactly what each slot
// does, and unlike in other worlds, its calls wait for their permits. checker_slots.go has its checks.
type slotWorld struct {
	*world
	ledger  *ledger.Ledger
	fleet   []*slotWorker
	jobs    []*slotJob // in the order of their IDs
	timerAt model.Time
}

type slotWorker struct {
	workers.Hello
	items       []*slotItem
	hadLongItem map[*slotJob]bool // the jobs whose finished items here have run for PreemptAfter
}

// slotJob is a job that makes one call for each item.
type slotJob struct {
	id         model.JobID
	user       string
	cpus, gpus int
	itemTime   time.Duration // each call takes between half of this and all of it
	rate       string        // a key of rates, or empty

	isPlanned  bool
	unleased   int    // the number of items that wait for a slot
	leases     int    // the number of items that have one
	idleSince  moment // when the job last lost a lease
	rateUsedAt moment // when the job last used its rate, or had a reason not to
}

// slotItem is a lease on a worker.
type slotItem struct {
	*workpb.Lease
	job          *slotJob
	began        moment
	awaitsPermit bool
}

// simulateSlots draws and runs a slotWorld.
func (w *world) simulateSlots() {
	w.params.ledger = ledger.DefaultConfig()
	s := &slotWorld{world: w, ledger: ledger.New(w.params.ledger, state.New(), 1, 1, 0)}
	gpus := 0
	for i := range w.pick(1, 4) {
		id := model.WorkerID(fmt.Sprint("w", i+1))
		k := &slotWorker{Hello: workers.Hello{ID: id, Session: 1, Slots: w.pick(2, 6), GPUs: w.maybeNumber(0.3, 1, 2)}}
		k.hadLongItem = map[*slotJob]bool{}
		gpus = max(gpus, k.GPUs)
		s.fleet = append(s.fleet, k)
		s.step(ledger.WorkerAttached{Hello: k.Hello})
		s.step(ledger.CreditGranted{Worker: id, Session: 1, Leases: 4 * k.Slots})
		w.after(w.between(0, slotHeartbeat), func() { s.sendHeartbeats(k) })
	}
	for range w.pick(2, 5) {
		w.after(w.between(0, 2*time.Minute), func() { s.submit(s.drawSlotJob(gpus)) })
	}
	w.run(slotWorldTime, func() bool { return false })
}

func (s *slotWorld) drawSlotJob(maxGPUs int) *slotJob {
	j := &slotJob{
		user:     one(s.world, []string{"anna", "ben", "cy", "dan"}),
		cpus:     1,
		itemTime: one(s.world, []time.Duration{shortItem, shortItem, longItem, endlessItem}),
		unleased: one(s.world, []int{1, 3, 10_000, 10_000}),
	}
	switch s.pick(0, 5) {
	case 0, 1:
		j.cpus = s.pick(1, 6)
		j.gpus = s.maybeNumber(0.5, 0, maxGPUs)
		j.unleased = s.pick(1, 3)
	case 2:
		j.rate = "20/m"
		j.itemTime = s.between(time.Millisecond, shortItem)
	}
	return j
}

func (s *slotWorld) submit(j *slotJob) {
	s.jobs = append(s.jobs, j)
	j.id = model.JobID(len(s.jobs))
	s.trace("job %+v", *j)
	rate, _ := jobspec.ParseValue[*pb.Rate](j.rate) // the rate is valid
	settings := &facts.JobSettings{User: j.user, Speculate: new(false), StepLimits: []*pb.StepLimits{{Rate: rate}}}
	s.step(ledger.JobSubmitted{Settings: settings, FirstStepNeeds: needs.Sum{CPUs: j.cpus}})
}

func (s *slotWorld) sendHeartbeats(k *slotWorker) {
	s.step(ledger.HeartbeatReceived{Worker: k.ID, Session: 1})
	s.after(slotHeartbeat, func() { s.sendHeartbeats(k) })
}

// step passes an event to the ledger, and then carries out and checks the orders.
func (s *slotWorld) step(e ledger.Event) {
	s.trace("< %s", printable{e})
	d := s.ledger.Step(model.Time(s.now), s.Uint64(), e)
	if s.decisions != nil {
		s.decisions.encode(reflect.ValueOf(d))
	}

	victims := map[model.WorkerID][]*slotItem{}
	for _, o := range d.Orders {
		s.trace("> %s", printable{o})
		switch o := o.(type) {
		case ledger.Revoke:
			victims[o.Worker] = append(victims[o.Worker], s.revoke(s.workerNamed(o.Worker), o.Fence))
		case ledger.Grant:
			k := s.workerNamed(o.Worker)
			item := &slotItem{Lease: o.Lease, job: s.jobs[o.Lease.Range.Job-1], began: s.now}
			s.checkPlacement(k, item)
			s.start(k, item)
			s.checkVictims(k, item, victims[o.Worker])
			delete(victims, o.Worker)
		case ledger.PermitCalls:
			s.usePermit(s.workerNamed(o.Worker), s.jobs[o.Job-1])
		}
	}
	if len(victims) > 0 {
		s.checker.fail("leases are preempted, but nothing starts on their worker")
	}
	for _, j := range s.jobs {
		s.checkSlotsOf(j)
	}

	if d.WakeAt != s.timerAt && d.WakeAt != model.Never {
		s.timerAt = d.WakeAt
		s.after(moment(d.WakeAt)-s.now, func() {
			if s.timerAt == d.WakeAt {
				s.step(ledger.Ticked{})
			}
		})
	}
}

func (s *slotWorld) workerNamed(id model.WorkerID) *slotWorker {
	return s.fleet[slices.IndexFunc(s.fleet, func(k *slotWorker) bool { return k.ID == id })]
}

// send delivers a worker's message to the ledger.
func (s *slotWorld) send(e ledger.Event) { s.after(time.Millisecond, func() { s.step(e) }) }

func (s *slotWorld) start(k *slotWorker, item *slotItem) {
	s.note("run", uint64(item.job.id), item.Fence.LeaseNumber)
	k.items = append(k.items, item)
	item.job.leases++
	if item.Kind == model.KindPlan {
		s.after(time.Millisecond, func() { s.finish(k, item) })
		return
	}

	item.job.unleased--
	if item.job.rate == "" {
		s.call(k, item)
		return
	}
	item.awaitsPermit = true
	s.askPermit(k, item.job)
}

// nextWaitingCall returns the job's oldest item that waits for a permit, or nil.
func (k *slotWorker) nextWaitingCall(j *slotJob) *slotItem {
	if i := slices.IndexFunc(k.items, func(item *slotItem) bool { return item.job == j && item.awaitsPermit }); i >= 0 {
		return k.items[i]
	}
	return nil
}

func (s *slotWorld) askPermit(k *slotWorker, j *slotJob) {
	if k.nextWaitingCall(j) != nil {
		s.send(ledger.PermitsRequested{Worker: k.ID, Session: 1, Job: j.id, Step: 1, Calls: 1})
	}
}

func (s *slotWorld) usePermit(k *slotWorker, j *slotJob) {
	j.rateUsedAt = s.now
	if item := k.nextWaitingCall(j); item != nil {
		item.awaitsPermit = false
		s.call(k, item)
		s.askPermit(k, j)
	}
}

func (s *slotWorld) call(k *slotWorker, item *slotItem) {
	s.after(s.between(item.job.itemTime/2, item.job.itemTime), func() { s.finish(k, item) })
}

// finish reports an item's success, unless its lease was revoked.
func (s *slotWorld) finish(k *slotWorker, item *slotItem) {
	if !slices.Contains(k.items, item) {
		return
	}
	s.release(k, item)
	o := &workpb.Outcome{Fence: item.Fence, Kind: item.Kind, Range: item.Range, Class: model.ClassDone}
	o.Elapsed = durationpb.New(s.now - item.began)
	if j := item.job; !j.isPlanned {
		j.isPlanned = true
		step := &workpb.Step{
			JobStage:  1,
			Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}},
			Needs:     &workpb.Needs{Cpus: uint32(j.cpus), MilliGpus: uint32(1000 * j.gpus)},
		}
		o.Plan = &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(j.unleased)}},
			Stages: []*workpb.StagePlan{
				{Steps: []*workpb.Step{step}, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}},
			},
		}
	}
	s.step(ledger.OutcomesReported{Worker: k.ID, Session: 1, Outcomes: []*workpb.Outcome{o}})
}

func (s *slotWorld) revoke(k *slotWorker, f model.Fence) *slotItem {
	s.note("preempt", f.LeaseNumber)
	item := k.items[slices.IndexFunc(k.items, func(item *slotItem) bool { return model.FenceFromProto(item.Fence) == f })]
	item.job.unleased++
	s.release(k, item)
	return item
}

// release frees an item's slots.
func (s *slotWorld) release(k *slotWorker, item *slotItem) {
	k.items = slices.DeleteFunc(k.items, func(other *slotItem) bool { return other == item })
	if s.now-item.began >= s.params.ledger.PreemptAfter {
		k.hadLongItem[item.job] = true
	}
	item.job.leases--
	item.job.idleSince = s.now
	s.send(ledger.CreditGranted{Worker: k.ID, Session: 1, Leases: 1})
}

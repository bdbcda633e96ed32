package sim

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/worker/session"
)

// leader is the simulated shell around the real ledger and dispatcher, for one term.
type leader struct {
	*coordinator
	ledger     *ledger.Ledger
	dispatcher *dispatch.Dispatcher
	term       model.Term
	links      map[model.WorkerID]*link
	renewed    map[model.WorkerID]model.Time // the time of each worker's last attach, heartbeat or grant
	arriving   *link                         // the link whose attach the ledger is handling
	handover   handover
	slotOwners slotOwners
	retries    map[model.JobID]*retryModel
	repairs    []ledger.RepairOutput // all that this leader has ordered
	wakes      int                   // the number of timers set so far; only the latest timer fires

	began         model.Time
	lastInherited model.JobID
	// paidUntil holds, for each step, the time at which its granted permits would be used up at the step's rate.
	paidUntil map[jobStep]model.Time

	nextSurvey moment // see params.surveyEvery
}

// lead begins a term.
func (c *coordinator) lead(term model.Term) {
	c.w.note("lead "+c.name, uint64(term))
	c.w.trace("%s leads in term %d", c.name, term)
	c.w.checker.checkLeaderState(c)
	durable := c.replica.State.FactCount
	inherited := newHandover(c.replica.State, c.w.params.ledger, c.clock())
	l := &leader{
		coordinator: c,
		term:        term,
		ledger:      ledger.New(c.w.params.ledger, c.replica.State, 1, term, c.clock()),
		links:       map[model.WorkerID]*link{},
	}
	l.renewed = map[model.WorkerID]model.Time{}
	l.handover = inherited
	l.slotOwners = slotOwners{}
	l.retries = map[model.JobID]*retryModel{}
	l.began = l.ledger.Now()
	l.lastInherited = c.replica.State.LastJobID
	l.paidUntil = map[jobStep]model.Time{}
	l.dispatcher = dispatch.New(l.ledger, durable, c.log, l)
	c.leader = l
	c.step(ledger.Ticked{})
	for _, g := range slices.Clone(c.gossipStates) {
		c.step(g)
	}
}

// StepLedger passes an event from the dispatcher to the ledger, and checks the ledger's decision.
func (l *leader) StepLedger(e ledger.Event) ledger.Decision {
	l.w.trace("%s < %s", l.name, printable{e})
	drivers := l.drivers()
	d := l.ledger.Step(l.clock(), l.w.Uint64(), e)
	if l.w.decisions != nil {
		l.w.decisions.encode(reflect.ValueOf(d))
	}
	for _, f := range d.Facts {
		l.w.trace("%s   fact %s", l.name, printable{f})
	}
	l.noteRenewals(d.Orders)
	l.handover.note(e)
	l.slotOwners.note(e)
	l.w.checker.checkDecision(l, &d)
	l.w.checker.checkStreamLeases(l, drivers, e, &d)
	l.w.checker.checkRetries(l, e, &d)
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.Grant:
			l.w.checker.checkGrant(l, o)
			l.w.checker.checkSetup(l, o)
			l.w.checker.checkGPUs(l, o)
			l.w.checker.checkTimeLeft(l, o)
		case ledger.PermitCalls:
			l.w.checker.checkPermit(l, o)
		}
	}
	l.wakeAt(d.WakeAt)
	return d
}

// noteRenewals records the orders that start or extend a worker's leases.
func (l *leader) noteRenewals(orders []ledger.Order) {
	for _, o := range orders {
		switch o := o.(type) {
		case ledger.AcceptSession:
			l.renewed[o.Worker] = l.ledger.Now()
		case ledger.AcknowledgeHeartbeat:
			l.renewed[o.Worker] = l.ledger.Now()
		case ledger.Grant:
			l.renewed[o.Worker] = l.ledger.Now()
		}
	}
}

// settle starts the log write for new facts and deferred orders.
func (l *leader) settle() {
	l.dispatcher.FlushDeferredOrders()
	l.stepLog(nil)
}

func (l *leader) wakeAt(at model.Time) {
	l.wakes++
	if at == model.Never {
		return
	}
	wakes := l.wakes
	l.later(time.Duration(at-l.clock())+l.w.between(0, timerLag), func() {
		if l.leader == l && l.wakes == wakes {
			l.step(ledger.Ticked{})
		}
	})
}

// ExecuteOrder carries out an order for the dispatcher.
func (l *leader) ExecuteOrder(o ledger.Order) {
	l.w.trace("%s > %s", l.name, printable{o})
	l.w.seen[reflect.TypeOf(o).Name()]++
	switch o := o.(type) {
	case ledger.Grant:
		l.grant(o)
	case ledger.Revoke:
		l.send(o.Worker, o.Session, session.CoordinatorResponse{
			Revocations: []session.Revocation{{Fence: fence(o.Fence), OnlyIfQueued: o.OnlyIfQueued}},
		})
	case ledger.AcceptSession:
		if old := l.links[o.Worker]; old != nil {
			l.w.checker.checkReplacedLink(l, old)
			old.cut()
		}
		l.links[o.Worker] = l.arriving
		a := &session.AttachResponse{LeaderTerm: uint64(o.Term), LeaseDuration: o.LeaseDuration, HeartbeatInterval: o.HeartbeatInterval}
		for _, f := range o.LeasesToKeep {
			a.LeasesToKeep = append(a.LeasesToKeep, fence(f))
		}
		l.send(o.Worker, o.Session, session.CoordinatorResponse{Attached: a})
	case ledger.RefuseSession:
		l.arriving.refuse()
	case ledger.AcknowledgeHeartbeat:
		l.send(o.Worker, o.Session, session.CoordinatorResponse{AckedHeartbeat: o.Sequence})
	case ledger.AcknowledgeOutcome:
		l.send(o.Worker, o.Session, session.CoordinatorResponse{Acks: []session.OutcomeAck{{Fence: fence(o.Fence), WasRefused: o.RefusalReason != ""}}})
	case ledger.MigrateOutputs:
		l.migrate(o)
	case ledger.RepairOutput:
		l.repair(o)
	case ledger.DropShuffleCopy:
		l.ExecuteOrder(ledger.DropLocalOutputs{Worker: o.Worker, Objects: []string{output.Name(o.Range.Proto(), o.Fence.Proto())}})
	case ledger.DropLocalOutputs:
		if to := l.links[o.Worker]; to != nil {
			to.reach(func() { to.worker.dropHeld(o.Objects...) })
		}
	case ledger.DrainWorker:
		l.send(o.Worker, o.Session, session.CoordinatorResponse{ShouldDrain: true, DrainGracePeriod: o.Timeout})
	default:
		l.doInStore(o)
	}
}

// doInStore carries out an order for the store.
func (l *leader) doInStore(o ledger.Order) {
	s := l.w.store
	switch o := o.(type) {
	case ledger.SpillOutputs:
		name := fmt.Sprintf("%spack-%d-%d-%d-%d", stageName(o.Range), o.Range.From, o.Range.To, l.term, l.w.seen["SpillOutputs"])
		data := bytes.Clone(o.Data)
		l.later(l.w.between(0, l.w.params.storeLatency), func() {
			if l.leader == l {
				s.outputs[name] = data
				l.step(ledger.OutputSpilled{Range: o.Range, Object: name, Data: data})
			}
		})
	case ledger.DropStageOutputs:
		s.drop(stageName(model.Range{Job: o.Job, Stage: o.Stage}))
	case ledger.DropObjects:
		for _, name := range o.Objects {
			delete(s.outputs, name)
		}
	case ledger.AnnounceJobEnded:
		for _, k := range l.w.workers {
			k.dropHeld(k.filesOf(o.Job)...)
		}
		if o.DropOutputs {
			s.drop(output.BatchPrefix(uint64(o.Job)))
		}
	case ledger.AnnounceJobForgotten:
		s.drop(jobName(o.Job))
	}
	l.w.checker.checkStored()
}

func jobName(id model.JobID) string { return output.JobPrefix(uint64(id)) }

func stageName(r model.Range) string { return output.StagePrefix(uint64(r.Job), r.Stage) }

// work is a lease with its job's context. Its fence and range are stored as values, so that they can be compared.
type work struct {
	*workpb.Lease
	Fence   model.Fence
	Range   model.Range
	def     *jobDef
	plan    *workpb.Plan
	widened bool
}

// grant sends a lease.
func (l *leader) grant(g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	j := l.ledger.State().Job(r.Job)
	hasWiderTypes := j.FailureRequiringWiderTypes != nil
	m := work{g.Lease, model.FenceFromProto(g.Lease.Fence), r, l.w.defOf(j.EncodedSpec), l.w.unlisted(j.Plan), hasWiderTypes}
	l.send(g.Worker, g.Session, session.CoordinatorResponse{
		Grants: []session.Lease{{Fence: fence(m.Fence), Slots: int(m.Slots), SharesSlot: m.SharesSlot, Payload: m}},
	})
}

func fence(f model.Fence) session.Fence {
	return session.Fence{LogID: uint64(f.LogID), Term: uint64(f.Term), LeaseNumber: f.LeaseNumber}
}

// ask sends a client's request to the ledger, if this coordinator leads.
func (c *coordinator) ask(e ledger.Event, reply func(ledger.Response)) {
	if c.leader == nil || c.w.checker.fault != nil {
		return
	}
	// Once the faults have ended, turn a late request to cordon workers into a request to uncordon them.
	if cordon, is := e.(ledger.WorkersCordoned); is && !c.w.faulty {
		e = ledger.WorkersCordoned{Workers: cordon.Workers}
	}
	if retry, is := e.(ledger.JobRetried); is && c.leader.dispatcher.IsJobEndAwaitingLog(retry.Job) {
		// A real coordinator delays a retry until the job's cleanup is done. Here the request is dropped, and the
		// client repeats it.
		return
	}
	if s, is := e.(ledger.JobSubmitted); is {
		if earlier := c.leader.ledger.State().FindResumableJobForBookmark(s.Settings); earlier != nil {
			if c.leader.dispatcher.IsJobEndAwaitingLog(earlier.ID) {
				return
			}
			s.RetryFirst = &ledger.JobRetried{Job: earlier.ID}
			e = s
		}
	}
	a := c.leader.dispatcher.HandleEvent(e)
	if a == nil {
		c.w.checker.fail("%s does not answer %s", c.name, printable{e})
		return
	}
	c.whenDurable(func() {
		c.w.checker.checkAnswer(*a)
		reply(*a)
	})
}

// whenDurable calls a function once all facts so far are durable.
func (c *coordinator) whenDurable(do func()) {
	c.leader.dispatcher.WhenDurable(do)
	c.leader.settle()
}

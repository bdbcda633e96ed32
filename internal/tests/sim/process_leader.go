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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/worker/session"
)

// This file connects the real ledger and dispatcher to the simulated world. An event enters through stepIfLeader or
// handleClientRequest, and the dispatcher then calls back twice: StepLedger obtains the ledger's decision and shows it
// to the checker, and ExecuteOrder turns each order into a message to a worker or a change in the store. The dispatcher
// holds deferred orders back until their facts are durable.

// leader is the simulated shell around the real ledger and dispatcher, for one term.
type leader struct {
	*coordinator
	ledger                 *ledger.Ledger
	dispatcher             *dispatch.Dispatcher
	term                   model.Term
	connsByWorker          map[model.WorkerID]*sessionConn
	leaseRenewedAtByWorker map[model.WorkerID]leaseRenewal // each worker's last attach, heartbeat or grant
	attachingConn          *sessionConn                    // the connection whose attach the ledger is handling
	inheritance            failoverInheritance
	slotOwningLeases       slotOwningLeases
	retryModelsByJob       map[model.JobID]*retryModel
	orderedRepairs         []ledger.RepairOutput    // all that this leader has ordered
	checkedFailedBatches   []ledger.FailedBatchView // as of the previous step
	timerGeneration        int                      // the number of timers set so far; only the latest timer fires

	submissionWaitsByJob map[model.JobID][]*submissionWait

	termStartedAt      model.Time
	lastInheritedJobID model.JobID
	// permitsUsedUpAt holds, for each step, the time at which its granted permits would be used up at the step's rate.
	permitsUsedUpAt map[rateLimitedStep]model.Time

	pace paceModel

	nextWorkerCheckAt simTime // see worldParams.workerCheckInterval
}

// becomeLeader begins a term.
func (c *coordinator) becomeLeader(term model.Term) {
	c.w.recordEvent("lead "+c.name, uint64(term))
	c.w.trace("%s leads in term %d", c.name, term)
	c.w.checker.checkLeaderState(c)
	durable := c.replica.State.FactCount
	inherited := newFailoverInheritance(c.replica.State, c.w.params.ledger, c.clock())
	l := &leader{
		coordinator:   c,
		term:          term,
		ledger:        ledger.New(c.w.params.ledger, c.replica.State, 1, term, c.clock()),
		connsByWorker: map[model.WorkerID]*sessionConn{},
	}

	l.leaseRenewedAtByWorker = map[model.WorkerID]leaseRenewal{}
	l.submissionWaitsByJob = map[model.JobID][]*submissionWait{}
	l.inheritance = inherited
	l.slotOwningLeases = slotOwningLeases{}
	l.retryModelsByJob = map[model.JobID]*retryModel{}
	l.termStartedAt = l.ledger.Now()
	l.lastInheritedJobID = c.replica.State.LastJobID
	l.permitsUsedUpAt = map[rateLimitedStep]model.Time{}
	l.dispatcher = dispatch.New(l.ledger, durable, c.log, l)
	c.leader = l

	// The new ledger knows only the log, so replay what gossip has reported.
	c.stepIfLeader(ledger.Ticked{})
	for _, g := range slices.Clone(c.gossipStates) {
		c.stepIfLeader(g)
	}
}

// StepLedger passes an event from the dispatcher to the ledger, and checks the ledger's decision.
func (l *leader) StepLedger(e ledger.Event) ledger.Decision {
	l.w.trace("%s < %s", l.name, traceFormatter{e})
	drivers := l.driverLeases()
	heldResults := slices.Clone(l.ledger.State().HeldResults)
	d := l.ledger.Step(l.clock(), l.w.Uint64(), e)
	if l.w.decisionDigest != nil {
		l.w.decisionDigest.encode(reflect.ValueOf(d))
	}
	for _, f := range d.Facts {
		l.w.trace("%s   fact %s", l.name, traceFormatter{f})
	}

	l.recordLeaseRenewals(d.Orders)
	l.pace.recordDecision(&d, l.w.now)
	l.inheritance.applyEvent(e)
	l.slotOwningLeases.applyEvent(e)

	l.w.checker.checkDecision(l, &d)
	l.w.checker.checkHeldResultExpiry(l, heldResults, e)
	l.w.checker.checkStreamLeases(l, drivers, e, &d)
	l.w.checker.checkRetryPolicy(l, e, &d)
	l.w.checker.checkFailuresSurviveFailover(l, &d)
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.Grant:
			l.w.checker.checkGrant(l, o)
			l.w.checker.checkGrantMatchesSetup(l, o)
			l.w.checker.checkGPUAssignment(l, o)
			l.w.checker.checkBatchFitsBeforeShutdown(l, o)
		case ledger.PermitCalls:
			l.w.checker.checkRateLimitPermit(l, o)
		}
	}
	l.scheduleWake(d.WakeAt)
	return d
}

// leaseRenewal is the time at which a worker's leases were renewed, by the ledger's clock and by unfrozenClock.
type leaseRenewal struct {
	ledgerTime   model.Time
	unfrozenTime time.Duration
}

// recordLeaseRenewals records the orders that start or extend a worker's leases.
func (l *leader) recordLeaseRenewals(orders []ledger.Order) {
	renewal := leaseRenewal{ledgerTime: l.ledger.Now(), unfrozenTime: l.unfrozenClock()}
	for _, o := range orders {
		switch o := o.(type) {
		case ledger.AcceptSession:
			l.leaseRenewedAtByWorker[o.Worker] = renewal
		case ledger.AcknowledgeHeartbeat:
			l.leaseRenewedAtByWorker[o.Worker] = renewal
		case ledger.Grant:
			l.leaseRenewedAtByWorker[o.Worker] = renewal
		}
	}
}

// IsJobFollowed reports false, because the simulated clients poll, and no change to a job wakes them.
func (l *leader) IsJobFollowed(model.JobID) bool { return false }

// flushToLog starts the log write for new facts and deferred orders.
func (l *leader) flushToLog() {
	l.dispatcher.FlushDeferredOrders()
	l.stepLog(nil)
}

// scheduleWake sets the ledger's timer, which supersedes all earlier ones and may fire up to maxTimerLag late.
func (l *leader) scheduleWake(at model.Time) {
	l.timerGeneration++
	if at == model.Never {
		return
	}
	wakes := l.timerGeneration
	l.scheduleInProcess(time.Duration(at-l.clock())+l.w.randDuration(0, maxTimerLag), func() {
		if l.leader == l && l.timerGeneration == wakes {
			l.stepIfLeader(ledger.Ticked{})
		}
	})
}

// ExecuteOrder carries out an order for the dispatcher.
func (l *leader) ExecuteOrder(o ledger.Order) {
	l.w.trace("%s > %s", l.name, traceFormatter{o})
	l.w.eventCounts[reflect.TypeOf(o).Name()]++
	l.pace.recordExecutedOrder(o)
	switch o := o.(type) {
	case ledger.Grant:
		l.sendGrant(o)
	case ledger.Revoke:
		l.sendToWorker(o.Worker, o.Session, session.CoordinatorResponse{
			Revocations: []session.Revocation{{Fence: toSessionFence(o.Fence), OnlyIfQueued: o.OnlyIfQueued}},
		})
	case ledger.AcceptSession:
		if old := l.connsByWorker[o.Worker]; old != nil {
			l.w.checker.checkReplacedWorkerIsDead(l, old)
			old.disconnect()
		}
		l.connsByWorker[o.Worker] = l.attachingConn
		a := &session.AttachResponse{LeaderTerm: uint64(o.Term), LeaseDuration: o.LeaseDuration, HeartbeatInterval: o.HeartbeatInterval}
		for _, f := range o.LeasesToKeep {
			a.LeasesToKeep = append(a.LeasesToKeep, toSessionFence(f))
		}
		l.sendToWorker(o.Worker, o.Session, session.CoordinatorResponse{Attached: a})
	case ledger.RefuseSession:
		l.attachingConn.refuseSession()
	case ledger.AcknowledgeHeartbeat:
		l.sendToWorker(o.Worker, o.Session, session.CoordinatorResponse{AckedHeartbeat: o.Sequence})
	case ledger.AcknowledgeOutcome:
		l.sendToWorker(o.Worker, o.Session, session.CoordinatorResponse{
			Acks: []session.OutcomeAck{{Fence: toSessionFence(o.Fence), WasRefused: o.RefusalReason != ""}},
		})
	case ledger.MigrateOutputs:
		l.sendMigrateOrder(o)
	case ledger.RepairOutput:
		l.sendRepairOrder(o)
	case ledger.DropShuffleCopy:
		l.ExecuteOrder(ledger.DropLocalOutputs{Worker: o.Worker, Objects: []string{jobdata.OutputName(o.Range.Proto(), o.Fence.Proto())}})
	case ledger.DropLocalOutputs:
		if to := l.connsByWorker[o.Worker]; to != nil {
			to.runAtWorker(func() { to.worker.dropLocalOutputs(o.Objects...) })
		}
	case ledger.AnswerWaitingSubmissions:
		l.answerWaitingSubmissions(o)
	case ledger.DrainWorker:
		l.sendToWorker(o.Worker, o.Session, session.CoordinatorResponse{ShouldDrain: true, DrainGracePeriod: o.Timeout})
	default:
		l.executeStoreOrder(o)
	}
}

// executeStoreOrder carries out an order for the store.
func (l *leader) executeStoreOrder(o ledger.Order) {
	s := l.w.store
	switch o := o.(type) {
	case ledger.SpillOutputs:
		name := fmt.Sprintf("%spack-%d-%d-%d-%d", stageObjectPrefix(o.Range), o.Range.From, o.Range.To, l.term, l.w.eventCounts["SpillOutputs"])
		data := bytes.Clone(o.Data)
		l.scheduleInProcess(l.w.randDuration(0, l.w.params.maxStoreLatency), func() {
			if l.leader == l {
				s.outputs[name] = data
				l.stepIfLeader(ledger.OutputSpilled{Range: o.Range, Object: name, Data: data})
			}
		})
	case ledger.DropStageOutputs:
		s.deleteOutputsWithPrefix(stageObjectPrefix(model.Range{Job: o.Job, Stage: o.Stage}))
	case ledger.DropObjects:
		for _, name := range o.Objects {
			delete(s.outputs, name)
		}
	case ledger.AnnounceJobEnded:
		for _, k := range l.w.workers {
			k.dropLocalOutputs(k.localOutputsOfJob(o.Job)...)
		}
		if o.DropOutputs {
			s.deleteOutputsWithPrefix(jobdata.BatchOutputPrefix(uint64(o.Job)))
		}
	case ledger.AnnounceJobForgotten:
		s.deleteOutputsWithPrefix(jobObjectPrefix(o.Job))
	}
	l.w.checker.checkSpecsAndFileListsKept()
	l.w.checker.checkQueuesKept()
}

func jobObjectPrefix(id model.JobID) string { return jobdata.JobPrefix(uint64(id)) }

func stageObjectPrefix(r model.Range) string { return jobdata.StagePrefix(uint64(r.Job), r.Stage) }

// leasePayload is a lease with its job's context. Its fence and range are stored as values, so that they can be
// compared.
type leasePayload struct {
	*workpb.Lease
	Fence           model.Fence
	Range           model.Range
	def             *jobDef
	plan            *workpb.Plan
	hasWidenedTypes bool
}

// sendGrant sends a lease.
func (l *leader) sendGrant(g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	j := l.ledger.State().Job(r.Job)
	hasWiderTypes := j.FailureRequiringWiderTypes != nil
	m := leasePayload{
		g.Lease, model.FenceFromProto(g.Lease.Fence), r, l.w.jobDefForSpec(j.EncodedSpec),
		l.w.planWithInlineFragments(j.Plan), hasWiderTypes,
	}
	l.sendToWorker(g.Worker, g.Session, session.CoordinatorResponse{
		Grants: []session.Lease{{Fence: toSessionFence(m.Fence), Slots: int(m.Slots), SharesSlot: m.SharesSlot, Payload: m}},
	})
}

func toSessionFence(f model.Fence) session.Fence {
	return session.Fence{LogID: uint64(f.LogID), Term: uint64(f.Term), LeaseNumber: f.LeaseNumber}
}

// handleClientRequest sends a client's request to the ledger, if this coordinator leads.
func (c *coordinator) handleClientRequest(e ledger.Event, reply func(ledger.Response)) {
	if c.leader == nil || c.w.checker.violation != nil {
		return
	}
	// Once the faults have ended, turn a late request to cordon workers into a request to uncordon them.
	if cordon, is := e.(ledger.WorkersCordoned); is && !c.w.faultsEnabled {
		e = ledger.WorkersCordoned{Workers: cordon.Workers}
	}
	if retry, is := e.(ledger.JobRetried); is && c.leader.dispatcher.IsJobEndAwaitingLog(retry.Job) {
		// A real coordinator delays a retry until the job's cleanup is done. Here the request is dropped, and the
		// client repeats it.
		return
	}

	// If the bookmark has a job that can be resumed, retry that job first, as a real coordinator does.
	if s, is := e.(ledger.JobSubmitted); is {
		if earlier := c.leader.ledger.State().FindResumableJobForBookmark(s.Settings); earlier != nil {
			if c.leader.dispatcher.IsJobEndAwaitingLog(earlier.ID) {
				return
			}
			s.RetryFirst = &ledger.JobRetried{Job: earlier.ID}
			e = s
		}
	}

	response := c.leader.dispatcher.HandleEvent(e)
	if response == nil {
		c.w.checker.reportViolation("%s does not answer %s", c.name, traceFormatter{e})
		return
	}

	if s, is := e.(ledger.JobSubmitted); is && s.WaitsForJob && (response.Code == ledger.ResponseOK || response.AlreadyExisted) {
		c.leader.beginSubmissionWait(s, *response, reply)
		return
	}
	c.whenDurable(func() {
		c.w.checker.checkAcceptedJobIsDurable(*response)
		reply(*response)
	})
}

// whenDurable calls a function once all facts so far are durable.
func (c *coordinator) whenDurable(do func()) {
	c.leader.dispatcher.WhenDurable(c.leader.pace.trackReply(do))
	c.leader.flushToLog()
}

package coordinator

import (
	"cmp"
	"context"
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/relay"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// leader is the state of a coordinator during one term as the leader. Any goroutine may use the first group of
// fields and the budgets. Only the owner goroutine may use the other fields.
type leader struct {
	c      *Coordinator
	logger *slog.Logger
	// ctx is cancelled when the term ends. Its cause is the error to return to calls.
	ctx       context.Context
	end       context.CancelCauseFunc
	names     jobNames
	jobOwners sync.Map // maps each model.JobID to its ownership
	// bookmarkOwners caches the owners of the bookmarks that workers have accessed, by bookmark ID.
	bookmarkOwners sync.Map
	// jobSecrets maps a model.JobID to its mask.Secrets. It caches the secrets of the jobs that a web page has
	// shown.
	jobSecrets   sync.Map
	housekeeping *housekeeping
	fence        model.Fence // this log and term, with no lease number
	logName      gossip.LogName
	healthy      atomic.Pointer[healthyPeriod]
	relayed      relay.Pairs

	ledger *ledger.Ledger
	now    model.Time // the ledger's time
	ticked time.Time  // the clock reading when the field now was last advanced
	timer  *time.Timer
	wake   model.Time // when the timer fires

	dispatcher *dispatch.Dispatcher

	sessions map[model.WorkerID]*session
	// arriving is the session that is being attached. It is set while the ledger handles the Attach message.
	arriving *session
	dirty    []*session // the sessions with unsent orders
	fleet    workerTable
	hosts    hostAddresses
	history  usageHistory
	crashes  int64                    // worker crashes in this term
	refusals connlimit.LogLimit       // limits log lines, since a refused worker keeps retrying
	members  map[string]gossip.Member // shared with the owner

	jobs map[model.JobID]*job
	// Limits for streams that watch jobs, read results and upload files.
	watchers, readers, uploaders *admission.Budget
}

func newLeader(o *owner, n consensus.BecameLeader) *leader {
	l := &leader{
		c: o.c, logger: o.logger, timer: o.timer, names: jobNames{cmp.Or(o.c.config.JobPrefix, namesOf(n.LogName).prefix)}, logName: n.LogName,
		sessions: make(map[model.WorkerID]*session),
		jobs:     make(map[model.JobID]*job),
		fleet:    workerTable{},
		members:  o.members,

		watchers:  admission.NewBudget(int64(o.c.config.MaxWatchers), "too many calls watch jobs"),
		readers:   admission.NewBudget(int64(o.c.config.MaxReaders), "too many calls read results"),
		uploaders: admission.NewBudget(int64(o.c.config.MaxReaders), "too many calls upload files"),
	}
	for _, j := range o.replica.State.Jobs {
		l.jobOwners.Store(j.ID, ownershipOf(j.Settings))
	}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	l.fence = model.Fence{LogID: model.LogID(binary.BigEndian.Uint64(n.LogName[:])), Term: model.Term(n.Term)}
	l.housekeeping = newHousekeeping(l)
	l.healthy.Store(newHealthyPeriod(l.ctx))
	durable := o.replica.State.FactCount
	l.ledger = ledger.New(o.c.config.ledger(), o.replica.State, l.fence.LogID, l.fence.Term, o.c.cautiousWallTime())
	var lasting dispatch.Log
	if o.log != nil {
		lasting = o.log
	}
	l.dispatcher = dispatch.New(l.ledger, durable, lasting, l)
	l.now = l.ledger.Now()
	l.ticked = awake.Now()
	l.tick()
	l.step(ledger.Ticked{})
	l.housekeeping.sweep()
	return l
}

// tick advances the ledger's time by the time that has elapsed since the last tick. It runs once for each round of
// calls. A change of the wall clock doesn't affect the ledger's time, only the times shown to users.
func (l *leader) tick() {
	now := awake.Now()
	l.now = l.now.Add(now.Sub(l.ticked))
	l.ticked = now
	if wall := l.c.config.wallTime(time.Now()); l.ledger.HasWallClockJumped(l.now, wall) {
		l.step(ledger.WallClockRead{WallTime: wall})
		// Don't warn in a local run, where suspending the process with Ctrl-Z also looks like a clock change.
		if l.c.config.InProcessWorker {
			return
		}
		l.logger.Warn("the clock was set, or differs from the previous leader's: keep times and deadlines count only the time that has passed",
			"skew", l.ledger.State().ClockSkew.Round(time.Second))
	}
}

// cautiousWallTime returns the wall-clock time, but ignores any forward jump of the clock since the process
// started.
func (c *Coordinator) cautiousWallTime() model.Time {
	now := time.Now()
	return min(c.config.wallTime(now), c.startedWall.Add(now.Sub(c.started)))
}

// step is the only way to pass an event to the ledger. It must not be called while an order is being carried out.
func (l *leader) step(e ledger.Event) *ledger.Response { return l.dispatcher.HandleEvent(e) }

// StepLedger passes an event from the dispatcher to the ledger, and sets the timer for the next tick.
func (l *leader) StepLedger(e ledger.Event) ledger.Decision {
	d := l.ledger.Step(l.now, rand.Uint64(), e)
	_, ticked := e.(ledger.Ticked)
	// Also reset the timer if it fired too early for the ledger. That happens after Ctrl-Z, because the timer
	// keeps running while the process is suspended.
	if cameEarly := ticked && d.WakeAt > l.now; cameEarly || d.WakeAt != l.wake {
		l.wake = d.WakeAt
		l.timer.Reset(max(0, d.WakeAt.Sub(l.now)))
	}
	return d
}

// settle ends a round of steps: it starts the log write and sends the workers' messages.
func (l *leader) settle() {
	l.dispatcher.FlushDeferredOrders()
	l.flush()
}

// ExecuteOrder carries out an order for the dispatcher.
func (l *leader) ExecuteOrder(order ledger.Order) {
	switch e := order.(type) {
	case ledger.Grant:
		l.grant(e)
	case ledger.AcknowledgeOutcome:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Acks = append(out.Acks, &workpb.OutcomeAck{Fence: e.Fence.Proto(), Refused: e.RefusalReason})
		}
	case ledger.NotifyJobChanged:
		l.changed(e.Job)
	case ledger.AcknowledgeHeartbeat:
		l.renewed(e)
	case ledger.Revoke:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Revokes = append(out.Revokes, &workpb.Revoke{Fence: e.Fence.Proto(), IfWaiting: e.OnlyIfQueued, Reason: e.Reason})
		}
	case ledger.AcceptSession:
		l.attached(e)
	case ledger.RefuseSession:
		l.refused(e)
	case ledger.PermitCalls:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Permits = append(out.Permits, &workpb.Permits{Job: uint64(e.Job), Step: e.Step, Calls: uint32(e.Calls)})
		}
	case ledger.MigrateOutputs:
		l.logger.Warn("a worker can't exchange outputs with another worker, which moves them to the store: check --exchange-port and the firewalls of both",
			"reporter", string(e.ReportedBy), "worker", string(e.Worker), "job", l.names.name(e.Job))
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Migrate = append(out.Migrate, uint64(e.Job))
		}
	case ledger.RepairOutput:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Repair = append(out.Repair, e.Object)
		}
	case ledger.DropShuffleCopy:
		l.ExecuteOrder(ledger.DropLocalOutputs{Worker: e.Worker, Objects: []string{output.Name(e.Range.Proto(), e.Fence.Proto())}})
	case ledger.DropLocalOutputs:
		if s := l.sessions[e.Worker]; s != nil {
			out := l.to(e.Worker, s.number)
			out.DropHeld = append(out.DropHeld, e.Objects...)
		}
	case ledger.AnnounceStageEnded:
		l.stageEnded(e)
	case ledger.DrainWorker:
		l.drainWorker(e)
	case ledger.NotifyWorkerChanged:
		l.workerChanged(e.Worker)
	case ledger.ReportLostBatch:
		l.logger.Warn("batch lost", "job", l.names.name(e.Job), "batch", e.Batch, "attempt", e.Attempt,
			"worker", string(e.Worker), "reason", e.Reason)
	case ledger.AnnounceJobEnded:
		l.jobEnded(e)
	case ledger.AnnounceJobForgotten:
		l.jobForgotten(e)
	case ledger.SpillOutputs:
		l.housekeeping.spill(e)
	default:
		l.housekeeping.cleanUp(order)
	}
}

// to returns the message that collects a session's next orders, or nil if the session has ended. Orders for an
// ended session can be dropped, because the worker catches up when it attaches again.
func (l *leader) to(worker model.WorkerID, number model.SessionID) *workpb.SessionResponse {
	s := l.sessions[worker]
	if s == nil || s.number != number {
		return nil
	}
	if s.out == nil {
		s.out = &workpb.SessionResponse{}
		l.dirty = append(l.dirty, s)
	}
	return s.out
}

// flush moves each session's next message into its outbox.
func (l *leader) flush() {
	for i, s := range l.dirty {
		if err := s.box.Put(s.out); err != nil {
			s.end(rpc.Errorf(api.Full, "worker %s: %v", s.worker, err))
		}
		s.out = nil
		l.dirty[i] = nil
	}
	l.dirty = l.dirty[:0]
}

// grant sends a lease to a worker. It omits the job context and the inputs if the worker already has them; see
// sentData.
func (l *leader) grant(e ledger.Grant) {
	lease := e.Lease
	l.notifyPartner(lease)
	out := l.to(e.Worker, e.Session)
	sj := l.ledger.State().Job(model.JobID(lease.Range.Job))
	if out == nil {
		return
	}
	s := l.sessions[e.Worker]
	j := l.job(sj.ID)
	shared := j.sharedContext(int(lease.Range.Stage), sj, l.ledger.State().Job(model.JobID(sj.Settings.Replaces)))
	sent := l.hold(s, sj.ID)
	hasContext := sent.hasContext(shared.Digest)
	if !hasContext {
		// The pending message announces the end of this job, which has been retried since. Flush that message, so
		// that it arrives before the new grant.
		if slices.Contains(out.EndedJobs, uint64(sj.ID)) {
			l.flush()
			out = l.to(e.Worker, e.Session)
		}
		out.Jobs = append(out.Jobs, shared)
	}
	sent.contexts[lease.Range.Stage] = shared.Digest
	lease.Context = shared.Digest
	inputs := sharedInputsOf(lease, sj)
	lease.SameInputs = hasContext && inputs == sent.inputs && inputs != sharedInputs{}
	sent.inputs = inputs
	if lease.SameInputs {
		lease.Inputs = nil
		lease.Tables = nil
	}
	out.Grants = append(out.Grants, s.leaseSigner.sign(lease))
	if l.logger.Enabled(context.Background(), slog.LevelDebug) {
		l.logger.Debug("lease granted", "job", j.name, "batch", lease.Batch, "attempt", lease.Attempt,
			"stage", lease.Range.Stage, "worker", string(e.Worker), "lease", lease.Fence.Lease)
	}
}

// notifyPartner tells a lease's partner to accept copies for the job, unless it has been told in this session.
func (l *leader) notifyPartner(lease *workpb.Lease) {
	s := l.sessions[model.WorkerID(lease.Partner.GetWorker())]
	if s == nil {
		return
	}
	job := lease.Range.Job
	sent := l.hold(s, model.JobID(job))
	if sent.isPartner {
		return
	}

	sent.isPartner = true
	if slices.Contains(s.out.GetEndedJobs(), job) { // the job has been retried since; see reopensJob
		l.flush()
	}
	out := l.to(s.worker, s.number)
	out.PartnerJobs = append(out.PartnerJobs, job)
}

package sim

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks jobs of items against the retry policy in docs/reference/failures.md. The model counts what happens
// to each item, and has no notion of ranks, exclusion or cooldowns.
//
// Each leader has its own model, because a failure that never reaches a leader cannot use up a retry. The upper limits
// on starts and on waiting apply in every world. The attempts that an item is owed are checked only in calm worlds,
// where the model sees every failure.

// These are the documented limits. They are repeated here so that a change to the ledger's constants is noticed.
const (
	functionRetries = 3
	mostLosses      = 10
	hostWait        = time.Minute
	poolWait        = 5 * time.Minute
)

// retryModel is the history of a job's items under one leader, since the job was last reopened.
type retryModel struct {
	w            *world
	leader       *leader
	job          *state.Job
	def          *jobDef
	reopened     uint64 // the job's FactCountAtLastReset
	items        []itemHistory
	leases       []placement.LeaseView       // the job's leases after the previous decision
	granted      map[model.Fence]model.Range // those that this leader has granted, with their original ranges
	workedAt     map[string]moment           // when each host last held a lease
	hasFailed    map[string]bool             // the hosts on which anything has failed
	firstFailure moment
	overdueSince moment // since when an item has waited without a reason; 0 if none does
}

// itemHistory is what has happened to one item.
type itemHistory struct {
	failures            int      // failed calls or invocations, including the retries inside a worker
	hosts               []string // where they have failed
	firstFailed, failed moment
	owedExtra           bool // its latest failure has entitled it to the extra attempt
	losses, lossesInRow int
}

// failedItem describes the item at which an attempt has failed.
type failedItem struct {
	record int
	starts int // how often the attempt has started it
}

// checkRetries updates the models of all live jobs of items after a decision, and checks the decision against them.
func (b *checker) checkRetries(l *leader, e ledger.Event, d *ledger.Decision) {
	for _, j := range l.ledger.State().Jobs {
		if j.Phase.HasEnded() || j.Plan == nil || b.w.defOf(j.EncodedSpec).items == 0 {
			continue
		}
		m := l.retryModelOf(j)
		m.noteEndedLeases(e, d)
		for _, o := range d.Orders {
			if g, is := o.(ledger.Grant); is && model.JobID(g.Lease.Range.Job) == j.ID {
				m.checkGrant(g)
			}
		}
		m.checkWaiting()
	}
}

func (l *leader) retryModelOf(j *state.Job) *retryModel {
	if m := l.retries[j.ID]; m == nil || m.reopened != j.FactCountAtLastReset {
		def := l.w.defOf(j.EncodedSpec)
		l.retries[j.ID] = &retryModel{
			w: l.w, leader: l, job: j, def: def, reopened: j.FactCountAtLastReset, items: make([]itemHistory, def.records),
			granted: map[model.Fence]model.Range{}, workedAt: map[string]moment{}, hasFailed: map[string]bool{},
		}
	}
	return l.retries[j.ID]
}

// retries returns how often a failed item is retried, not counting the extra attempt.
func (m *retryModel) retries() int {
	switch attempts := int(m.def.settings.MaxAttempts); {
	case attempts > 0:
		return attempts - 1
	case m.def.items == functionCalls:
		return functionRetries
	}
	return 0
}

func (w *world) hostOf(id model.WorkerID) string {
	return w.workers[slices.IndexFunc(w.workers, func(k *worker) bool { return k.id == id })].host()
}

// noteEndedLeases records the failures and losses of the leases that a decision has ended.
func (m *retryModel) noteEndedLeases(e ledger.Event, d *ledger.Decision) {
	earlier := m.leases
	m.leases = m.leader.ledger.JobLeaseViews(m.job.ID, math.MaxInt, 0)
	reported, _ := e.(ledger.OutcomesReported)
	for _, x := range earlier {
		host := m.w.hostOf(x.Worker)
		m.workedAt[host] = m.w.now
		original, isOwn := m.granted[x.Fence]
		if !isOwn || slices.ContainsFunc(m.leases, func(y placement.LeaseView) bool { return y.Fence == x.Fence }) {
			continue
		}
		delete(m.granted, x.Fence)
		isLost := slices.ContainsFunc(d.Orders, func(o ledger.Order) bool {
			lost, is := o.(ledger.ReportLostBatch)
			return is && lost.Job == m.job.ID && lost.Batch == x.Batch
		})
		for r := original.From; r < original.To; r++ {
			if item := &m.items[r]; isLost && r < x.Range.To {
				item.losses++
				item.lossesInRow++
			} else {
				item.lossesInRow = 0
			}
		}
		// A lease may expire in the step that delivers its outcome, which then comes too late to count.
		for _, o := range reported.Outcomes {
			if model.FenceFromProto(o.Fence) == x.Fence && !isLost {
				m.noteOutcome(host, o)
			}
		}
	}
}

func (m *retryModel) noteOutcome(host string, o *workpb.Outcome) {
	if o.Failure == nil && o.EarlyStop.GetFailure() == nil {
		return
	}
	m.hasFailed[host] = true
	if o.Class == model.ClassDoneWithSkips { // no batch has failed, so none waits
		return
	}
	m.firstFailure = cmp.Or(m.firstFailure, m.w.now)
	if !o.Failure.GetFailedInvocation() && o.EarlyStop.GetFailure() == nil {
		return
	}
	failed := m.w.checker.failedItems[model.FenceFromProto(o.Fence)]
	item := &m.items[failed.record]
	item.failures += failed.starts
	item.failed = m.w.now
	item.firstFailed = cmp.Or(item.firstFailed, m.w.now)
	if !slices.Contains(item.hosts, host) {
		item.hosts = append(item.hosts, host)
	}
	item.owedExtra = m.whyNoStart(item) == "" && m.hasHealthyHost()
	// The extra attempt is a single call, unless it repeats a whole batch.
	if most := m.retries() + 2; item.failures > most && m.def.items != unstoppableBatch {
		m.w.checker.fail("item %d of job %d has failed %d times, want at most %d", failed.record, m.job.ID, item.failures, most)
	}
}

// hasHealthyHost reports whether a calm world has a ready worker on whose host nothing of the job has failed.
func (m *retryModel) hasHealthyHost() bool {
	return m.w.params.isCalm() && slices.ContainsFunc(m.leader.ledger.WorkerViews(0), func(k placement.WorkerView) bool {
		return k.IsReady() && !k.IsDiskFull && !m.hasFailed[k.Host]
	})
}

// whyNoStart returns the rule that forbids another start of an item, or "".
func (m *retryModel) whyNoStart(item *itemHistory) string {
	switch {
	case item.lossesInRow >= mostLosses:
		return "it has lost too many workers in a row"
	case item.failures <= m.retries():
		return ""
	case m.def.runsOnce():
		return "--retries 0 forbids the extra attempt"
	case item.failures > m.retries()+1:
		return "it has had its retries and its extra attempt"
	case len(item.hosts) > 1:
		return "it has had its retries, and has failed on several hosts"
	case !slices.ContainsFunc(m.w.workers, func(k *worker) bool { return k.host() != item.hosts[0] }):
		return "it has had its retries, and there is no other host"
	}
	return ""
}

// checkGrant checks that the items of a lease may start again, or may be given up.
func (m *retryModel) checkGrant(g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	if g.Lease.Kind == model.KindProcess {
		m.granted[model.FenceFromProto(g.Lease.Fence)] = r
	}
	for n := r.From; n < r.To; n++ {
		item := &m.items[n]
		switch g.Lease.Kind {
		case model.KindProcess:
			if rule := m.whyNoStart(item); rule != "" {
				m.w.checker.fail("item %d of job %d starts again, but %s: %+v", n, r.Job, rule, *item)
			}
			if slices.Equal(item.hosts, []string{m.w.hostOf(g.Worker)}) && m.w.now < item.firstFailed+hostWait && m.hasHealthyHost() {
				m.w.checker.fail("item %d of job %d returns to %s without waiting for a healthy host: %+v", n, r.Job, g.Worker, *item)
			}
		case model.KindDeadLetter:
			isOwedStart := item.failures <= m.retries() || item.owedExtra
			if m.w.params.isCalm() && isOwedStart && item.losses < mostLosses {
				m.w.checker.fail("item %d of job %d is given up, but is owed another attempt: %+v", n, r.Job, *item)
			}
		}
	}
}

// checkWaiting checks that no failed item waits beside an idle worker for longer than the policy allows. It tolerates
// one more lease period, because the end of a wait takes effect only at a heartbeat.
func (m *retryModel) checkWaiting() {
	n := m.overdueItem()
	awaitsPool := len(m.leader.ledger.Pools()) > 0 && m.w.now < m.firstFailure+poolWait
	if n < 0 || awaitsPool || !m.wastesWorker() {
		m.overdueSince = 0
		return
	}
	m.overdueSince = cmp.Or(m.overdueSince, m.w.now)
	if m.w.now-max(m.overdueSince, m.leader.thawed) > m.w.params.ledger.Fleet.LeaseDuration {
		m.w.checker.fail("item %d of job %d still waits beside an idle worker, %v after it failed: %v",
			n, m.job.ID, m.w.now-m.items[n].failed, m.leader.ledger.WaitReasons(m.job.ID))
	}
}

// overdueItem returns an item that failed more than hostWait ago and is neither done nor leased, or -1.
func (m *retryModel) overdueItem() int {
	for n, item := range m.items {
		if item.failures == 0 || m.w.now < item.failed+hostWait {
			continue
		}
		at := model.Position(n)
		isLeased := slices.ContainsFunc(m.leases, func(x placement.LeaseView) bool { return x.Range.From <= at && at < x.Range.To })
		if !isLeased && !m.job.Stages[1].DoneRanges.Overlaps(at, at+1) {
			return n
		}
	}
	return -1
}

// wastesWorker reports whether a worker is idle although no busy host is worth waiting for. A host with room justifies
// no wait, because the item would then be running there.
func (m *retryModel) wastesWorker() bool {
	// Full disks and the job's concurrency limit have their own rules.
	wasFull := func(k *worker) bool { return k.wasFull && m.w.now < max(k.diskFull.to, m.w.params.faultsEnd)+hostWait }
	limit := int(m.job.Settings.Limits.GetConcurrency())
	if slices.ContainsFunc(m.w.workers, wasFull) || limit > 0 && len(m.leases) >= limit {
		return false
	}
	workers := m.leader.ledger.WorkerViews(0)
	return slices.ContainsFunc(workers, func(idle placement.WorkerView) bool {
		worksOnStage := func(k placement.WorkerView) bool {
			at, hasWorked := m.workedAt[k.Host]
			return k.Host != idle.Host && k.LeaseCount > 0 && hasWorked && m.w.now < at+hostWait
		}
		return idle.IsReady() && idle.LeaseCount == 0 && idle.LeaseCredit > 0 && !slices.ContainsFunc(workers, worksOnStage)
	})
}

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
// on starts and on waiting apply in every world. The attempts that an item is owed are checked only in worlds without
// random faults, where the model sees every failure.

// These are the documented limits. They are repeated here so that a change to the ledger's constants is noticed.
const (
	defaultFunctionRetries     = 3
	maxConsecutiveWorkerLosses = 10
	maxWaitForHealthyHost      = time.Minute
	maxWaitForPoolWorker       = 5 * time.Minute
)

// retryModel is the history of a job's items under one leader, since the job was last reopened.
type retryModel struct {
	w                    *world
	leader               *leader
	job                  *state.Job
	def                  *jobDef
	factCountAtLastReset uint64 // the job's FactCountAtLastReset
	items                []itemHistory
	leases               []placement.LeaseView       // the job's leases after the previous decision
	grantedRanges        map[model.Fence]model.Range // those that this leader has granted, with their original ranges
	lastLeaseAtByHost    map[string]simTime          // when each host last held a lease
	hostsWithFailures    map[string]bool             // the hosts on which anything has failed
	firstFailureAt       simTime
	overdueSince         simTime // since when an item has waited without a reason; 0 if none does
}

// itemHistory is what has happened to one item.
type itemHistory struct {
	failureCount                             int      // failed calls or invocations, including the retries inside a worker
	failedHosts                              []string // where they have failed
	firstFailedAt, lastFailedAt              simTime
	isOwedExtraAttempt                       bool // its latest failure has entitled it to the extra attempt
	workerLossCount, consecutiveWorkerLosses int
	batchNumber                              uint32 // the batch of the item's last lease
}

// failedItem describes the item at which an attempt has failed.
type failedItem struct {
	recordIndex int
	startCount  int // how often the attempt has started it
}

// checkRetryPolicy updates the models of all live jobs of items after a decision, and checks the decision against them.
func (ck *checker) checkRetryPolicy(l *leader, e ledger.Event, d *ledger.Decision) {
	for _, j := range l.ledger.State().Jobs {
		if j.Phase.HasEnded() || j.Plan == nil || ck.w.jobDefForSpec(j.EncodedSpec).itemKind == 0 {
			continue
		}
		m := l.ensureRetryModel(j)
		m.recordEndedLeases(e, d)
		for _, o := range d.Orders {
			if g, is := o.(ledger.Grant); is && model.JobID(g.Lease.Range.Job) == j.ID {
				m.checkGrant(g)
			}
		}
		m.checkNoOverdueRetry()
	}
}

// ensureRetryModel returns the job's model, and starts a new one if the job has been retried or restarted.
func (l *leader) ensureRetryModel(j *state.Job) *retryModel {
	if m := l.retryModelsByJob[j.ID]; m == nil || m.factCountAtLastReset != j.FactCountAtLastReset {
		def := l.w.jobDefForSpec(j.EncodedSpec)
		l.retryModelsByJob[j.ID] = &retryModel{
			w: l.w, leader: l, job: j, def: def, factCountAtLastReset: j.FactCountAtLastReset, items: make([]itemHistory, def.recordCount),
			grantedRanges: map[model.Fence]model.Range{}, lastLeaseAtByHost: map[string]simTime{}, hostsWithFailures: map[string]bool{},
		}
	}
	return l.retryModelsByJob[j.ID]
}

// maxRetries returns how often a failed item is retried, not counting the extra attempt.
func (m *retryModel) maxRetries() int {
	switch attempts := int(m.def.settings.MaxAttempts); {
	case attempts > 0:
		return attempts - 1
	case m.def.itemKind == functionCalls:
		return defaultFunctionRetries
	}
	return 0
}

func (w *world) hostOfWorker(id model.WorkerID) string {
	return w.workers[slices.IndexFunc(w.workers, func(k *worker) bool { return k.id == id })].host()
}

// recordEndedLeases records the failures and losses of the leases that a decision has ended.
func (m *retryModel) recordEndedLeases(e ledger.Event, d *ledger.Decision) {
	earlier := m.leases
	m.leases = m.leader.ledger.JobLeaseViews(m.job.ID, math.MaxInt, 0)
	reported, _ := e.(ledger.OutcomesReported)
	for _, x := range earlier {
		host := m.w.hostOfWorker(x.Worker)
		m.lastLeaseAtByHost[host] = m.w.now
		original, isOwn := m.grantedRanges[x.Fence]
		if !isOwn || slices.ContainsFunc(m.leases, func(y placement.LeaseView) bool { return y.Fence == x.Fence }) {
			continue
		}
		delete(m.grantedRanges, x.Fence)

		// A lost lease counts against each item that it still covered. Any other end interrupts the series of losses.
		isLost := slices.ContainsFunc(d.Orders, func(o ledger.Order) bool {
			lost, is := o.(ledger.ReportLostBatch)
			return is && lost.Job == m.job.ID && lost.Batch == x.Batch
		})
		for r := original.From; r < original.To; r++ {
			item := &m.items[r]
			if item.batchNumber != x.Batch { // the limit applies to each batch, and a split makes new ones
				item.batchNumber = x.Batch
				item.consecutiveWorkerLosses = 0
			}
			if isLost && r < x.Range.To {
				item.workerLossCount++
				item.consecutiveWorkerLosses++
			} else {
				item.consecutiveWorkerLosses = 0
			}
		}

		// A lease may expire in the step that delivers its outcome, which then comes too late to count.
		for _, o := range reported.Outcomes {
			if model.FenceFromProto(o.Fence) == x.Fence && !isLost {
				m.recordOutcome(host, o)
			}
		}
	}
}

// recordOutcome counts a reported failure against its host and, if a single item has caused it, against that item.
func (m *retryModel) recordOutcome(host string, o *workpb.Outcome) {
	if o.Failure == nil && o.EarlyStop.GetFailure() == nil {
		return
	}
	m.hostsWithFailures[host] = true
	if o.Class == model.ClassDoneWithSkips { // no batch has failed, so none waits
		return
	}

	m.firstFailureAt = cmp.Or(m.firstFailureAt, m.w.now)
	if !o.Failure.GetFailedInvocation() && o.EarlyStop.GetFailure() == nil {
		return
	}

	failed := m.w.checker.failedItemByFence[model.FenceFromProto(o.Fence)]
	item := &m.items[failed.recordIndex]
	item.failureCount += failed.startCount
	item.lastFailedAt = m.w.now
	item.firstFailedAt = cmp.Or(item.firstFailedAt, m.w.now)
	if !slices.Contains(item.failedHosts, host) {
		item.failedHosts = append(item.failedHosts, host)
	}
	item.isOwedExtraAttempt = m.reasonItemMayNotStart(item) == "" && m.hasHealthyHost()

	// An item gets its first start, its retries and one extra attempt. The extra attempt is a single call, unless it
	// repeats a whole batch.
	if limit := m.maxRetries() + 2; item.failureCount > limit && m.def.itemKind != unstoppableBatch {
		m.w.checker.reportViolation("item %d of job %d has failed %d times, want at most %d", failed.recordIndex, m.job.ID, item.failureCount, limit)
	}
}

// hasHealthyHost reports whether a world without random faults has a ready worker on whose host nothing of the job has
// failed.
func (m *retryModel) hasHealthyHost() bool {
	return m.w.params.hasNoFaultPeriod() && slices.ContainsFunc(m.leader.ledger.WorkerViews(0), func(k placement.WorkerView) bool {
		return k.IsReady() && !k.IsDiskFull && !m.hostsWithFailures[k.Host]
	})
}

// reasonItemMayNotStart returns the rule that forbids another start of an item, or "".
func (m *retryModel) reasonItemMayNotStart(item *itemHistory) string {
	switch {
	case item.consecutiveWorkerLosses >= maxConsecutiveWorkerLosses:
		return "it has lost too many workers in a row"
	case item.failureCount <= m.maxRetries():
		return ""
	case m.def.forbidsRetries():
		return "--retries 0 forbids the extra attempt"
	case item.failureCount > m.maxRetries()+1:
		return "it has had its retries and its extra attempt"
	case len(item.failedHosts) > 1:
		return "it has had its retries, and has failed on several hosts"
	case !slices.ContainsFunc(m.w.workers, func(k *worker) bool { return k.host() != item.failedHosts[0] }):
		return "it has had its retries, and there is no other host"
	}
	return ""
}

// checkGrant checks that the items of a lease may start again, or may be given up.
func (m *retryModel) checkGrant(g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	if g.Lease.Kind == model.KindProcess {
		m.grantedRanges[model.FenceFromProto(g.Lease.Fence)] = r
	}
	for n := r.From; n < r.To; n++ {
		item := &m.items[n]
		switch g.Lease.Kind {
		case model.KindProcess:
			if rule := m.reasonItemMayNotStart(item); rule != "" {
				m.w.checker.reportViolation("item %d of job %d starts again, but %s: %+v", n, r.Job, rule, *item)
			}
			if slices.Equal(item.failedHosts, []string{m.w.hostOfWorker(g.Worker)}) &&
				m.w.now < item.firstFailedAt+maxWaitForHealthyHost && m.hasHealthyHost() {
				m.w.checker.reportViolation("item %d of job %d returns to %s without waiting for a healthy host: %+v", n, r.Job, g.Worker, *item)
			}
		case model.KindDeadLetter:
			isOwedStart := item.failureCount <= m.maxRetries() || item.isOwedExtraAttempt
			if m.w.params.hasNoFaultPeriod() && isOwedStart && item.workerLossCount < maxConsecutiveWorkerLosses {
				m.w.checker.reportViolation("item %d of job %d is given up, but is owed another attempt: %+v", n, r.Job, *item)
			}
		}
	}
}

// checkNoOverdueRetry checks that no failed item waits beside an idle worker for longer than the policy allows. It
// tolerates one more lease period, because the end of a wait takes effect only at a heartbeat.
func (m *retryModel) checkNoOverdueRetry() {
	n := m.findOverdueItem()
	awaitsPool := len(m.leader.ledger.Pools()) > 0 && m.w.now < m.firstFailureAt+maxWaitForPoolWorker
	if n < 0 || awaitsPool || !m.hasNeedlesslyIdleWorker() {
		m.overdueSince = 0
		return
	}
	m.overdueSince = cmp.Or(m.overdueSince, m.w.now)
	if m.w.now-max(m.overdueSince, m.leader.thawedAt) > m.w.params.ledger.Fleet.LeaseDuration {
		m.w.checker.reportViolation("item %d of job %d still waits beside an idle worker, %v after it failed: %v",
			n, m.job.ID, m.w.now-m.items[n].lastFailedAt, m.leader.ledger.WaitReasons(m.job.ID))
	}
}

// findOverdueItem returns an item that failed more than maxWaitForHealthyHost ago and is neither done nor leased, or
// -1.
func (m *retryModel) findOverdueItem() int {
	for n, item := range m.items {
		if item.failureCount == 0 || m.w.now < item.lastFailedAt+maxWaitForHealthyHost {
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

// hasNeedlesslyIdleWorker reports whether a worker is idle although no busy host is worth waiting for. A host with a
// free slot justifies no wait, because the item would then be running there.
func (m *retryModel) hasNeedlesslyIdleWorker() bool {
	// Full disks and the job's concurrency limit have their own rules.
	wasFull := func(k *worker) bool {
		return k.hadFullDisk && m.w.now < max(k.diskFullPeriod.to, m.w.params.faultsEndAt)+maxWaitForHealthyHost
	}
	limit := int(m.job.Settings.Limits.GetConcurrency())
	if slices.ContainsFunc(m.w.workers, wasFull) || limit > 0 && len(m.leases) >= limit {
		return false
	}

	workers := m.leader.ledger.WorkerViews(0)
	return slices.ContainsFunc(workers, func(idle placement.WorkerView) bool {
		worksOnStage := func(k placement.WorkerView) bool {
			at, hasWorked := m.lastLeaseAtByHost[k.Host]
			return k.Host != idle.Host && k.LeaseCount > 0 && hasWorked && m.w.now < at+maxWaitForHealthyHost
		}
		return idle.IsReady() && idle.LeaseCount == 0 && idle.LeaseCredit > 0 && !slices.ContainsFunc(workers, worksOnStage)
	})
}

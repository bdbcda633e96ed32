package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A step's rate limit applies to the whole cluster, so the ledger enforces it centrally, in two parts:
//
//   - A rateLimiter paces the calls. A worker requests permits before it calls the user's code, and the limiter
//     grants one permit per interval, in the order of the requests.
//   - A leaseThrottle limits the stage's leases, so that calls that wait for permits don't occupy the whole fleet.

// RateBurstWindow is how much unused time a rate limit can save up for later calls. It makes up for the round trips to
// the workers, and it bounds the size of a burst.
const RateBurstWindow = 40 * time.Millisecond

// rateLimiter enforces a step's rate limit by handing out permits for calls. A worker must use a permit immediately. So
// no worker owns a part of the rate, and a dead or slow worker doesn't affect the other workers.
type rateLimiter struct {
	interval        time.Duration      // the time between two calls; 0 if the step has no rate limit
	nextPermitAt    model.Time         // when the next permit is due
	pendingRequests []PermitsRequested // unanswered requests, oldest first; at most one per worker
}

// initRateLimiters sets up the rate limit of each of the job's steps.
func (j *job) initRateLimiters() {
	j.stepRateLimiters = make([]rateLimiter, len(j.stepLimits))
	for step, limits := range j.stepLimits {
		j.stepRateLimiters[step].interval = jobspec.IntervalBetweenCalls(limits.GetRate())
	}
}

// reviseRateLimiters applies a job's changed rates. The next permit is due one new interval after the last one, so that
// nobody waits out the old interval.
func (l *Ledger) reviseRateLimiters(job *job) {
	for step, limits := range job.stepLimits {
		limiter := &job.stepRateLimiters[step]
		interval := jobspec.IntervalBetweenCalls(limits.GetRate())
		if interval == limiter.interval {
			continue
		}
		limiter.nextPermitAt = limiter.nextPermitAt.Add(interval - limiter.interval)
		limiter.interval = interval
		l.grantDueRateLimitPermits(job, uint32(step))
	}
}

// delayFirstPermits delays a new leader's first permits, because the previous leader may have just granted permits.
func (j *job) delayFirstPermits(now model.Time) {
	for step, r := range j.stepRateLimiters {
		j.stepRateLimiters[step].nextPermitAt = now.Add(r.interval)
	}
}

// rateLimiterForStep returns the rate limiter of a step, or nil if it has none.
func (j *job) rateLimiterForStep(step uint32) *rateLimiter {
	if step >= uint32(len(j.stepRateLimiters)) || j.stepRateLimiters[step].interval == 0 {
		return nil
	}
	return &j.stepRateLimiters[step]
}

// stageContainingStep returns the open stage that contains a step, or the oldest open stage if none does.
func (j *job) stageContainingStep(step uint32) *stage {
	i := slices.IndexFunc(j.openStages, func(stage *stage) bool { return stage.hasStep(step) })
	return j.openStages[max(i, 0)]
}

// hasStep reports whether the stage contains the step with the given number. A stage without a program or function
// counts as containing step 0.
func (s *stage) hasStep(step uint32) bool {
	if len(s.userSteps) == 0 {
		return step == 0
	}
	return slices.ContainsFunc(s.userSteps, func(userStep *workpb.Step) bool { return userStep.JobStage == step })
}

// handlePermitsRequested queues a worker's request for permits. If the worker already has a request in the queue, the
// new request takes over its place. The step may have no rate, because a batch that started before an update removed the
// rate keeps asking.
func (l *Ledger) handlePermitsRequested(e PermitsRequested) {
	job := l.liveJobs[e.Job]
	if job == nil || e.Step >= uint32(len(job.stepRateLimiters)) {
		return
	}
	if !l.hasJobLeaseOn(job, l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session)) {
		return
	}

	limiter := &job.stepRateLimiters[e.Step]
	isFromSameWorker := func(request PermitsRequested) bool { return request.Worker == e.Worker }
	if i := slices.IndexFunc(limiter.pendingRequests, isFromSameWorker); i >= 0 {
		limiter.pendingRequests[i] = e
		return
	}
	limiter.pendingRequests = append(limiter.pendingRequests, e)
	if len(limiter.pendingRequests) > 1 {
		return // a timer is already set for the earlier requests
	}

	// Round the burst window down to whole intervals, so that with a low rate, calls are always a full interval apart.
	limiter.nextPermitAt = max(limiter.nextPermitAt, l.now.Add(-RateBurstWindow.Truncate(limiter.interval)))
	l.grantDueRateLimitPermits(job, e.Step)
}

// grantDueRateLimitPermits grants the permits that are due to the queued requests, in order. It sets a timer for the
// remaining requests.
func (l *Ledger) grantDueRateLimitPermits(limited *job, step uint32) {
	limiter := &limited.stepRateLimiters[step]
	limiter.nextPermitAt = max(limiter.nextPermitAt, l.now.Add(-RateBurstWindow))

	for limiter.hasWaitingCall() && (limiter.interval == 0 || limiter.nextPermitAt <= l.now) {
		request := limiter.pendingRequests[0]
		limiter.pendingRequests = limiter.pendingRequests[1:]
		if !l.hasJobLeaseOn(limited, l.fleet.GetIfSessionIsCurrent(request.Worker, request.Session)) {
			continue
		}

		calls := limiter.permitsToGrant(request.Calls, l.now)
		limiter.nextPermitAt = limiter.nextPermitAt.Add(time.Duration(calls) * limiter.interval)
		limited.stageContainingStep(step).permittedCallsByStep[step] += calls
		l.emit(PermitCalls{Worker: request.Worker, Session: request.Session, Job: limited.ID, Step: step, Calls: calls})
	}

	if limiter.hasWaitingCall() {
		l.setJobTimer(limited, limiter.nextPermitAt, func(job *job) { l.grantDueRateLimitPermits(job, step) })
	}
}

// permitsToGrant returns how many permits a request receives now, provided that at least one is due.
func (r *rateLimiter) permitsToGrant(requested int, now model.Time) int {
	if r.interval == 0 {
		return requested
	}

	due := 1 + int(now.Sub(r.nextPermitAt)/r.interval)
	calls := min(requested, due)
	// If no other worker is waiting, grant some spare permits too. They save round trips when the function is fast.
	if !r.hasWaitingCall() {
		calls += (due - calls) / 2
	}
	return calls
}

// leaseThrottle limits a stage with a rate to the leases that the rate can keep busy, because a call that waits for a
// permit holds its slot. The limit starts at one lease. It rises whenever a permit goes unused, and falls whenever a
// lease ends while another call is waiting. For example, calls of 5 s at one call per second gain a lease each second,
// until the first call ends and its slot can use the next permit.
type leaseThrottle struct {
	limiters           []*rateLimiter // those of the stage's steps; without any, the stage is never throttled
	extraLeasesAllowed int            // how many leases the stage may have besides its first
	// nextLimitIncreaseAt is the earliest time at which the limit may rise again, which gives the newest lease one
	// interval to ask for its permit. It is 0 until that lease is granted.
	nextLimitIncreaseAt model.Time
	timerFiresAt        model.Time // when tryRelaxLeaseThrottle's latest timer fires
}

// initLeaseThrottle finds the rate limiters that apply to a stage.
func (s *stage) initLeaseThrottle() {
	s.leaseThrottle = leaseThrottle{}
	for _, step := range s.userSteps {
		if r := s.job.rateLimiterForStep(step.JobStage); r != nil && s.runsPlanSteps() {
			s.leaseThrottle.limiters = append(s.leaseThrottle.limiters, r)
		}
	}
}

// slotHoldingLeaseCount counts the stage's leases, apart from slot sharers.
func (s *stage) slotHoldingLeaseCount() int {
	if s.sharesSlots() {
		return len(s.slotOwnerLeases)
	}
	return s.leaseCount
}

// isThrottledByRateLimit reports whether the stage has all the slots that its rates need. A stream always needs its
// driver.
func (s *stage) isThrottledByRateLimit() bool {
	if len(s.leaseThrottle.limiters) == 0 || (s.role == roleStream && s.driverLease() == nil) {
		return false
	}
	return s.slotHoldingLeaseCount() > s.leaseThrottle.extraLeasesAllowed
}

func (r *rateLimiter) hasWaitingCall() bool { return len(r.pendingRequests) > 0 }

// nextPermitCountsAsUnusedAt returns when a permit counts as unused, unless another call asks for it first. At a high
// rate, permits become due while a worker's next request is still on its way, so that request gets half of the burst
// window to arrive.
func (r *rateLimiter) nextPermitCountsAsUnusedAt() model.Time {
	at := r.nextPermitAt.Add(RateBurstWindow.Truncate(r.interval) / 2)
	if r.hasWaitingCall() {
		return at.Add(r.interval)
	}
	return at
}

// tryRelaxLeaseThrottle allows a throttled stage one more lease if each of its rates has an unused permit. Otherwise it
// sets a timer to check again.
func (l *Ledger) tryRelaxLeaseThrottle(stage *stage) {
	throttle := &stage.leaseThrottle
	isNewLease := throttle.nextLimitIncreaseAt == 0
	for _, r := range throttle.limiters {
		throttle.nextLimitIncreaseAt = max(throttle.nextLimitIncreaseAt, r.nextPermitCountsAsUnusedAt())
		if isNewLease {
			throttle.nextLimitIncreaseAt = max(throttle.nextLimitIncreaseAt, l.now.Add(r.interval))
		}
	}

	if throttle.nextLimitIncreaseAt <= l.now {
		throttle.extraLeasesAllowed = stage.slotHoldingLeaseCount()
		throttle.nextLimitIncreaseAt = 0
		l.needsOfferToAllWorkers = true
	} else if throttle.timerFiresAt <= l.now {
		throttle.timerFiresAt = throttle.nextLimitIncreaseAt
		l.setJobTimer(stage.job, throttle.timerFiresAt, l.requeueJob)
	}
}

// tryTightenLeaseThrottle is called when a lease has ended. If a call is already waiting for the next permit, it
// prevents the lease from being replaced.
func (s *stage) tryTightenLeaseThrottle() {
	if slices.ContainsFunc(s.leaseThrottle.limiters, (*rateLimiter).hasWaitingCall) {
		s.leaseThrottle.extraLeasesAllowed = max(s.slotHoldingLeaseCount()-1, 0)
	}
}

// hasJobLeaseOn reports whether a job has a lease on a worker. The worker may be nil.
func (l *Ledger) hasJobLeaseOn(job *job, worker *workers.Worker) bool {
	belongsToJob := func(lease *lease) bool { return lease.batch.stage.job == job }
	return worker != nil && slices.ContainsFunc(l.loadsByWorker[worker].leases, belongsToJob)
}

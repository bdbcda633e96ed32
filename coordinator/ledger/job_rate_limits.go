package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// RateSlack is how much unused time a rate limit can save up for later calls. It makes up for the round trips to
// the workers, and it bounds the size of a burst.
const RateSlack = 40 * time.Millisecond

// rate enforces a step's rate limit by handing out permits for calls. A worker must use a permit immediately. So
// no worker owns a part of the rate, and a dead or slow worker doesn't affect the other workers.
type rate struct {
	interval time.Duration  // the time between two calls; 0 if the step has no rate limit
	next     model.Time     // when the next permit is due
	asks     []PermitsAsked // unanswered requests, oldest first; at most one per worker
}

// startRates sets up the rate limit of each of the job's steps.
func (j *job) startRates() {
	j.rates = make([]rate, len(j.limits))
	for step, limits := range j.limits {
		j.rates[step].interval = jobspec.Interval(limits.GetRate())
	}
}

// inheritRates delays a new leader's first permits, because the previous leader may have just granted permits.
func (j *job) inheritRates(now model.Time) {
	for step, r := range j.rates {
		j.rates[step].next = now.Add(r.interval)
	}
}

// rateOf returns the rate of a step, or nil if it has none.
func (j *job) rateOf(step uint32) *rate {
	if step >= uint32(len(j.rates)) || j.rates[step].interval == 0 {
		return nil
	}
	return &j.rates[step]
}

// stageOfStep returns the open stage that contains a step, or the oldest open stage if none does.
func (j *job) stageOfStep(step uint32) *stage {
	return j.openStages[max(slices.IndexFunc(j.openStages, func(stage *stage) bool { return stage.hasStep(step) }), 0)]
}

// hasStep reports whether the stage contains the step with the given number. A stage without a program or function
// counts as containing step 0.
func (s *stage) hasStep(step uint32) bool {
	return step == 0 && len(s.steps) == 0 || slices.ContainsFunc(s.steps, func(s *workpb.Step) bool { return s.JobStage == step })
}

// permitsAsked queues a worker's request for permits. If the worker already has a request in the queue, the new
// request takes over its place.
func (l *Ledger) permitsAsked(e PermitsAsked) {
	job := l.jobs[e.Job]
	if job == nil || job.rateOf(e.Step) == nil || !l.runsOn(job, l.fleet.GetInSession(e.Worker, e.Session)) {
		return
	}
	r := job.rateOf(e.Step)
	if i := slices.IndexFunc(r.asks, func(a PermitsAsked) bool { return a.Worker == e.Worker }); i >= 0 {
		r.asks[i] = e
		return
	}
	// If other requests are queued, a timer is already set for them.
	r.asks = append(r.asks, e)
	if len(r.asks) == 1 {
		// Round the slack down to whole intervals, so that with a low rate, calls are always a full interval
		// apart.
		r.next = max(r.next, l.now.Add(-RateSlack.Truncate(r.interval)))
		l.permit(job, e.Step)
	}
}

// permit grants the permits that are due to the queued requests, in order. It sets a timer for the remaining
// requests.
func (l *Ledger) permit(limited *job, step uint32) {
	r := &limited.rates[step]
	r.next = max(r.next, l.now.Add(-RateSlack))
	for ; len(r.asks) > 0 && r.next <= l.now; r.asks = r.asks[1:] {
		ask := r.asks[0]
		if !l.runsOn(limited, l.fleet.GetInSession(ask.Worker, ask.Session)) {
			continue
		}
		due := 1 + int(l.now.Sub(r.next)/r.interval)
		calls := min(ask.Calls, due)
		// If no other worker is waiting, grant some spare permits too. They save round trips when the function is
		// fast.
		if len(r.asks) == 1 {
			calls += (due - calls) / 2
		}
		r.next = r.next.Add(time.Duration(calls) * r.interval)
		limited.stageOfStep(step).permits[step] += calls
		l.order(Permit{ask.Worker, ask.Session, limited.ID, step, calls})
	}
	if len(r.asks) > 0 {
		l.scheduleJob(limited, r.next, func(job *job) { l.permit(job, step) })
	}
}

// throttle limits a stage with a rate to the leases that the rate can keep busy, because a call that waits for a
// permit holds its slot. The limit starts at one lease. It rises whenever a permit goes unused, and falls whenever a
// lease ends while another call is waiting. For example, calls of 5 s at one call per second gain a lease each second,
// until the first call ends and its slot can use the next permit.
type throttle struct {
	rates       []*rate // the rates of the stage's steps; without any, the stage is never throttled
	extraLeases int     // how many leases the stage may have besides its first
	// raiseAt is the earliest time at which the limit may rise again, which gives the newest lease one interval to ask
	// for its permit. It is 0 until that lease is granted.
	raiseAt model.Time
	timerAt model.Time // when tryRaiseLeaseLimit's latest timer fires
}

// startThrottle finds the rates that apply to a stage.
func (s *stage) startThrottle() {
	for _, step := range s.steps {
		if r := s.job.rateOf(step.JobStage); r != nil && s.runsSteps() {
			s.throttle.rates = append(s.throttle.rates, r)
		}
	}
}

// leasesWithSlots counts the stage's leases, apart from slot sharers.
func (s *stage) leasesWithSlots() int {
	if s.shared() {
		return len(s.slotOwners)
	}
	return s.leases
}

// isThrottled reports whether the stage has all the slots that its rates need. A stream always needs its driver.
func (s *stage) isThrottled() bool {
	if len(s.throttle.rates) == 0 || s.role == roleStream && s.driver() == nil {
		return false
	}
	return s.leasesWithSlots() > s.throttle.extraLeases
}

// hasWaitingCall reports whether a call waits for a permit.
func (r *rate) hasWaitingCall() bool { return len(r.asks) > 0 }

// unusedAt returns when a permit counts as unused, unless another call asks for it first. At a high rate, permits
// become due while a worker's next request is still on its way, so that request gets half of the slack to arrive.
func (r *rate) unusedAt() model.Time {
	at := r.next.Add(RateSlack.Truncate(r.interval) / 2)
	if r.hasWaitingCall() {
		return at.Add(r.interval)
	}
	return at
}

// tryRaiseLeaseLimit allows a throttled stage one more lease if each of its rates has an unused permit. Otherwise it sets
// a timer to check again.
func (l *Ledger) tryRaiseLeaseLimit(stage *stage) {
	t := &stage.throttle
	isNewLease := t.raiseAt == 0
	for _, r := range t.rates {
		t.raiseAt = max(t.raiseAt, r.unusedAt())
		if isNewLease {
			t.raiseAt = max(t.raiseAt, l.now.Add(r.interval))
		}
	}

	if t.raiseAt <= l.now {
		t.extraLeases = stage.leasesWithSlots()
		t.raiseAt = 0
		l.newWork = true
	} else if t.timerAt <= l.now {
		t.timerAt = t.raiseAt
		l.scheduleJob(stage.job, t.timerAt, l.requeue)
	}
}

// tryLowerLeaseLimit is called when a lease has ended. If a call is already waiting for the next permit, it prevents the
// lease from being replaced.
func (s *stage) tryLowerLeaseLimit() {
	if slices.ContainsFunc(s.throttle.rates, (*rate).hasWaitingCall) {
		s.throttle.extraLeases = max(s.leasesWithSlots()-1, 0)
	}
}

// runsOn reports whether a job has a lease on a worker. The worker may be nil.
func (l *Ledger) runsOn(job *job, worker *workers.Worker) bool {
	return worker != nil && slices.ContainsFunc(l.loads[worker].leases, func(lease *lease) bool { return lease.batch.stage.job == job })
}

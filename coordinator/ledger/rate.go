package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// RateSlack is the most unused time that a job's rate makes up for. It hides the round trips to the
// workers, and it bounds a burst.
const RateSlack = 40 * time.Millisecond

// rate hands out the permits for a job's calls. A permit is valid only at once, so a worker owns no
// part of the rate, and its death or delay changes nothing for the others.
type rate struct {
	interval time.Duration  // between two calls; 0 if the job has no rate
	next     plan.Time      // when the next permit is due
	asks     []PermitsAsked // unanswered, at most one per worker, the oldest first
}

// inherit delays a new leader's first permit, because the previous leader may just have given one.
func (r *rate) inherit(now plan.Time) { r.next = now.Add(r.interval) }

// permitsAsked queues a worker's request. A repeated request keeps its place.
func (l *Ledger) permitsAsked(e PermitsAsked) {
	j := l.jobs[e.Job]
	if j == nil || j.rate.interval == 0 || !l.runsOn(j, l.fleet.Of(e.Worker, e.Session)) {
		return
	}
	r := &j.rate
	if i := slices.IndexFunc(r.asks, func(a PermitsAsked) bool { return a.Worker == e.Worker }); i >= 0 {
		r.asks[i] = e
		return
	}
	if r.asks = append(r.asks, e); len(r.asks) == 1 { // otherwise a timer is set
		r.next = max(r.next, l.now.Add(-RateSlack.Truncate(r.interval))) // a low rate keeps its full gaps
		l.permit(j)
	}
}

// permit answers requests in their order while permits are due, and sets a timer for the rest.
func (l *Ledger) permit(j *job) {
	r := &j.rate
	r.next = max(r.next, l.now.Add(-RateSlack))
	for ; len(r.asks) > 0 && r.next <= l.now; r.asks = r.asks[1:] {
		ask := r.asks[0]
		if !l.runsOn(j, l.fleet.Of(ask.Worker, ask.Session)) {
			continue
		}
		due := 1 + int(l.now.Sub(r.next)/r.interval)
		calls := min(ask.Calls, due)
		if len(r.asks) == 1 { // spare permits save a fast function its round trips
			calls += (due - calls) / 2
		}
		r.next = r.next.Add(time.Duration(calls) * r.interval)
		j.oldest().permits += calls
		l.order(Permit{ask.Worker, ask.Session, j.ID, calls})
	}
	if len(r.asks) > 0 {
		l.scheduleJob(j, r.next, l.permit)
	}
}

// runsOn reports whether a job has a lease on a worker, which may be nil.
func (l *Ledger) runsOn(j *job, w *workers.Worker) bool {
	return w != nil && slices.ContainsFunc(l.loads[w].leases, func(x *lease) bool { return x.task.work.job == j })
}

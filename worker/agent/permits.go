package agent

import (
	"context"
	"slices"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// spareLife is how long a permit stays valid if no call is waiting for it. Keeping permits for longer would allow
// a burst of calls above the rate.
const spareLife = 50 * time.Millisecond

// permits is the worker's side of one step's rate limit. Each call needs a permit from the leader, so no
// call starts without a leader. While calls wait, one request for permits is outstanding.
type permits struct {
	waiting []chan struct{} // one channel per waiting call, oldest first; closed to start the call
	spare   int
	expires time.Time // when the spare permits expire
}

func (k *knownJob) permitsOf(step uint32) *permits {
	if k.permits[step] == nil {
		k.permits[step] = &permits{}
	}
	return k.permits[step]
}

// take requests a permit for a call. If a spare permit is available, it closes the channel granted at once.
// Otherwise it queues the call. It reports whether the caller must ask the leader for more permits.
func (p *permits) take(granted chan struct{}, now time.Time) (ask bool) {
	if p.spare > 0 && now.Before(p.expires) {
		p.spare--
		close(granted)
		return false
	}
	p.waiting = append(p.waiting, granted)
	return len(p.waiting) == 1
}

// add gives newly received permits to the waiting calls, and keeps the rest as spares.
func (p *permits) add(calls int, now time.Time) {
	n := min(calls, len(p.waiting))
	for _, granted := range p.waiting[:n] {
		close(granted)
	}
	p.waiting = p.waiting[n:]
	p.spare = calls - n
	p.expires = now.Add(spareLife)
}

// permit waits until a step's rate allows one more call.
func (a *Agent) permit(ctx context.Context, job uint64, step uint32) error {
	granted := make(chan struct{})
	a.post(func() {
		// If the job is unknown, don't queue the call. The job's leases have been revoked, so ctx will end the
		// wait.
		if k := a.known[job]; k != nil && k.permitsOf(step).take(granted, time.Now()) {
			a.askStepPermits(job, step)
		}
	})
	select {
	case <-granted:
		return nil
	case <-ctx.Done():
	}
	a.post(func() {
		if k := a.known[job]; k != nil {
			p := k.permitsOf(step)
			p.waiting = slices.DeleteFunc(p.waiting, func(c chan struct{}) bool { return c == granted })
		}
	})
	return context.Cause(ctx)
}

// askPermits asks the leader for permits for all of a job's waiting calls.
func (a *Agent) askPermits(job uint64) {
	for step := range a.known[job].permits {
		a.askStepPermits(job, step)
	}
}

func (a *Agent) askStepPermits(job uint64, step uint32) {
	if n := len(a.known[job].permitsOf(step).waiting); n > 0 && a.machine.Attached() {
		a.link.queue(func(r *workpb.SessionRequest) {
			r.Permits = append(r.Permits, &workpb.Permits{Job: job, Step: step, Calls: uint32(n)})
		})
	}
}

// receivePermits hands out the permits in a message, and requests more for the calls that still wait. It also
// repeats the request after an attach or a grant. An earlier request may have been lost, either because its
// session ended or because the job had no lease on this worker.
func (a *Agent) receivePermits(r *workpb.SessionResponse) {
	for _, p := range r.GetPermits() {
		if k := a.known[p.GetJob()]; k != nil {
			k.permitsOf(p.GetStep()).add(int(p.GetCalls()), time.Now())
			a.askStepPermits(p.GetJob(), p.GetStep())
		}
	}
	if r.GetAttached() != nil {
		for job := range a.known {
			a.askPermits(job)
		}
	}
	for _, grant := range r.GetGrants() {
		if job := grant.GetRange().GetJob(); a.known[job] != nil {
			a.askPermits(job)
		}
	}
}

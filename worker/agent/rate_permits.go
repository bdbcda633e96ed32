package agent

import (
	"context"
	"slices"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A step's rate limit applies to the whole cluster, so the leader enforces it by granting permits, one for each call.
// A call queues in awaitRatePermit, the worker requests as many permits as it has waiting calls, and
// handleRatePermits starts those calls in order as the permits arrive.

// sparePermitTTL is how long a permit stays valid if no call is waiting for it. Keeping permits for longer would allow
// a burst of calls above the rate.
const sparePermitTTL = 50 * time.Millisecond

// ratePermits is the worker's side of one step's rate limit. Each call needs a permit from the leader, so no
// call starts without a leader. While calls wait, one request for permits is outstanding.
type ratePermits struct {
	waitingCalls          []chan struct{} // one channel per waiting call, oldest first; closed to start the call
	unusedPermitCount     int             // permits that arrived when no call was waiting for them
	unusedPermitsExpireAt time.Time
}

func (j *jobState) getOrCreateRatePermits(step uint32) *ratePermits {
	if j.ratePermitsByStep[step] == nil {
		j.ratePermitsByStep[step] = &ratePermits{}
	}
	return j.ratePermitsByStep[step]
}

// takePermitOrEnqueue requests a permit for a call. If an unused permit is available, it closes the channel granted at
// once. Otherwise it queues the call. It reports whether the caller must ask the leader for more permits.
func (p *ratePermits) takePermitOrEnqueue(granted chan struct{}, now time.Time) (mustRequest bool) {
	if p.unusedPermitCount > 0 && now.Before(p.unusedPermitsExpireAt) {
		p.unusedPermitCount--
		close(granted)
		return false
	}
	p.waitingCalls = append(p.waitingCalls, granted)
	return len(p.waitingCalls) == 1
}

// distributePermits gives newly received permits to the waiting calls, and keeps the rest for later calls.
func (p *ratePermits) distributePermits(calls int, now time.Time) {
	n := min(calls, len(p.waitingCalls))
	for _, granted := range p.waitingCalls[:n] {
		close(granted)
	}
	p.waitingCalls = p.waitingCalls[n:]
	p.unusedPermitCount = calls - n
	p.unusedPermitsExpireAt = now.Add(sparePermitTTL)
}

// awaitRatePermit waits until a step's rate allows one more call.
func (a *Agent) awaitRatePermit(ctx context.Context, job uint64, step uint32) error {
	granted := make(chan struct{})
	a.runLocked(func() {
		state := a.jobsByNumber[job]
		if state == nil {
			return // the job's leases have been revoked, so ctx will end the wait
		}
		mustRequest := state.getOrCreateRatePermits(step).takePermitOrEnqueue(granted, time.Now())
		if mustRequest {
			a.requestStepPermits(job, step)
		}
	})

	select {
	case <-granted:
		return nil
	case <-ctx.Done():
	}

	// The call was cancelled, so remove it from the queue.
	a.runLocked(func() {
		if state := a.jobsByNumber[job]; state != nil {
			p := state.getOrCreateRatePermits(step)
			p.waitingCalls = slices.DeleteFunc(p.waitingCalls, func(c chan struct{}) bool { return c == granted })
		}
	})
	return context.Cause(ctx)
}

// requestJobPermits asks the leader for permits for all of a job's waiting calls.
func (a *Agent) requestJobPermits(job uint64) {
	for step := range a.jobsByNumber[job].ratePermitsByStep {
		a.requestStepPermits(job, step)
	}
}

func (a *Agent) requestStepPermits(job uint64, step uint32) {
	calls := len(a.jobsByNumber[job].getOrCreateRatePermits(step).waitingCalls)
	if calls == 0 || !a.sessionMachine.IsAttached() {
		return
	}
	a.sessionConn.addToUnsentRequest(func(r *workpb.SessionRequest) {
		r.PermitRequests = append(r.PermitRequests, &workpb.RatePermits{Job: job, Step: step, Calls: uint32(calls)})
	})
}

// handleRatePermits hands out the permits in a message, and requests more for the calls that still wait. It also
// repeats the request after an attach or a grant. An earlier request may have been lost, either because its
// session ended or because the job had no lease on this worker.
func (a *Agent) handleRatePermits(response *workpb.SessionResponse) {
	for _, p := range response.GetGrantedPermits() {
		if state := a.jobsByNumber[p.GetJob()]; state != nil {
			state.getOrCreateRatePermits(p.GetStep()).distributePermits(int(p.GetCalls()), time.Now())
			a.requestStepPermits(p.GetJob(), p.GetStep())
		}
	}

	if response.GetAttached() != nil {
		for job := range a.jobsByNumber {
			a.requestJobPermits(job)
		}
	}
	for _, grant := range response.GetGrants() {
		if job := grant.GetRange().GetJob(); a.jobsByNumber[job] != nil {
			a.requestJobPermits(job)
		}
	}
}

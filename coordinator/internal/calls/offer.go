package calls

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/resources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether a call may wait for a worker. A misspelt name should fail at once, whereas a restart, a
// rolling deploy or a failover should go unnoticed. So a call waits if a suitable worker is ready, or if one was ready
// or has attached within the grace period.

const (
	// gracePeriod is how long calls wait for a worker that has gone, that receives no bundles, or that has not opened
	// its stream. It also limits the wait for the previous leader's workers.
	gracePeriod = time.Minute
	// minOfferCheckInterval limits how often all offers are visited while many workers leave.
	minOfferCheckInterval = time.Second
	// maxListedFunctions is the most names in an error message.
	maxListedFunctions = 50
)

// offer is one function of one worker. It outlasts the worker's session until the end of its grace period.
type offer struct {
	function    *function
	worker      *worker // nil once the session has ended
	labels      map[string]string
	terms       *workpb.FunctionOffer // nil until the worker has opened a stream
	stream      *Stream               // nil unless one is open
	graceEndsAt model.Time            // valid while the offer is not usable
}

func (o *offer) isUsable() bool { return o.stream != nil && o.worker.state == Ready }

// obstacle is why an offer doesn't serve a call. If there are several offers, an error reports the highest obstacle,
// which belongs to the worker that comes closest.
type obstacle uint8

const (
	noWorker obstacle = iota
	lacksLabels
	excludesUser
	isKeyed
	hasNoStream
	isNotReady
	noObstacle
)

// checkTerms returns the obstacle that doesn't depend on the worker's present state.
func (o *offer) checkTerms(user string, labels map[string]string) obstacle {
	switch onlyFor := o.terms.GetOnlyFor(); {
	case !resources.ContainsLabels(o.labels, labels):
		return lacksLabels
	case len(onlyFor) > 0 && !slices.Contains(onlyFor, user):
		return excludesUser
	case o.terms != nil && o.terms.GetMaxItems() == 0:
		return isKeyed
	}
	return noObstacle
}

// findObstacle returns noObstacle if a worker is ready for a user's call. Otherwise, isInGrace says whether one is
// still expected. The function may be nil.
func (r *Router) findObstacle(f *function, user string, labels map[string]string) (highest obstacle, isInGrace bool) {
	if f == nil {
		return noWorker, false
	}
	for _, o := range f.offers {
		found := o.checkTerms(user, labels)
		if found == noObstacle {
			if o.isUsable() {
				return noObstacle, false
			}
			isInGrace = isInGrace || r.now < o.graceEndsAt
			found = isNotReady
			if o.worker != nil && o.worker.state == Ready {
				found = hasNoStream
			}
		}
		if o.worker != nil {
			highest = max(highest, found)
		}
	}
	return highest, isInGrace
}

// checkOffers returns nil if the calls of a queue may wait.
func (r *Router) checkOffers(key queueKey, labels map[string]string) *Refusal {
	found, isInGrace := r.findObstacle(r.functions[key.function], key.user, labels)
	switch {
	case found == noObstacle:
		return nil
	case r.isImpaired:
		return &Refusal{Impaired, fmt.Sprintf("no worker is ready for the function %q, and another coordinator may have taken over", key.function)}
	case isInGrace:
		return nil
	case found == isKeyed:
		return &Refusal{Invalid, fmt.Sprintf("the function %q combines values by key, so it can't be called: use it in a job", key.function)}
	case r.now < r.reconnectEndsAt:
		return nil
	}
	return &Refusal{NotOffered, explainObstacle(found, key, labels) + "; " + r.listFunctions(key.user)}
}

func explainObstacle(found obstacle, key queueKey, labels map[string]string) string {
	switch found {
	case lacksLabels:
		var pairs []string
		for _, name := range slices.Sorted(maps.Keys(labels)) {
			pairs = append(pairs, name+"="+labels[name])
		}
		return fmt.Sprintf("no worker that offers the function %q has the labels %s (see millrace workers)", key.function, strings.Join(pairs, ", "))
	case excludesUser:
		return fmt.Sprintf("the workers that offer the function %q don't accept calls from the user %q (see their --only-for)", key.function, key.user)
	case hasNoStream:
		return fmt.Sprintf("the workers that have the function %q don't serve calls: see their logs", key.function)
	case isNotReady:
		return fmt.Sprintf("the workers that offer the function %q are cordoned, draining or suspected (see millrace workers)", key.function)
	}
	return fmt.Sprintf("no worker offers the function %q", key.function)
}

// listFunctions names the functions that attached workers offer to a user.
func (r *Router) listFunctions(user string) string {
	var names []string
	for name, f := range r.functions {
		if found, isInGrace := r.findObstacle(f, user, nil); found == noObstacle || isInGrace && found >= hasNoStream {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		return "there is no function that you can call: start a worker with --function, or a Go worker that registers one"
	}

	slices.Sort(names)
	if extra := len(names) - maxListedFunctions; extra > 0 {
		names = append(names[:maxListedFunctions], fmt.Sprintf("and %d more", extra))
	}
	return "the functions that you can call are: " + strings.Join(names, ", ")
}

// refuseUnservedQueues ends the calls whose waiting items no worker is expected to take.
func (r *Router) refuseUnservedQueues(f *function) {
	for e := f.waitingQueues.Front(); e != nil; {
		q := e.Value.(*queue)
		e = e.Next()
		refusal := r.checkOffers(q.key, q.labels)
		for refusal != nil && q.element != nil {
			r.refuse(q.anyWaitingItem().call, refusal)
		}
	}
}

// AwaitWorkers says whether workers are expected to attach, as they are after a failover. Calls to unknown functions
// then wait, though no longer than the grace period.
func (r *Router) AwaitWorkers(now model.Time, areExpected bool) {
	r.now = now
	r.reconnectEndsAt = now
	if areExpected {
		r.reconnectEndsAt = now.Add(gracePeriod)
	}
	r.expireOffers()
	r.finishStep()
}

// SetImpaired says whether the leader is unable to notice that it was deposed, for example because its store fails.
// Ready workers keep serving calls. Other calls are refused without a grace period, because their workers may have
// moved to a new leader.
func (r *Router) SetImpaired(now model.Time, isImpaired bool) {
	r.now = now
	r.isImpaired = isImpaired
	r.expireOffers()
	r.finishStep()
}

// startGrace is called when an offer is new, or is about to become unusable.
func (r *Router) startGrace(o *offer) {
	o.graceEndsAt = r.now.Add(gracePeriod)
	r.scheduleOfferCheck(o.graceEndsAt)
	r.markOffersChanged(o.function)
}

func (r *Router) scheduleOfferCheck(at model.Time) {
	r.nextOfferCheckAt = min(r.nextOfferCheckAt, max(at, r.now.Add(minOfferCheckInterval)))
}

// expireOffers forgets the offers of workers that left long ago, and has all queues checked.
func (r *Router) expireOffers() {
	r.nextOfferCheckAt = model.Never
	if r.now < r.reconnectEndsAt {
		r.scheduleOfferCheck(r.reconnectEndsAt)
	}

	for _, f := range r.functions {
		for name, o := range f.offers {
			switch {
			case o.isUsable():
			case r.now < o.graceEndsAt:
				r.scheduleOfferCheck(o.graceEndsAt)
			case o.worker == nil:
				delete(f.offers, name)
			}
		}
		r.markOffersChanged(f)
	}
}

package python

import (
	"context"
	"math"
)

// wholeGate is the capacity of function.gate. A call normally holds one unit, so taking all of them waits for the
// running calls and holds back new ones.
const wholeGate = math.MaxInt32

// roleOf classifies a call for the given number of records. Retries are numbered from 1, and 0 is the first call.
func (t *talk) roleOf(records, retry int) callRole {
	switch rules := t.attempt.Calls.Rules(); {
	case rules.IsExtraAttempt, retry > 0 && retry >= rules.Retries:
		return roleLastRetry
	case retry > 0, records == 0:
		return roleIntermediate
	case records > 1 && t.options.GetBatches() && rules.Retries > 0:
		return roleIntermediate
	case records > 1 && t.options.GetBatches():
		return roleUnretriedBatch
	case rules.Probes:
		return roleProbe
	}
	return roleFirst
}

// admitCall prepares for a call by replacing the batch's process if it may be broken. The caller must call endCall after
// it has recorded the call's outcome.
//
// A shared process first finishes its running calls, whose success may still show that it is healthy. The old process
// always exits before its successor starts, because a GPU may not hold two models.
func (t *talk) admitCall(role callRole) (endCall func(), err error) {
	if !t.sharesProcess || t.alone {
		return func() {}, t.replaceIfBroken(role)
	}
	// Write the results first, so that a slow output never holds the gate.
	if err := t.passOn(); err != nil {
		return nil, err
	}

	if t.admitting.Acquire(t.ctx, 1) != nil {
		return nil, context.Cause(t.ctx)
	}
	defer t.admitting.Release(1)
	// Wait for an exclusive call to end, because its outcome affects the decision.
	if err := t.awaitGate(1); err != nil {
		return nil, err
	}
	if err := t.acquire(); err != nil {
		return nil, err
	}
	if t.shouldReplace(role) || t.gateUnits(role) == wholeGate {
		if err := t.awaitGate(wholeGate); err != nil {
			return nil, err
		}
		if err := t.replaceIfBroken(role); err != nil {
			return nil, err
		}
	}

	units := t.gateUnits(role)
	if t.gate.Acquire(t.ctx, units) != nil {
		return nil, context.Cause(t.ctx)
	}
	return func() { t.gate.Release(units) }, nil
}

// awaitGate waits until some units of the gate are free. They stay free while the caller holds t.admitting.
func (t *talk) awaitGate(units int64) error {
	if t.gate.Acquire(t.ctx, units) != nil {
		return context.Cause(t.ctx)
	}
	t.gate.Release(units)
	return nil
}

func (t *talk) gateUnits(role callRole) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.policy.shouldRunExclusively(role) {
		return wholeGate
	}
	return 1
}

func (t *talk) shouldReplace(role callRole) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.policy.shouldReplace(&t.process.health, role)
}

// replaceIfBroken leaves the batch with a process that is fit for a call. No call may be running in its current one.
func (t *talk) replaceIfBroken(role callRole) error {
	for {
		if err := t.acquire(); err != nil || !t.shouldReplace(role) {
			return err
		}
		t.mu.Lock()
		t.policy.recordReplacement(&t.process.health)
		t.mu.Unlock()

		t.stopping.Lock()
		t.process.retired.Store(true)
		t.process.Stop()
		t.stopping.Unlock()
	}
}

// isReplacing reports whether a process has been replaced since the last successful call.
func (t *talk) isReplacing() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.policy.replacements > 0
}

func (t *talk) processFailures() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.process.health.failures
}

// recordHealth passes the outcome of a request's calls to the replacement policy.
func (t *talk) recordHealth(a *answer, role callRole, failuresAtStart int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if a.calls > 0 {
		t.policy.recordSuccess(&t.process.health, failuresAtStart)
	}
	if f := a.fault; f != nil && (f.kind == faultRaised || f.kind == faultTimeout) {
		t.policy.recordFailure(&t.process.health, role, f.site)
	}
}

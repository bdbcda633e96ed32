package python

// An exception can break a process for all later calls, as a GPU's error state or a lost connection does. Much more
// often, however, only the record is bad, and a new process would load a model for nothing. This file decides when to
// replace a process, and call_replace.go does it. A replacement never causes an additional call.
//
//  1. A process is suspect from an exception or a timeout until a later call succeeds in it. That success shows that
//     the error is harmless, so the same error makes no process suspect again.
//  2. A suspect process is replaced before a record's last retry, and before a probe, which is a stream's call that
//     tests whether an outage is over.
//  3. Any process is replaced once four records in a row have failed in it. The number doubles if the next call fails
//     too, and returns to four if that call succeeds.
//  4. If several records and several new processes have failed since the last success, the cause is probably an outage
//     or a run of bad records. Rule 2 then applies only as often as rule 3.

const (
	// initialFailureLimit is the number of records in rule 3.
	initialFailureLimit = 4
	// maxOutageProbeFailures caps that number for probes, so that a long outage doesn't delay a stream's next recovery.
	maxOutageProbeFailures = 64
	// outageThreshold is the number of records, and of processes, in rule 4.
	outageThreshold = 4
	// maxErrorSites limits each set of errors, because generated code can raise from any number of lines.
	maxErrorSites = 1024
)

// errorSite identifies an error by its type and the line that raised it. It omits the message, which often quotes the
// record.
type errorSite string

// callRole is the position of a call among the attempts at its records.
type callRole int

const (
	roleFirstCall           callRole = iota // the first call for a single record
	roleIntermediateAttempt                 // a retry other than the last, or a call for several records that have retries
	roleUnretriedBatch                      // a call for several records that have no retries
	roleLastRetry                           // a record's last chance
	roleOutageProbe                         // a call that tests whether an outage is over
)

// processHealth is the recent history of one process. The zero value describes a new process.
type processHealth struct {
	failedCallCount int // all failed calls, which also serves to order calls and errors
	// suspectErrors contains the errors that make the process suspect, each with the value of failedCallCount before
	// its first occurrence.
	suspectErrors map[errorSite]int
	// These count the failures since the process's last success.
	failedRecords, failedLastRetries int
}

// processReplacementPolicy applies the rules to the successive processes of a function. The zero value is ready to use.
type processReplacementPolicy struct {
	harmlessErrors        map[errorSite]bool
	latestError           errorSite
	failureLimitDoublings int  // how often the number in rule 3 has doubled
	isTestingReplacement  bool // rule 3 has replaced a process, and no call has ended since
	// These count the events since the last success in any process.
	failedRecords, replacementsSinceSuccess int
}

// shouldReplace reports whether a process must be replaced before a call.
func (r *processReplacementPolicy) shouldReplace(p *processHealth, role callRole) bool {
	if r.hasReachedFailureLimit(p, role) { // rule 3
		return true
	}
	isDecisiveCall := role == roleLastRetry || role == roleOutageProbe
	isSuspect := len(p.suspectErrors) > 0
	return isDecisiveCall && isSuspect && !r.isOutage() // rules 2 and 4
}

// shouldRunExclusively reports whether a call must not overlap with others in a shared process, because one of them
// might break the process during a record's last chance.
func (r *processReplacementPolicy) shouldRunExclusively(role callRole) bool {
	mayBreakProcess := r.latestError != "" && !r.harmlessErrors[r.latestError]
	return role == roleLastRetry && mayBreakProcess && !r.isOutage()
}

func (r *processReplacementPolicy) hasReachedFailureLimit(p *processHealth, role callRole) bool {
	limit := initialFailureLimit << r.failureLimitDoublings
	if role == roleOutageProbe {
		limit = min(limit, maxOutageProbeFailures)
	}
	return max(p.failedRecords, p.failedLastRetries) >= limit
}

func (r *processReplacementPolicy) isOutage() bool {
	return min(r.failedRecords, r.replacementsSinceSuccess) >= outageThreshold
}

// recordReplacement records that a process was ended on the advice of shouldReplace.
func (r *processReplacementPolicy) recordReplacement(p *processHealth) {
	r.isTestingReplacement = r.hasReachedFailureLimit(p, roleFirstCall)
	r.replacementsSinceSuccess++
}

// recordSuccess records a successful call that began when p.failedCallCount was failuresAtStart. In a shared process,
// the call proves nothing about errors that were raised while it ran.
func (r *processReplacementPolicy) recordSuccess(p *processHealth, failuresAtStart int) {
	for site, failuresBefore := range p.suspectErrors {
		if failuresBefore < failuresAtStart {
			r.harmlessErrors = addErrorSite(r.harmlessErrors, site, true)
			delete(p.suspectErrors, site)
		}
	}
	p.failedRecords, p.failedLastRetries = 0, 0
	r.failedRecords, r.replacementsSinceSuccess = 0, 0

	if r.isTestingReplacement {
		r.failureLimitDoublings = 0
		r.isTestingReplacement = false
	}
}

// recordFailure records a call that has raised an exception or timed out.
func (r *processReplacementPolicy) recordFailure(p *processHealth, role callRole, site errorSite) {
	isSuspect := !r.harmlessErrors[site]
	if isSuspect {
		p.suspectErrors = addErrorSite(p.suspectErrors, site, p.failedCallCount)
	}
	p.failedCallCount++
	r.latestError = site

	// Halving a batch fails many times in a row for one bad record, so these calls count only if no retry can rescue
	// the good records later.
	switch {
	case role == roleFirstCall, role == roleOutageProbe, role == roleUnretriedBatch && isSuspect:
		p.failedRecords++
		r.failedRecords++
	case role == roleLastRetry && isSuspect:
		p.failedLastRetries++
	}

	if r.isTestingReplacement {
		r.failureLimitDoublings++
		r.isTestingReplacement = false
	}
}

// addErrorSite adds an entry to a map that may be nil, unless the map is full or already contains the site.
func addErrorSite[V any](sites map[errorSite]V, site errorSite, value V) map[errorSite]V {
	if sites == nil {
		sites = map[errorSite]V{}
	}
	if _, exists := sites[site]; !exists && len(sites) < maxErrorSites {
		sites[site] = value
	}
	return sites
}

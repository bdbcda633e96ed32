package processor

import (
	"sync"
	"time"
)

// The pauses between retries let a good record outlast an outage, but for thousands of bad records they would add up to
// hours. So each record that uses up its retries by failing instantly halves the later pauses, until a retry succeeds.
// Two exceptions keep bad records from exposing a good one to the next outage:
//
//   - A kind of error that no bad record has had gets the full pauses. This costs one round of retries for each kind.
//   - The pauses recover with the time since the last bad record of the same kind. This covers code that fails in the
//     same way for both causes, such as a script that always exits with status 1.

const (
	// maxErrorKinds limits how many kinds of error get the full pauses, and thereby the time that these pauses cost.
	maxErrorKinds = 16
	// backoffRecoveryRatio is the time without bad records that earns one unit of pauses. Recovered pauses therefore
	// slow a job down by about a tenth at most.
	backoffRecoveryRatio = 10
)

// InstantFailures remembers the records of a stage for which all calls failed instantly. The zero value is ready to
// use, and is safe for concurrent use.
type InstantFailures struct {
	mu           sync.Mutex
	streak       int                  // the number of such records since a retry last succeeded
	latestByKind map[string]time.Time // see CallTracker.SetErrorKind
	latest       time.Time
}

// Add records that a record has used up its retries with the given kind of error.
func (f *InstantFailures) Add(errorKind string, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.streak++
	f.latest = now

	if f.latestByKind == nil {
		f.latestByKind = map[string]time.Time{}
	}
	if _, isKnown := f.latestByKind[errorKind]; isKnown || len(f.latestByKind) < maxErrorKinds {
		f.latestByKind[errorKind] = now
	}
}

func (f *InstantFailures) endStreak() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.streak = 0
}

// shortenBackoff returns how much of a pause to keep, for a record that has the given number of retries in all.
func (f *InstantFailures) shortenBackoff(pause time.Duration, retries int, errorKind string, now time.Time) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	latest, isKnown := f.latestByKind[errorKind]
	if !isKnown {
		if len(f.latestByKind) < maxErrorKinds {
			return pause
		}
		latest = f.latest
	}

	recovered := now.Sub(latest) / time.Duration(backoffRecoveryRatio*max(retries, 1))
	return min(max(pause>>f.streak, recovered), pause)
}

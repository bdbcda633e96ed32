package connlimit

import (
	"sync"
	"time"
)

const (
	// maxLogKeys limits the keys that a LogLimiter remembers.
	maxLogKeys = 1_000
	// maxLogLinesPerInterval limits the total number of lines in each logRepeatInterval. A limit per key is not enough,
	// because a peer can cause events with many different keys.
	maxLogLinesPerInterval = 100
)

// LogLimiter rate-limits log lines, such as those about a peer that keeps retrying. It allows one line per minute
// for each key. Its zero value is ready to use, and it is safe for concurrent use.
type LogLimiter struct {
	mu                sync.Mutex
	statesByKey       map[string]logKeyState
	intervalStartedAt time.Time // the start of the interval in which the lines are counted
	linesInInterval   int
}

// logKeyState is the state of one key.
type logKeyState struct {
	lastLoggedAt    time.Time // the time of the last line
	suppressedCount int       // the number of events since the last line
}

// Allow records an event. It reports whether the caller should log the event. It also returns how many events with
// the same key were suppressed since the last one that was logged.
func (l *LogLimiter) Allow(key string, now time.Time) (suppressed int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// Apply the limit per key.
	last, known := l.statesByKey[key]
	if known && now.Sub(last.lastLoggedAt) < logRepeatInterval {
		last.suppressedCount++
		l.statesByKey[key] = last
		return 0, false
	}

	// Apply the limit for all keys together.
	if now.Sub(l.intervalStartedAt) >= logRepeatInterval {
		l.intervalStartedAt = now
		l.linesInInterval = 0
	}
	l.linesInInterval++
	if l.linesInInterval > maxLogLinesPerInterval {
		return 0, false
	}

	// Forgetting all keys at once bounds the memory, and at worst repeats some lines early.
	if l.statesByKey == nil || len(l.statesByKey) >= maxLogKeys {
		l.statesByKey = make(map[string]logKeyState)
	}
	l.statesByKey[key] = logKeyState{lastLoggedAt: now}
	return last.suppressedCount, true
}

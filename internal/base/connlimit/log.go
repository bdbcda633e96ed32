package connlimit

import (
	"sync"
	"time"
)

const (
	// maxLogKeys limits the keys that a LogLimit remembers.
	maxLogKeys = 1_000
	// maxLogLines limits the total number of lines in each logEvery interval. A limit per key is not enough,
	// because a peer can cause events with many different keys.
	maxLogLines = 100
)

// LogLimit rate-limits log lines, such as those about a peer that keeps retrying. It allows one line per minute
// for each key. Its zero value is ready to use, and it is safe for concurrent use.
type LogLimit struct {
	mu    sync.Mutex
	seen  map[string]logged
	since time.Time // the start of the interval in which the lines are counted
	lines int
}

// logged is the state of one key.
type logged struct {
	at         time.Time // the time of the last line
	suppressed int       // the number of events since the last line
}

// Allow records an event. It reports whether the caller should log the event. It also returns how many events with
// the same key were suppressed since the last one that was logged.
func (l *LogLimit) Allow(key string, now time.Time) (suppressed int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	last, known := l.seen[key]
	if known && now.Sub(last.at) < logEvery {
		last.suppressed++
		l.seen[key] = last
		return 0, false
	}
	if now.Sub(l.since) >= logEvery {
		l.since = now
		l.lines = 0
	}
	l.lines++
	if l.lines > maxLogLines {
		return 0, false
	}
	if l.seen == nil || len(l.seen) >= maxLogKeys {
		l.seen = make(map[string]logged)
	}
	l.seen[key] = logged{at: now}
	return last.suppressed, true
}

package identity

import (
	"errors"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
)

const (
	// rejectionLogInterval is the minimum time between log lines for the same host and reason.
	// A process with a wrong certificate retries every second.
	rejectionLogInterval = time.Minute
	// maxRejectionKeys limits the pairs of host and reason that are remembered.
	maxRejectionKeys = 1_000
	// maxRejectionLines limits all log lines per interval. A client can vary the reason, which
	// contains the name in its certificate.
	maxRejectionLines = 100
	// maxReasonBytes limits a logged reason, because that name can have any length.
	maxReasonBytes = 500
)

// rejections rate-limits the log of rejected connections.
type rejections struct {
	mu    sync.Mutex
	seen  map[string]rejection
	since time.Time // the start of the interval that lines counts
	lines int
}

// rejection is the state of one pair of host and reason.
type rejection struct {
	logged     time.Time // the time of the last log line
	suppressed int       // rejections since then
}

// count records a rejection. It reports whether to log it, and how many like it were
// suppressed since the last line.
func (r *rejections) count(from net.Addr, err error, now time.Time) (unlogged int, log bool) {
	ip, _, _ := net.SplitHostPort(addrText(from))
	key := ip + " " + reason(err)
	r.mu.Lock()
	defer r.mu.Unlock()
	entry, known := r.seen[key]
	if known && now.Sub(entry.logged) < rejectionLogInterval {
		entry.suppressed++
		r.seen[key] = entry
		return 0, false
	}
	if now.Sub(r.since) >= rejectionLogInterval {
		r.since, r.lines = now, 0
	}
	if r.lines++; r.lines > maxRejectionLines {
		return 0, false
	}
	if r.seen == nil || len(r.seen) >= maxRejectionKeys {
		r.seen = make(map[string]rejection)
	}
	r.seen[key] = rejection{logged: now}
	return entry.suppressed, true
}

// reason returns an error's text without the parts that vary: ports and the current time.
func reason(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Op + ": " + op.Err.Error()
	}
	text, _, _ := strings.Cut(err.Error(), nowIs)
	return api.Clip(text, maxReasonBytes)
}

// logRejection logs a rejected connection, subject to the rate limit.
func (k *Keeper) logRejection(from net.Addr, err error) {
	unlogged, log := k.rejections.count(from, err, time.Now())
	if !log {
		return
	}
	attrs := []any{"from", addrText(from), "error", api.Clip(err.Error(), maxReasonBytes)}
	if unlogged > 0 {
		attrs = append(attrs, "unlogged", unlogged)
	}
	k.logger().Warn("connection refused", attrs...)
}

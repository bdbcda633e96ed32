// Package netwait measures the wall time that an attempt spends waiting for network links. The attempt's context
// carries a [Meter], and code that blocks on a link calls [Begin]. The ledger decides what to do with that time.
//
// A background transfer, such as a read-ahead, gets its own meter. So does a transfer that several attempts share. The
// time of such a transfer counts for an attempt only while the attempt waits for it: see [BeginWaitOnMeter].
package netwait

import (
	"context"
	"io"
	"slices"
	"sync"
	"time"
)

// Destination identifies a network link by what is at its other end.
type Destination uint8

// The destinations.
const (
	Coordinator Destination = iota // the store, reached through a coordinator on another machine
	Store                          // the store itself, in a bucket or on a network file system
	SSHClient                      // the user's files, with run --ssh
	Bucket                         // a job's input or output, in a bucket or on a web server
	Worker                         // outputs that another worker holds
	destinationCount
)

// metersMu guards all meters, because a wait is propagated from one meter to another.
var metersMu sync.Mutex

// Meter adds up the time during which at least one wait is in progress. The zero value is ready to use, and a
// Meter is safe for concurrent use.
type Meter struct {
	activeWaits       [destinationCount]int // the waits in progress, including those of the meters that this one awaits
	dependentMeters   []*Meter              // the meters that await this one; see BeginWaitOnMeter
	updatedAt         time.Time             // when the totals were last updated
	totalWait         time.Duration
	waitByDestination [destinationCount]time.Duration // the waiting time for each link; these times may overlap
}

type meterKey struct{}

// WithMeter returns a context whose waits are recorded in m. It replaces any meter that ctx already has.
func WithMeter(ctx context.Context, m *Meter) context.Context {
	return context.WithValue(ctx, meterKey{}, m)
}

// Begin records that the caller is waiting for a link. The caller must call end exactly once, when the wait is over.
// Without a meter in ctx, Begin does nothing.
func Begin(ctx context.Context, destination Destination) (end func()) {
	m, _ := ctx.Value(meterKey{}).(*Meter)
	if m == nil {
		return func() {}
	}

	var wait [destinationCount]int
	wait[destination] = 1
	change := func(sign int) {
		metersMu.Lock()
		defer metersMu.Unlock()
		m.adjustActiveWaits(wait, sign)
	}
	change(+1)
	return func() { change(-1) }
}

// BeginWaitOnMeter records that the caller is waiting for background work that has its own meter, `other`. The caller
// must call end exactly once. Until then, each link wait in the background work also counts for the meter in ctx. The
// background work must never call BeginWaitOnMeter with the caller's meter, which would form a cycle.
func BeginWaitOnMeter(ctx context.Context, other *Meter) (end func()) {
	m, _ := ctx.Value(meterKey{}).(*Meter)
	if m == nil || m == other {
		return func() {}
	}

	metersMu.Lock()
	defer metersMu.Unlock()
	other.dependentMeters = append(other.dependentMeters, m)
	m.adjustActiveWaits(other.activeWaits, +1)

	return func() {
		metersMu.Lock()
		defer metersMu.Unlock()
		i := slices.Index(other.dependentMeters, m)
		other.dependentMeters = slices.Delete(other.dependentMeters, i, i+1)
		m.adjustActiveWaits(other.activeWaits, -1)
	}
}

// adjustActiveWaits starts (sign +1) or ends (sign -1) the given waits in m, and in all meters that await it.
func (m *Meter) adjustActiveWaits(waits [destinationCount]int, sign int) {
	m.accumulateElapsed()
	for destination, n := range waits {
		m.activeWaits[destination] += sign * n
	}
	for _, dependent := range m.dependentMeters {
		dependent.adjustActiveWaits(waits, sign)
	}
}

// accumulateElapsed adds the time since the last update to the totals. It must be called before every change of
// activeWaits.
func (m *Meter) accumulateElapsed() {
	now := time.Now()
	passed := now.Sub(m.updatedAt)
	for destination, n := range m.activeWaits {
		if n > 0 {
			m.waitByDestination[destination] += passed
		}
	}
	if m.activeWaits != [destinationCount]int{} {
		m.totalWait += passed
	}
	m.updatedAt = now
}

// TotalWait returns the total waiting time so far, including waits in progress. It also returns the link with the
// longest waiting time.
func (m *Meter) TotalWait() (time.Duration, Destination) {
	metersMu.Lock()
	defer metersMu.Unlock()
	m.accumulateElapsed()
	return m.totalWait, Destination(slices.Index(m.waitByDestination[:], slices.Max(m.waitByDestination[:])))
}

// NewMeteredReader wraps a reader so that the time spent in Read counts as waiting for a link.
func NewMeteredReader(ctx context.Context, destination Destination, from io.ReadCloser) io.ReadCloser {
	return meteredReader{from, ctx, destination}
}

type meteredReader struct {
	io.ReadCloser
	ctx         context.Context
	destination Destination
}

func (r meteredReader) Read(into []byte) (int, error) {
	defer Begin(r.ctx, r.destination)()
	return r.ReadCloser.Read(into)
}

// Package linkwait measures the wall time that an attempt spends waiting for network links. The attempt's context
// carries a [Meter], and code that blocks on a link calls [On]. The ledger decides what to do with that time.
//
// A background transfer, such as a read-ahead, gets its own meter. So does a transfer that several attempts share.
// The time of such a transfer counts for an attempt only while the attempt waits for it: see [For].
package linkwait

import (
	"context"
	"io"
	"slices"
	"sync"
	"time"
)

// Link identifies a network link by what is at its other end.
type Link uint8

// The links.
const (
	Coordinator Link = iota // the store, reached through a coordinator on another machine
	Store                   // the store itself, in a bucket or on a network file system
	Origin                  // the user's files, with run --ssh
	Bucket                  // a job's input or output, in a bucket or on a web server
	Worker                  // outputs that another worker holds
	links
)

// mu guards all meters, because a wait is propagated from one meter to another.
var mu sync.Mutex

// Meter adds up the time during which at least one wait is in progress. The zero value is ready to use, and a
// Meter is safe for concurrent use.
type Meter struct {
	open      [links]int // the waits in progress for each link, including waits propagated by For
	followers []*Meter
	since     time.Time // when the totals were last updated
	total     time.Duration
	each      [links]time.Duration // the waiting time for each link; these times may overlap
}

type key struct{}

// With returns a context whose waits are recorded in m. It replaces any meter that ctx already has.
func With(ctx context.Context, m *Meter) context.Context { return context.WithValue(ctx, key{}, m) }

// On records that the caller is waiting for a link. The caller must call end exactly once, when the wait is over.
// Without a meter in ctx, On does nothing.
func On(ctx context.Context, link Link) (end func()) {
	m, _ := ctx.Value(key{}).(*Meter)
	if m == nil {
		return func() {}
	}
	var one [links]int
	one[link] = 1
	change := func(sign int) {
		mu.Lock()
		defer mu.Unlock()
		m.add(one, sign)
	}
	change(+1)
	return func() { change(-1) }
}

// For records that the caller is waiting for background work that has its own meter, `other`. The caller must call
// end exactly once. Until then, each link wait in the background work also counts for the meter in ctx. The
// background work must never call For with the caller's meter, which would form a cycle.
func For(ctx context.Context, other *Meter) (end func()) {
	m, _ := ctx.Value(key{}).(*Meter)
	if m == nil || m == other {
		return func() {}
	}
	mu.Lock()
	defer mu.Unlock()
	other.followers = append(other.followers, m)
	m.add(other.open, +1)
	return func() {
		mu.Lock()
		defer mu.Unlock()
		i := slices.Index(other.followers, m)
		other.followers = slices.Delete(other.followers, i, i+1)
		m.add(other.open, -1)
	}
}

// add starts (sign +1) or ends (sign -1) the given waits in m, and in all meters that are linked to it by For.
func (m *Meter) add(waits [links]int, sign int) {
	m.advance()
	for link, n := range waits {
		m.open[link] += sign * n
	}
	for _, follower := range m.followers {
		follower.add(waits, sign)
	}
}

// advance adds the time since the last update to the totals.
func (m *Meter) advance() {
	now := time.Now()
	passed := now.Sub(m.since)
	for link, n := range m.open {
		if n > 0 {
			m.each[link] += passed
		}
	}
	if m.open != [links]int{} {
		m.total += passed
	}
	m.since = now
}

// Waited returns the total waiting time so far, including waits in progress. It also returns the link with the
// longest waiting time.
func (m *Meter) Waited() (time.Duration, Link) {
	mu.Lock()
	defer mu.Unlock()
	m.advance()
	return m.total, Link(slices.Index(m.each[:], slices.Max(m.each[:])))
}

// Reader wraps a reader so that the time spent in Read counts as waiting for a link.
func Reader(ctx context.Context, link Link, from io.ReadCloser) io.ReadCloser {
	return reader{from, ctx, link}
}

type reader struct {
	io.ReadCloser
	ctx  context.Context
	link Link
}

func (r reader) Read(into []byte) (int, error) {
	defer On(r.ctx, r.link)()
	return r.ReadCloser.Read(into)
}

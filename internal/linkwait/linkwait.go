// Package linkwait measures the wall time for which a network link holds up an attempt. The attempt's context
// carries a [Meter], and code that blocks on a link calls [On]. The ledger decides what to do with that time.
//
// A background transfer, such as a read ahead, gets its own meter, and so does a transfer that several attempts
// share. The time of such a transfer counts for an attempt only while the attempt waits for it: see [For].
package linkwait

import (
	"context"
	"io"
	"slices"
	"sync"
	"time"
)

// Link is the other end of a transfer.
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

// Meter adds up the time in which at least one wait is open. Its zero value is ready, and it is safe for
// concurrent use.
type Meter struct {
	open      [links]int // the open waits, including those of the meters that this meter follows
	followers []*Meter
	since     time.Time // the time of the latest change
	total     time.Duration
	each      [links]time.Duration // these times may overlap
}

type key struct{}

// With returns a context whose waits count for m, instead of any meter that ctx already has.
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

// For records that the caller is waiting for the work that the meter other measures. The caller must call end
// exactly once. Until then, the waits of that work also count for the meter in ctx. That work must never wait for
// the caller's meter in turn.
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

// add opens or ends waits in a meter and its followers.
func (m *Meter) add(waits [links]int, sign int) {
	m.advance()
	for link, n := range waits {
		m.open[link] += sign * n
	}
	for _, follower := range m.followers {
		follower.add(waits, sign)
	}
}

// advance counts the time since the latest change.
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

// Waited returns the time so far, including the open waits, and the link that has taken the most.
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

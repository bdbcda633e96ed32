//go:build linux && cgo

package sequences

import (
	"context"
	"fmt"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"time"
)

// service answers the calls of a story's job. It therefore knows which calls were made, independently of what
// Millrace reports.
type service struct {
	answers map[int][]string // by record
	serial  int              // the latest answer
	faults  map[int]*fault   // by record
	// mayRepeat is how many of the answers may have been lost with an unfinished batch.
	mayRepeat int
}

// fault is a reason why the calls for a record fail.
type fault struct {
	name string
	cure func(*story)
}

// shortTimeout is a --timeout that the calls of a slow record exceed.
const shortTimeout = 500 * time.Millisecond

var (
	slow   = &fault{"slow", func(s *story) { s.setLimit("timeout", "10m") }}
	faults = []*fault{{"an outage", func(*story) {}}, {"a bug", (*story).editCode}, {"an old ticket", (*story).renewTicket}, slow}
)

func (s *story) addFault(id int, f *fault) {
	if s.faults[id] != nil {
		return
	}
	s.Logf("record %d fails: %s", id, f.name)
	s.counts.add("fault", f.name)
	if s.faults[id] = f; f == slow {
		s.setLimit("timeout", shortTimeout.String())
	}
}

// cureFaults removes all faults, or most of them. A slow record stays slow.
func (s *story) cureFaults(all bool) {
	for _, id := range slices.Sorted(maps.Keys(s.faults)) {
		if f := s.faults[id]; all || chance(s.T, 70) {
			if f.cure(s); f != slow {
				delete(s.faults, id)
			}
		}
	}
}

// isHasty reports whether the job has the short timeout. On a busy machine, any call may exceed that.
func (s *story) isHasty() bool { return s.limits["timeout"] == shortTimeout.String() }

// call is a request that waits for its answer. It fails if its connection is closed.
type call struct {
	net.Conn
	id, version, ticket int
	process             int // the number of the process that has started the caller
}

func (s *story) portFile() string { return filepath.Join(s.dir, "port") }

// listen returns the calls until the context ends. The port is new, so calls of a cancelled job don't arrive.
func (s *story) listen(ctx context.Context) <-chan call {
	listener, calls := sure(net.Listen("tcp", "127.0.0.1:0")), make(chan call)
	context.AfterFunc(ctx, func() { listener.Close() })
	writeFile(s.portFile(), fmt.Sprintln(listener.Addr().(*net.TCPAddr).Port))
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			c := call{Conn: conn}
			context.AfterFunc(ctx, func() { c.Close() })
			if _, err := fmt.Fscanln(c, &c.id, &c.version, &c.ticket, &c.process); err != nil {
				c.Close()
				continue
			}
			select {
			case calls <- c:
			case <-ctx.Done():
			}
		}
	}()
	return calls
}

// answer checks a call, and reports whether it succeeds.
func (s *story) answer(c call) bool {
	s.Logf("a call for record %d", c.id)
	if c.version != s.version || c.ticket != s.ticket {
		s.Fatalf("a call has version %d and ticket %d, want %d and %d", c.version, c.ticket, s.version, s.ticket)
	}
	var delay time.Duration
	switch f := s.faults[c.id]; {
	case f == slow && s.isHasty():
		return false
	case f == slow:
		delay = shortTimeout * 3 / 2
	case f != nil:
		c.Close()
		return false
	}
	if s.counts.add("calls"); s.answers[c.id] != nil && !s.isHasty() {
		s.counts.add("calls", "repeated")
		if s.mayRepeat--; s.mayRepeat < 0 {
			s.Fatalf("the call of a finished batch is repeated")
		}
	}
	s.serial++
	answer := fmt.Sprint(s.serial)
	s.answers[c.id] = append(s.answers[c.id], answer)
	time.AfterFunc(delay, func() { fmt.Fprintln(c, answer) })
	return true
}

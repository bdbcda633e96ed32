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

	"github.com/millrace/millrace/internal/tests/must"
)

// service is a test server that the job calls once for each record. It therefore knows which calls were made,
// independently of what Millrace reports.
type service struct {
	answers map[int][]string // the answers given so far, by record ID
	serial  int              // the latest answer; each answer is a new number
	faults  map[int]*fault   // by record ID
	// mayRepeat is how many calls the job may repeat, because their answers may have been lost with an unfinished
	// batch.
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

// cureFaults removes the causes of all faults, or of a random majority of them. A slow record stays slow, but no
// longer times out.
func (s *story) cureFaults(all bool) {
	for _, id := range slices.Sorted(maps.Keys(s.faults)) {
		if f := s.faults[id]; all || chance(s.T, 70) {
			if f.cure(s); f != slow {
				delete(s.faults, id)
			}
		}
	}
}

// isHasty reports whether the job runs with shortTimeout. On a busy machine, any call may then time out.
func (s *story) isHasty() bool { return s.limits["timeout"] == shortTimeout.String() }

// call is a request from the job to the test service, which waits for its answer. Closing its connection makes the
// call fail.
type call struct {
	net.Conn
	id, version, ticket int
	process             int // the number of the millrace process whose program makes the call
}

func (s *story) portFile() string { return filepath.Join(s.dir, "port") }

// listen opens a port for the job's calls, and returns a channel of the calls that arrive until ctx ends. Each
// attempt gets a new port, so late calls of a cancelled job don't arrive.
func (s *story) listen(ctx context.Context) <-chan call {
	listener, calls := must.Get(net.Listen("tcp", "127.0.0.1:0")), make(chan call)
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

// answer checks a call from the job, and answers it unless its record has a fault. It reports whether the call
// succeeds.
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

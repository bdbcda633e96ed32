//go:build linux && cgo

package modeltest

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

// fakeService is a test server that the job calls once for each record. It therefore knows which calls were made,
// independently of what Millrace reports.
type fakeService struct {
	responsesByRecord  map[int][]string     // the responses sent so far, by record ID
	lastResponseNumber int                  // each response is a new number, which the output must reproduce
	failuresByRecord   map[int]*callFailure // by record ID
	// allowedRepeatedCalls is how many calls the job may repeat, because their responses may have been lost with an
	// unfinished batch.
	allowedRepeatedCalls int
}

// callFailure is a reason why the calls for a record fail.
type callFailure struct {
	name string
	fix  func(*retrySequence)
}

// shortTimeout is a --timeout that the calls of a slow record exceed.
const shortTimeout = 500 * time.Millisecond

var (
	slowCallFailure = &callFailure{"slow", func(s *retrySequence) { s.setLimitFlag("timeout", "10m") }}
	callFailures    = []*callFailure{
		{"an outage", func(*retrySequence) {}}, {"a bug", (*retrySequence).editCode},
		{"an old ticket", (*retrySequence).renewEnvToken}, slowCallFailure,
	}
)

// injectCallFailure makes the calls for a record fail, unless they already do.
func (s *retrySequence) injectCallFailure(id int, f *callFailure) {
	if s.failuresByRecord[id] != nil {
		return
	}
	s.Logf("record %d fails: %s", id, f.name)
	s.outcomeCounts.increment("fault", f.name)
	if s.failuresByRecord[id] = f; f == slowCallFailure {
		s.setLimitFlag("timeout", shortTimeout.String())
	}
}

// fixCallFailures removes the causes of all failures, or of a random majority of them. A slow record stays slow, but no
// longer times out.
func (s *retrySequence) fixCallFailures(all bool) {
	for _, id := range slices.Sorted(maps.Keys(s.failuresByRecord)) {
		if f := s.failuresByRecord[id]; all || percentChance(s.T, 70) {
			if f.fix(s); f != slowCallFailure {
				delete(s.failuresByRecord, id)
			}
		}
	}
}

// hasShortTimeout reports whether the job runs with shortTimeout. On a busy machine, any call may then time out.
func (s *retrySequence) hasShortTimeout() bool {
	return s.limitFlags["timeout"] == shortTimeout.String()
}

// serviceCall is a request from the job to fakeService. The job waits for the response, and closing the connection
// makes the call fail.
type serviceCall struct {
	net.Conn
	recordID, codeVersion, envToken int
	processNumber                   int // the number of the millrace process whose program makes the call
}

func (s *retrySequence) portFile() string { return filepath.Join(s.dir, "port") }

// listenForCalls opens a port for the job's calls, and returns a channel of the calls that arrive until ctx ends. Each
// attempt gets a new port, so late calls of a cancelled job don't arrive.
func (s *retrySequence) listenForCalls(ctx context.Context) <-chan serviceCall {
	listener, calls := must.Get(net.Listen("tcp", "127.0.0.1:0")), make(chan serviceCall)
	context.AfterFunc(ctx, func() { listener.Close() })
	writeFile(s.portFile(), fmt.Sprintln(listener.Addr().(*net.TCPAddr).Port))

	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			c := serviceCall{Conn: conn}
			context.AfterFunc(ctx, func() { c.Close() })
			if _, err := fmt.Fscanln(c, &c.recordID, &c.codeVersion, &c.envToken, &c.processNumber); err != nil {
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

// respondToCall checks a call from the job, and responds unless a failure was injected for its record. It reports
// whether the call succeeds.
func (s *retrySequence) respondToCall(c serviceCall) bool {
	s.Logf("a call for record %d", c.recordID)
	if c.codeVersion != s.codeVersion || c.envToken != s.envToken {
		s.Fatalf("a call has version %d and ticket %d, want %d and %d", c.codeVersion, c.envToken, s.codeVersion, s.envToken)
	}

	var delay time.Duration
	switch f := s.failuresByRecord[c.recordID]; {
	case f == slowCallFailure && s.hasShortTimeout():
		return false
	case f == slowCallFailure:
		delay = shortTimeout * 3 / 2
	case f != nil:
		c.Close()
		return false
	}

	// A repeated call uses up the allowance. With a short timeout, however, any call may be repeated.
	if s.outcomeCounts.increment("calls"); s.responsesByRecord[c.recordID] != nil && !s.hasShortTimeout() {
		s.outcomeCounts.increment("calls", "repeated")
		if s.allowedRepeatedCalls--; s.allowedRepeatedCalls < 0 {
			s.Fatalf("the call of a finished batch is repeated")
		}
	}

	s.lastResponseNumber++
	answer := fmt.Sprint(s.lastResponseNumber)
	s.responsesByRecord[c.recordID] = append(s.responsesByRecord[c.recordID], answer)
	time.AfterFunc(delay, func() { fmt.Fprintln(c, answer) })
	return true
}

//go:build unix

package e2e

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

// gate lets a test control the worker function `ask`. For each input line, that function sends the line and its
// own process ID to the gate, and waits for an answer. So the test knows which worker holds which batch, and
// decides when the batch continues.
type gate struct {
	*cluster
	arrivals chan *gatedCall
	stopped  chan struct{}

	mu     sync.Mutex
	isOpen bool
	// shouldHold selects the lines that must wait while the gate is closed. If it is nil, all lines wait.
	shouldHold   func(line string) bool
	arrivedLines []string // the lines in the order of their arrival at the gate
}

// gatedCall is an input line whose function call is waiting at the gate.
type gatedCall struct {
	worker       string
	line         string
	conn         net.Conn
	disconnected chan struct{} // closed when the function has disconnected
}

// newGate starts a gate. Only workers that start after this call use it.
func (c *cluster) newGate() *gate {
	c.Helper()
	// Don't use t.TempDir, because a socket's path must be short.
	folder, err := os.MkdirTemp("", "gate-")
	if err != nil {
		c.Fatal(err)
	}
	listener, err := net.Listen("unix", filepath.Join(folder, "s"))
	if err != nil {
		c.Fatal(err)
	}
	c.workerEnv = append(c.workerEnv, "MILLRACE_TEST_GATE="+listener.Addr().String())
	g := &gate{cluster: c, arrivals: make(chan *gatedCall), stopped: make(chan struct{})}
	var serving sync.WaitGroup
	c.Cleanup(func() {
		close(g.stopped)
		listener.Close()
		serving.Wait()
		os.RemoveAll(folder)
	})
	serving.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			serving.Go(func() { g.serve(conn) })
		}
	})
	return g
}

// serve receives one question, and waits until it is answered or the function disconnects.
func (g *gate) serve(conn net.Conn) {
	defer conn.Close()
	r := bufio.NewReader(conn)
	text, err := r.ReadString('\n')
	if err != nil {
		return
	}
	pid, line, _ := strings.Cut(strings.TrimSuffix(text, "\n"), " ")
	q := &gatedCall{worker: pid, line: line, conn: conn, disconnected: make(chan struct{})}
	g.mu.Lock()
	g.arrivedLines = append(g.arrivedLines, line)
	open := g.isOpen || g.shouldHold != nil && !g.shouldHold(line)
	g.mu.Unlock()
	if open {
		q.pass()
	} else {
		select {
		case g.arrivals <- q:
		case <-g.stopped:
			return
		}
	}
	r.ReadByte() // returns when either side closes the connection
	close(q.disconnected)
}

// nextCall waits for the next line to arrive at the gate.
func (g *gate) nextCall() *gatedCall {
	g.Helper()
	return g.expectCall("a worker starts a batch")
}

// expectCall is like next. If no line arrives, the failure names the event that the test expected.
func (g *gate) expectCall(event string) *gatedCall {
	g.Helper()
	select {
	case q := <-g.arrivals:
		for name, p := range g.members {
			if fmt.Sprint(p.cmd.Process.Pid) == q.worker {
				q.worker = name
			}
		}
		return q
	case <-time.After(g.waitTimeout):
		g.Fatalf("waited %v in vain until %s:\n%s", g.waitTimeout, event, g.logs())
		return nil
	}
}

// pass lets the function continue with the line.
func (q *gatedCall) pass() { fmt.Fprintln(q.conn, "pass") }

// fail makes the function return an error.
func (q *gatedCall) fail(why string) { fmt.Fprintln(q.conn, why) }

// awaitDisconnect waits until the function has disconnected, because its worker died or its batch was cancelled.
func (g *gate) awaitDisconnect(q *gatedCall) {
	g.Helper()
	select {
	case <-q.disconnected:
	case <-time.After(g.waitTimeout):
		g.Fatalf("%s still holds %q:\n%s", q.worker, q.line, g.logs())
	}
}

// open lets all lines pass from now on. Lines that the method next has already returned keep waiting.
func (g *gate) open() {
	g.mu.Lock()
	g.isOpen = true
	g.mu.Unlock()
	go func() { // answer the requests that are already waiting
		for {
			select {
			case q := <-g.arrivals:
				q.pass()
			case <-g.stopped:
				return
			}
		}
	}()
}

// linesSoFar returns all lines that have arrived at the gate, in order.
func (g *gate) linesSoFar() []string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Clone(g.arrivedLines)
}

// wantEachRanOnce checks that each line has arrived at the gate once. The lines listed as lost must have arrived twice.
func (g *gate) wantEachRanOnce(lines []string, repeated ...string) {
	g.Helper()
	times := map[string]int{}
	for _, line := range g.linesSoFar() {
		times[line]++
	}
	for _, line := range lines {
		want := 1
		if slices.Contains(repeated, line) {
			want = 2
		}
		if times[line] != want {
			g.Errorf("%.100q ran %d times, want %d", line, times[line], want)
		}
	}
}

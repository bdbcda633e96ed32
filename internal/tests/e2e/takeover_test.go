//go:build unix

package e2e

import (
	"flag"
	"fmt"
	"io"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// These tests kill, suspend and restart coordinators while a job runs. They check that the result is
// complete, that no batch ran twice, and that the waiting client sees no error.

var rounds = flag.Int("rounds", 2, "how often processes are killed in tests that do so again and again")

// many is the number of batches of each job in these tests.
const many = 500

// midway reports whether a line must wait at the gate. It selects ten lines in the middle of the job.
func midway(line string) bool {
	n, _ := strconv.Atoi(line[len(line)-len("0000"):])
	return n%(many/20) == 0 && many/4 <= n && n < many*3/4
}

// pair is a cluster with two coordinators. The embedded cluster's coordinator is the current leader.
type pair struct {
	*cluster
	gate    *gate
	standby *process
}

func newPair(t *testing.T, workers int) *pair {
	t.Helper()
	return parallel(t, nil).newPair(workers)
}

func (w *world) newPair(workers int, flags ...string) *pair {
	w.Helper()
	c, g := w.asking(workers, append(flags, "--lease", "10m")...)
	g.holds = midway
	ports, err := harness.FreePorts(2) // fixed ports, so that the coordinator can be restarted on them
	if err != nil {
		w.Fatal(err)
	}
	// Wait before starting the standby, which might otherwise win the first term.
	c.waitForLog(c.coordinator, "this coordinator leads")
	p := &pair{c, g, c.startCoordinator("127.0.0.1:"+ports[0], "127.0.0.1:"+ports[1], "--join", c.gossip())}
	c.waitForLog(p.standby, "another coordinator leads")
	c.world.env = append(c.world.env, "MILLRACE_SERVER="+c.server()+","+p.standby.printed["listen"])
	return p
}

// succeeds waits until the standby has become the leader, and then swaps the fields for the leader and the
// standby.
func (p *pair) succeeds() {
	p.Helper()
	p.waitForLog(p.standby, "this coordinator leads")
	p.coordinator, p.standby = p.standby, p.coordinator
}

// returns restarts a coordinator that has exited.
func (p *pair) returns(old *process) *process {
	p.Helper()
	again := p.startCoordinator(old.printed["listen"], old.printed["gossip"], "--join", p.gossip())
	p.waitForLog(again, "another coordinator leads")
	return again
}

// longJob starts a client that submits a job with a long input file, and waits for its result.
func (c *cluster) longJob(name string) *process {
	c.Helper()
	return c.spawn(c.program, "submit", "--wait", "-q", "--function", "ask", "--batch", "1", "--speculate=false", c.long(name))
}

// long writes an input file with one line for each batch of a long job.
func (c *cluster) long(name string) string {
	c.Helper()
	c.write(name+".txt", strings.Join(longLines(name), "\n")+"\n")
	return name + ".txt"
}

func longLines(name string) []string {
	lines := make([]string, many)
	for i := range lines {
		lines[i] = fmt.Sprintf("%s %04d", name, i)
	}
	return lines
}

// whole checks that the waiting client has printed all lines of the result, and no error.
func (c *cluster) whole(waiting *process, name string) {
	c.Helper()
	text, err := io.ReadAll(waiting.out)
	if err != nil || string(text) != c.read(name+".txt") {
		c.Errorf("%s: %v, %d bytes of %d:\n%s", name, err, len(text), len(c.read(name+".txt")), c.logs())
	}
	c.exits(waiting, 0)
	for line := range strings.Lines(waiting.log.String()) {
		// Whether an outage lasts long enough for this warning depends on the machine's speed.
		if !strings.Contains(line, "waiting for the coordinator") {
			c.Errorf("the client logged: %s", line)
		}
	}
}

// A coordinator's failure loses none of a running job's work.
func TestCoordinatorsFail(t *testing.T) {
	t.Parallel()
	for name, injectFault := range map[string]func(*pair){
		"one is killed": func(p *pair) {
			p.coordinator.kill()
			p.gate.next().pass() // this batch finishes while there is no leader
			p.succeeds()
		},
		"both are killed": func(p *pair) {
			p.standby.kill()
			p.coordinator.kill()
			p.coordinator = p.startCoordinator(p.server(), p.gossip())
			p.waitForLog(p.coordinator, "this coordinator leads")
		},
		"one sleeps": func(p *pair) {
			p.signal(p.coordinator.cmd, syscall.SIGSTOP)
			p.succeeds()
			p.gate.next().pass()
			p.signal(p.standby.cmd, syscall.SIGCONT)
			p.waitForLog(p.standby, "another coordinator leads", p.server())
		},
		"one after the other is restarted": func(p *pair) {
			for range 2 {
				leaver := p.coordinator
				p.signal(leaver.cmd, syscall.SIGTERM)
				p.exits(leaver, 0)
				p.succeeds()
				p.standby = p.returns(leaver)
				p.gate.next().pass()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPair(t, 3)
			waiting := p.longJob("line")
			held := p.gate.next()
			// The coordinator answers only when the finished batches are in the log. Without this call, a slow
			// disk could fail the test.
			p.run("list")
			injectFault(p)
			held.pass()
			p.gate.opens()
			p.whole(waiting, "line")
			p.gate.ran(longLines("line"))
		})
	}
}

// When the leader and a worker are killed together, only the worker's unacknowledged batches run again.
func TestLeaderAndWorkerKilled(t *testing.T) {
	t.Parallel()
	for round := range *rounds {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			p := newPair(t, 3)
			client, err := api.Dial(p.server())
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			waiting := p.longJob("line")
			held := p.gate.next()
			jobs, err := client.List(t.Context(), 1)
			if err != nil || len(jobs) != 1 {
				t.Fatal(jobs, err)
			}
			killAtOnce(p.coordinator, p.members[held.worker])
			begun := len(p.gate.begun())
			p.succeeds()
			p.start(held.worker)
			p.gate.opens()
			p.whole(waiting, "line")
			untold := begun - int(jobs[0].GetStats().GetBatchesDone())
			if again := len(p.gate.begun()) - many; again < 1 || again > untold {
				t.Errorf("%d batches ran again; %d had not been acknowledged, one of them for sure", again, untold)
			}
		})
	}
}

// The bucket's server dies, and then the leader. When the server is back, the job continues, and no batch
// has run twice.
func TestBucketFails(t *testing.T) {
	t.Parallel()
	server := storetest.NewServer(t, "s3")
	t.Cleanup(func() { server.Close() })
	w := place(t, nil)
	w.env = append(w.env, server.Env()...)
	p := w.newPair(3, "--store", server.URL())
	for _, each := range []*process{p.coordinator, p.standby} {
		each.sick = true
	}
	waiting := p.longJob("line")
	held := p.gate.next()
	// This call returns once the plan is in the log. Otherwise the standby would start the job from the beginning.
	p.run("list")
	if err := server.Kill(); err != nil {
		t.Fatal(err)
	}
	held.pass()
	p.waitForLog(p.coordinator, "the store fails")
	if got := p.run("submit", "--server", p.server(), "--function", "same", p.long("other")); got.status != 1 || !strings.Contains(got.stderr, "store fails") {
		t.Errorf("a job is submitted while the store fails: %+v", got)
	}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	p.waitForLog(p.coordinator, "the store works again")
	p.gate.next().pass()
	p.coordinator.kill()
	p.succeeds()
	p.gate.opens()
	p.whole(waiting, "line")
	p.gate.ran(longLines("line"))
}

// killAtOnce kills all the processes, and then waits until they have exited.
func killAtOnce(all ...*process) {
	for _, p := range all {
		p.cmd.Process.Kill()
	}
	for _, p := range all {
		<-p.done
	}
}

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

var killRounds = flag.Int("rounds", 2, "how often processes are killed in tests that do so again and again")

// longJobBatches is the number of batches of each job in these tests.
const longJobBatches = 500

// isMidJobLine reports whether a line must wait at the gate. It selects ten lines in the middle of the job.
func isMidJobLine(line string) bool {
	n, _ := strconv.Atoi(line[len(line)-len("0000"):])
	return n%(longJobBatches/20) == 0 && longJobBatches/4 <= n && n < longJobBatches*3/4
}

// failoverCluster is a cluster with two coordinators. The embedded cluster's coordinator is the current leader.
type failoverCluster struct {
	*cluster
	gate    *gate
	standby *process
}

func newFailoverCluster(t *testing.T, workers int) *failoverCluster {
	t.Helper()
	return newParallelEnv(t, nil).newFailoverCluster(workers)
}

func (w *testEnv) newFailoverCluster(workers int, flags ...string) *failoverCluster {
	w.Helper()
	c, g := w.newGatedCluster(workers, append(flags, "--lease", "10m")...)
	g.shouldHold = isMidJobLine
	ports, err := harness.FreePorts(2) // fixed ports, so that the coordinator can be restarted on them
	if err != nil {
		w.Fatal(err)
	}
	// Wait before starting the standby, which might otherwise win the first term.
	c.waitForLog(c.coordinator, "this coordinator leads")
	p := &failoverCluster{c, g, c.startCoordinator("127.0.0.1:"+ports[0], "127.0.0.1:"+ports[1], "--join", c.gossipAddress())}
	c.waitForLog(p.standby, "another coordinator leads")
	c.testEnv.extraEnv = append(c.testEnv.extraEnv, "MILLRACE_SERVER="+c.serverAddress()+","+p.standby.startupFields["listen"])
	return p
}

// awaitTakeover waits until the standby has become the leader, and then swaps the fields for the leader and the
// standby.
func (p *failoverCluster) awaitTakeover() {
	p.Helper()
	p.waitForLog(p.standby, "this coordinator leads")
	p.coordinator, p.standby = p.standby, p.coordinator
}

// restartAsStandby restarts a coordinator that has exited.
func (p *failoverCluster) restartAsStandby(old *process) *process {
	p.Helper()
	again := p.startCoordinator(old.startupFields["listen"], old.startupFields["gossip"], "--join", p.gossipAddress())
	p.waitForLog(again, "another coordinator leads")
	return again
}

// startLongJob starts a client that submits a job with a long input file, and waits for its result.
func (c *cluster) startLongJob(name string) *process {
	c.Helper()
	return c.spawn(c.binary, "submit", "--wait", "-q", "--function", "ask", "--batch", "1", "--speculate=false", c.writeLongInput(name))
}

// writeLongInput writes an input file with one line for each batch of a long job.
func (c *cluster) writeLongInput(name string) string {
	c.Helper()
	c.write(name+".txt", strings.Join(longLines(name), "\n")+"\n")
	return name + ".txt"
}

func longLines(name string) []string {
	lines := make([]string, longJobBatches)
	for i := range lines {
		lines[i] = fmt.Sprintf("%s %04d", name, i)
	}
	return lines
}

// wantCompleteResult checks that the waiting client has printed all lines of the result, and no error.
func (c *cluster) wantCompleteResult(waiting *process, name string) {
	c.Helper()
	text, err := io.ReadAll(waiting.out)
	if err != nil || string(text) != c.read(name+".txt") {
		c.Errorf("%s: %v, %d bytes of %d:\n%s", name, err, len(text), len(c.read(name+".txt")), c.logs())
	}
	c.awaitExit(waiting, 0)
	for line := range strings.Lines(waiting.log.String()) {
		// Whether an outage lasts long enough for this warning depends on the machine's speed.
		if !strings.Contains(line, "waiting for the coordinator") {
			c.Errorf("the client logged: %s", line)
		}
	}
}

// A coordinator's failure loses none of a running job's work.
func TestFailover_LosesNoFinishedWork(t *testing.T) {
	t.Parallel()
	for name, injectFault := range map[string]func(*failoverCluster){
		"one is killed": func(p *failoverCluster) {
			p.coordinator.kill()
			p.gate.nextCall().pass() // this batch finishes while there is no leader
			p.awaitTakeover()
		},
		"both are killed": func(p *failoverCluster) {
			p.standby.kill()
			p.coordinator.kill()
			p.coordinator = p.startCoordinator(p.serverAddress(), p.gossipAddress())
			p.waitForLog(p.coordinator, "this coordinator leads")
		},
		"one sleeps": func(p *failoverCluster) {
			p.signal(p.coordinator.cmd, syscall.SIGSTOP)
			p.awaitTakeover()
			p.gate.nextCall().pass()
			p.signal(p.standby.cmd, syscall.SIGCONT)
			p.waitForLog(p.standby, "another coordinator leads", p.serverAddress())
		},
		"one after the other is restarted": func(p *failoverCluster) {
			for range 2 {
				leaver := p.coordinator
				p.signal(leaver.cmd, syscall.SIGTERM)
				p.awaitExit(leaver, 0)
				p.awaitTakeover()
				p.standby = p.restartAsStandby(leaver)
				p.gate.nextCall().pass()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newFailoverCluster(t, 3)
			waiting := p.startLongJob("line")
			held := p.gate.nextCall()
			// The coordinator answers only when the finished batches are in the log. Without this call, a slow
			// disk could fail the test.
			p.run("list")
			injectFault(p)
			held.pass()
			p.gate.open()
			p.wantCompleteResult(waiting, "line")
			p.gate.wantEachRanOnce(longLines("line"))
		})
	}
}

// When the leader and a worker are killed together, only the worker's unacknowledged batches run again.
func TestFailover_RerunsOnlyUnacknowledgedBatches(t *testing.T) {
	t.Parallel()
	for round := range *killRounds {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			p := newFailoverCluster(t, 3)
			client, err := api.Dial(p.serverAddress())
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			waiting := p.startLongJob("line")
			held := p.gate.nextCall()
			jobs, err := client.List(t.Context(), 1)
			if err != nil || len(jobs) != 1 {
				t.Fatal(jobs, err)
			}
			killAtOnce(p.coordinator, p.members[held.worker])
			begun := len(p.gate.linesSoFar())
			p.awaitTakeover()
			p.startWorker(held.worker)
			p.gate.open()
			p.wantCompleteResult(waiting, "line")
			untold := begun - int(jobs[0].GetStats().GetBatchesDone())
			if again := len(p.gate.linesSoFar()) - longJobBatches; again < 1 || again > untold {
				t.Errorf("%d batches ran again; %d had not been acknowledged, one of them for sure", again, untold)
			}
		})
	}
}

// The bucket's server dies, and then the leader. When the server is back, the job continues, and no batch
// has run twice.
func TestFailover_JobSurvivesBucketOutageAndLeaderKill(t *testing.T) {
	t.Parallel()
	server := storetest.NewServer(t, "s3")
	t.Cleanup(func() { server.Close() })
	w := newLongEnv(t, nil)
	w.extraEnv = append(w.extraEnv, server.Env()...)
	p := w.newFailoverCluster(3, "--store", server.URL())
	for _, each := range []*process{p.coordinator, p.standby} {
		each.mayLogErrors = true
	}
	waiting := p.startLongJob("line")
	held := p.gate.nextCall()
	// This call returns once the plan is in the log. Otherwise the standby would start the job from the beginning.
	p.run("list")
	if err := server.Kill(); err != nil {
		t.Fatal(err)
	}
	held.pass()
	p.waitForLog(p.coordinator, "the store fails")
	if got := p.run("submit", "--server", p.serverAddress(), "--function", "same", p.writeLongInput("other")); got.status != 1 || !strings.Contains(got.stderr, "store fails") {
		t.Errorf("a job is submitted while the store fails: %+v", got)
	}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	p.waitForLog(p.coordinator, "the store works again")
	p.gate.nextCall().pass()
	p.coordinator.kill()
	p.awaitTakeover()
	p.gate.open()
	p.wantCompleteResult(waiting, "line")
	p.gate.wantEachRanOnce(longLines("line"))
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

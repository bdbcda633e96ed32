//go:build unix

package main_test

import (
	"flag"
	"fmt"
	"io"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/store/storetest"
)

// These tests kill, stop and restart coordinators while a job runs, and see that it
// is whole, that nothing ran twice, and that whoever waits for it hears of no error.

var rounds = flag.Int("rounds", 2, "how often processes are killed in tests that do so again and again")

// many is how many batches the jobs of these tests have.
const many = 500

// midway reports whether the job waits for the gate at this line. It waits at ten lines
// in its middle.
func midway(line string) bool {
	n, _ := strconv.Atoi(line[len(line)-len("0000"):])
	return n%(many/20) == 0 && many/4 <= n && n < many*3/4
}

// pair is a cluster with two coordinators, of which the one called coordinator leads.
type pair struct {
	*cluster
	gate *gate
	heir *process
}

func newPair(t *testing.T, workers int) *pair {
	t.Helper()
	return parallel(t, nil).newPair(workers)
}

func (w *world) newPair(workers int, flags ...string) *pair {
	w.Helper()
	c, g := w.asking(workers, append(flags, "--lease", "10m")...)
	g.holds = midway
	ports, err := storetest.FreePorts(2) // where it can be started again
	if err != nil {
		w.Fatal(err)
	}
	c.hears(c.coordinator, "this coordinator leads") // or the heir might win the first term
	p := &pair{c, g, c.boss("127.0.0.1:"+ports[0], "127.0.0.1:"+ports[1], "--join", c.gossip())}
	c.hears(p.heir, "another coordinator leads")
	c.world.env = append(c.world.env, "MILLRACE_SERVER="+c.server()+","+p.heir.said["listen"])
	return p
}

// succeeds waits until the heir leads. Who led before is the heir then.
func (p *pair) succeeds() {
	p.Helper()
	p.hears(p.heir, "this coordinator leads")
	p.coordinator, p.heir = p.heir, p.coordinator
}

// returns starts a coordinator again that has ended.
func (p *pair) returns(old *process) *process {
	p.Helper()
	again := p.boss(old.said["listen"], old.said["gossip"], "--join", p.gossip())
	p.hears(again, "another coordinator leads")
	return again
}

// longJob submits a job of many lines, and waits for its result.
func (c *cluster) longJob(name string) *process {
	c.Helper()
	return c.spawn(c.program, "submit", "--wait", "-q", "--function", "ask", "--batch-records", "1", "--speculate=false", c.long(name))
}

// long makes a file of many lines.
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

// whole checks that a job of many lines has all of them, and that whoever waited for
// it heard of no error.
func (c *cluster) whole(waiting *process, name string) {
	c.Helper()
	text, err := io.ReadAll(waiting.out)
	if err != nil || string(text) != c.read(name+".txt") {
		c.Errorf("%s: %v, %d bytes of %d:\n%s", name, err, len(text), len(c.read(name+".txt")), c.logs())
	}
	c.exits(waiting, 0)
	if said := waiting.log.String(); said != "" {
		c.Errorf("it said: %s", said)
	}
}

// What happens to coordinators while a job runs costs nothing of it.
func TestCoordinatorsFail(t *testing.T) {
	for name, strike := range map[string]func(*pair){
		"one is killed": func(p *pair) {
			p.coordinator.kill()
			p.gate.next().pass() // while nobody leads
			p.succeeds()
		},
		"both are killed": func(p *pair) {
			p.heir.kill()
			p.coordinator.kill()
			p.coordinator = p.boss(p.server(), p.gossip())
			p.hears(p.coordinator, "this coordinator leads")
		},
		"one sleeps": func(p *pair) {
			p.signal(p.coordinator.cmd, syscall.SIGSTOP)
			p.succeeds()
			p.gate.next().pass()
			p.signal(p.heir.cmd, syscall.SIGCONT)
			p.hears(p.heir, "another coordinator leads", p.server())
		},
		"one after the other is restarted": func(p *pair) {
			for range 2 {
				leaver := p.coordinator
				p.signal(leaver.cmd, syscall.SIGTERM)
				p.exits(leaver, 0)
				p.succeeds()
				p.heir = p.returns(leaver)
				p.gate.next().pass()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPair(t, 3)
			waiting := p.longJob("line")
			held := p.gate.next()
			p.run("list") // whose answer says that what was done is in the log: a slow disk is no fault here
			strike(p)
			held.pass()
			p.gate.opens()
			p.whole(waiting, "line")
			p.gate.ran(longLines("line"))
		})
	}
}

// A leader and a worker that are killed at once cost what the worker had not told, and
// no more: nothing that was acknowledged runs again.
func TestLeaderAndWorkerKilled(t *testing.T) {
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

// While the server of the bucket is dead nothing is promised. When it is back, and the
// leader dead, all goes on, and nothing has run twice.
func TestBucketFails(t *testing.T) {
	server := storetest.NewServer(t, "s3")
	t.Cleanup(func() { server.Close() })
	w := parallel(t, nil)
	w.env = append(w.env, server.Env()...)
	p := w.newPair(3, "--store", server.URL())
	for _, boss := range []*process{p.coordinator, p.heir} {
		boss.sick = true
	}
	waiting := p.longJob("line")
	held := p.gate.next()
	p.run("list") // answers when the plan is in the log; without that, the heir starts the job from its beginning
	if err := server.Kill(); err != nil {
		t.Fatal(err)
	}
	held.pass()
	p.hears(p.coordinator, "the store fails")
	if got := p.run("submit", "--server", p.server(), "--function", "same", p.long("other")); got.status != 1 || !strings.Contains(got.stderr, "store fails") {
		t.Errorf("a job is submitted while the store fails: %+v", got)
	}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	p.hears(p.coordinator, "the store works again")
	p.gate.next().pass()
	p.coordinator.kill()
	p.succeeds()
	p.gate.opens()
	p.whole(waiting, "line")
	p.gate.ran(longLines("line"))
}

// killAtOnce kills processes, and then waits for their ends.
func killAtOnce(all ...*process) {
	for _, p := range all {
		p.cmd.Process.Kill()
	}
	for _, p := range all {
		<-p.done
	}
}

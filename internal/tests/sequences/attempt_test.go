//go:build linux && cgo

package sequences

import (
	"cmp"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// stop is a way to end an attempt early.
type stop struct {
	name         string
	needsCluster bool
	// usesWire means that the stop comes just before an operation on the output, triggered by the tripwire.
	// Otherwise the test service stops answering the job's calls, and the stop comes once the batches of all
	// answered calls have finished. In that case the job must not lose any answer.
	usesWire bool
	strike   func(*trial)
	after    int // the number of calls or operations before the stop
}

var stops = []stop{
	{name: "Ctrl-C", strike: func(t *trial) { t.client.Signal(syscall.SIGINT) }},
	{name: "kill", strike: func(t *trial) { t.client.kill() }},
	{name: "kill of the writer", usesWire: true, strike: func(t *trial) {
		if t.writer() != t.client {
			t.restart(t.lab.restartWorker)
		}
	}},
	{name: "kill of the worker", needsCluster: true, strike: func(t *trial) { t.restart(t.lab.restartWorker) }},
	{name: "kill of the cluster", needsCluster: true, strike: func(t *trial) { t.restart(t.lab.restartCluster) }},
}

// result is the outcome of an attempt.
type result struct {
	status     int // -1 after a kill
	stderr     string
	summary    *pb.Summary
	calls      int
	hadTrouble bool // the test has given the attempt a reason to fail
}

func (r result) refusal() *pb.Note { return r.summary.GetRefusal() }

// trial is an attempt in progress.
type trial struct {
	*story
	result
	client   *process
	job      *pb.Job // the latest status
	planned  *stop   // nil once the stop has happened
	incoming <-chan call
	held     []call
	holds    bool
}

// attempt runs a command in a process of its own, and serves the job's calls until the job has ended.
func (s *story) attempt(args []string, planned *stop) result {
	ctx, hangUp := context.WithCancel(s.Context())
	defer hangUp()
	t := &trial{story: s, planned: planned, incoming: s.listen(ctx), result: result{hadTrouble: s.isHasty()}}
	t.follow(args)
	if t.calls > 0 {
		clear(s.unsent)
	}
	if hasStruck := planned != t.planned; hasStruck && !s.isLocal && !api.Ended(t.job.GetState()) {
		t.endAbandonedJob()
	}
	// A failure stops the job's other batches, so their calls may be repeated.
	if t.job.GetState() == pb.JobState_JOB_STATE_FAILED || s.isHasty() {
		t.excuseUnfinished()
	}
	return t.result
}

// restart replaces the worker, and makes the test service answer calls again.
func (t *trial) restart(replace func()) {
	replace()
	t.held, t.holds = nil, false
}

// writer returns the process that writes the output.
func (t *trial) writer() *process {
	if t.isLocal || t.to == toFile {
		return t.client
	}
	return t.lab.worker
}

// follow runs a command, and handles all events until it exits.
func (t *trial) follow(args []string) {
	var stderr strings.Builder
	events := t.startClient(args, &stderr)
	defer func() {
		t.client.stop()
		t.status, t.stderr = t.client.Wait(), stderr.String()
		t.Logf("%sstatus %d", t.stderr, t.status)
	}()
	tripped := make(chan struct{}, 1)
	if victim := t.writer(); t.planned != nil && t.planned.usesWire {
		t.lab.wire.arm(t.planned.after+1, filepath.Join(t.dir, lake), func() { tripped <- struct{}{}; victim.kill() })
		defer t.lab.wire.disarm()
	}
	for timeout := time.After(patience); events != nil || len(tripped) > 0; {
		select {
		case c := <-t.incoming:
			t.take(c)
		case event, isOpen := <-events:
			if t.observe(event); !isOpen {
				t.lab.wire.disarm()
				events = nil
			}
		case <-tripped:
			t.lab.wire.disarm()
			// A local run has just been killed, so don't answer its remaining calls.
			t.isCutOff, t.holds = true, t.isLocal
			t.excuseUnfinished()
			t.strike()
		case <-timeout:
			t.Logf("%d calls are held, and the job is %v", len(t.held), t.job)
			t.Fatalf("the command hangs")
		}
		if isSettled := t.job != nil && t.unfinished() <= t.mayRepeat; t.holds && t.planned != nil && isSettled {
			t.strike()
		}
	}
	t.client.Wait() // the deferred function reads the status
}

func (t *trial) observe(event *pb.Event) {
	t.summary = cmp.Or(event.GetEnd(), t.summary)
	t.job = cmp.Or(event.GetProgress(), event.GetEnd().GetJob(), t.job)
	t.id = cmp.Or(t.id, t.job.GetId())
}

// take answers a call from the job. If a planned stop is due, it leaves the call unanswered instead.
func (t *trial) take(c call) {
	if isOrphan := c.process != cmp.Or(t.lab.worker, t.client).number; isOrphan {
		return
	}
	t.calls++
	if t.planned != nil && !t.planned.usesWire && t.calls > t.planned.after {
		t.holds = true
	}
	if t.holds {
		t.held = append(t.held, c)
	} else if !t.answer(c) {
		t.hadTrouble = true
	}
	if limit := must.Get(strconv.Atoi(t.limits["concurrency"])); len(t.held) > limit {
		t.Fatalf("more than %d calls run at once", limit)
	}
}

func (t *trial) strike() {
	planned := t.planned
	t.Logf("%s after %d", planned.name, planned.after)
	t.counts.add("stop", planned.name)
	t.planned, t.hadTrouble, t.wasStopped = nil, true, true
	planned.strike(t)
}

// unfinished counts the records that the test service has answered, but that the job has not yet reported in a
// finished batch.
func (t *trial) unfinished() int {
	return len(t.answers) - int(t.job.GetStats().GetCounters().GetRecordsOut())
}

// excuseUnfinished allows the job to repeat the calls of this attempt's unfinished batches.
func (t *trial) excuseUnfinished() {
	t.mayRepeat = max(t.mayRepeat, min(t.unfinished(), t.mayRepeat+t.calls))
	t.Logf("%d calls may be repeated", t.mayRepeat)
}

// endAbandonedJob handles a job that is still running on the cluster after its client has gone. It either cancels
// the job, or lets it run to its end.
func (t *trial) endAbandonedJob() {
	defer func(first result) { t.result = first }(t.result)
	if t.holds && chance(t.T, 60) {
		cancel := t.lab.launch(t.lab.command("program", harness.Self(), "cancel", t.id), harness.Launch)
		defer cancel.stop()
		if status := cancel.Wait(); status != 0 {
			t.Fatalf("millrace cancel ended with status %d", status)
		}
		t.counts.add("stop", "cancel")
		return
	}
	t.holds = false
	for _, c := range t.held {
		t.answer(c)
	}
	t.follow([]string{"get", "--watch", t.id})
}

// hostVariable is the environment variable that gives the started program a different host name.
const hostVariable = "SEQUENCES_HOST"

var canRenameHost = sync.OnceValue(func() bool { return exec.Command("unshare", "-ru", "hostname", "other").Run() == nil })

// startClient starts a command in the user's environment, and returns its events.
func (t *trial) startClient(args []string, stderr *strings.Builder) <-chan *pb.Event {
	t.Logf("on %s, in %s, with TZ=%s: millrace %q", t.host, t.workDir, t.zone, args)
	cmd := t.lab.command("program", harness.Self(), append(args, "--events=/dev/stdout")...)
	cmd.Dir, cmd.Stderr, cmd.Env = t.workDir, stderr, append(cmd.Env, "TZ="+t.zone, "PWD="+t.workDir)
	if canRenameHost() {
		cmd.Env = append(cmd.Env, hostVariable+"="+t.host)
		cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER | syscall.CLONE_NEWUTS
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	} else {
		t.counts.add("SKIPPED: another host name, which needs user namespaces")
	}
	p := t.lab.launch(cmd, t.lab.wire.launch)
	t.client = p
	events, ended := make(chan *pb.Event), t.Context().Done()
	go func() {
		defer close(events)
		for line, err := p.Out.ReadBytes('\n'); err == nil; line, err = p.Out.ReadBytes('\n') {
			if event := (&pb.Event{}); protojson.Unmarshal(line, event) == nil {
				select {
				case events <- event:
				case <-ended:
				}
			}
		}
	}()
	return events
}

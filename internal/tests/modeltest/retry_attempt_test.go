//go:build linux && cgo

package modeltest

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

// interruption is a way to end an attempt early.
type interruption struct {
	name         string
	needsCluster bool
	// usesTripwire means that the stop comes just before an operation on the output, triggered by the tripwire.
	// Otherwise the test service stops answering the job's calls, and the stop comes once the batches of all
	// answered calls have finished. In that case the job must not lose any answer.
	usesTripwire          bool
	interrupt             func(*runningAttempt)
	eventsBeforeInterrupt int // the number of calls or operations before the stop
}

var interruptions = []interruption{
	{name: "Ctrl-C", interrupt: func(t *runningAttempt) { t.client.Signal(syscall.SIGINT) }},
	{name: "kill", interrupt: func(t *runningAttempt) { t.client.kill() }},
	{name: "kill of the writer", usesTripwire: true, interrupt: func(t *runningAttempt) {
		if t.outputWriterProcess() != t.client {
			t.restartAndResumeCalls(t.env.restartWorker)
		}
	}},
	{name: "kill of the worker", needsCluster: true, interrupt: func(t *runningAttempt) { t.restartAndResumeCalls(t.env.restartWorker) }},
	{name: "kill of the cluster", needsCluster: true, interrupt: func(t *runningAttempt) { t.restartAndResumeCalls(t.env.restartCluster) }},
}

// attemptResult is the outcome of an attempt.
type attemptResult struct {
	exitStatus         int // -1 after a kill
	stderr             string
	summary            *pb.Summary
	callCount          int
	hadInjectedFailure bool // the test has given the attempt a reason to fail
}

func (r attemptResult) refusal() *pb.Note { return r.summary.GetRefusal() }

// runningAttempt is an attempt in progress.
type runningAttempt struct {
	*retrySequence
	attemptResult
	client                 *childProcess
	job                    *pb.Job       // the latest status
	pendingInterruption    *interruption // nil once the stop has happened
	incomingCalls          <-chan serviceCall
	unansweredCalls        []serviceCall
	isWithholdingResponses bool
}

// runAttempt runs a command in a process of its own, and serves the job's calls until the job has ended.
func (s *retrySequence) runAttempt(args []string, planned *interruption) attemptResult {
	ctx, hangUp := context.WithCancel(s.Context())
	defer hangUp()
	t := &runningAttempt{retrySequence: s, pendingInterruption: planned, incomingCalls: s.listenForCalls(ctx), attemptResult: attemptResult{hadInjectedFailure: s.hasShortTimeout()}}
	t.runClientUntilExit(args)
	if t.callCount > 0 {
		clear(s.unsentLimitFlags)
	}
	if hasStruck := planned != t.pendingInterruption; hasStruck && !s.isLocal && !api.Ended(t.job.GetState()) {
		t.endAbandonedJob()
	}
	// A failure stops the job's other batches, so their calls may be repeated.
	if t.job.GetState() == pb.JobState_JOB_STATE_FAILED || s.hasShortTimeout() {
		t.allowUnfinishedRepeats()
	}
	return t.attemptResult
}

// restartAndResumeCalls replaces the worker, and makes the test service answer calls again.
func (t *runningAttempt) restartAndResumeCalls(replace func()) {
	replace()
	t.unansweredCalls, t.isWithholdingResponses = nil, false
}

// outputWriterProcess returns the process that writes the output.
func (t *runningAttempt) outputWriterProcess() *childProcess {
	if t.isLocal || t.outputKind == fileOutput {
		return t.client
	}
	return t.env.worker
}

// runClientUntilExit runs a command, and handles all events until it exits.
func (t *runningAttempt) runClientUntilExit(args []string) {
	var stderr strings.Builder
	events := t.startClient(args, &stderr)
	defer func() {
		t.client.killAndWait()
		t.exitStatus, t.stderr = t.client.Wait(), stderr.String()
		t.Logf("%sstatus %d", t.stderr, t.exitStatus)
	}()
	tripped := make(chan struct{}, 1)
	if victim := t.outputWriterProcess(); t.pendingInterruption != nil && t.pendingInterruption.usesTripwire {
		t.env.tripwire.arm(t.pendingInterruption.eventsBeforeInterrupt+1, filepath.Join(t.dir, outputParentDir), func() { tripped <- struct{}{}; victim.kill() })
		defer t.env.tripwire.disarm()
	}
	for timeout := time.After(commandTimeout); events != nil || len(tripped) > 0; {
		select {
		case c := <-t.incomingCalls:
			t.handleCall(c)
		case event, isOpen := <-events:
			if t.recordEvent(event); !isOpen {
				t.env.tripwire.disarm()
				events = nil
			}
		case <-tripped:
			t.env.tripwire.disarm()
			// A local run has just been killed, so don't answer its remaining calls.
			t.mayHavePartialCommit, t.isWithholdingResponses = true, t.isLocal
			t.allowUnfinishedRepeats()
			t.fireInterruption()
		case <-timeout:
			t.Logf("%d calls are held, and the job is %v", len(t.unansweredCalls), t.job)
			t.Fatalf("the command hangs")
		}
		if isSettled := t.job != nil && t.unreportedRecordCount() <= t.allowedRepeatedCalls; t.isWithholdingResponses && t.pendingInterruption != nil && isSettled {
			t.fireInterruption()
		}
	}
	t.client.Wait() // the deferred function reads the status
}

func (t *runningAttempt) recordEvent(event *pb.Event) {
	t.summary = cmp.Or(event.GetEnd(), t.summary)
	t.job = cmp.Or(event.GetProgress(), event.GetEnd().GetJob(), t.job)
	t.jobID = cmp.Or(t.jobID, t.job.GetId())
}

// handleCall answers a call from the job. If a planned stop is due, it leaves the call unanswered instead.
func (t *runningAttempt) handleCall(c serviceCall) {
	if isOrphan := c.processNumber != cmp.Or(t.env.worker, t.client).serialNumber; isOrphan {
		return
	}
	t.callCount++
	if t.pendingInterruption != nil && !t.pendingInterruption.usesTripwire && t.callCount > t.pendingInterruption.eventsBeforeInterrupt {
		t.isWithholdingResponses = true
	}
	if t.isWithholdingResponses {
		t.unansweredCalls = append(t.unansweredCalls, c)
	} else if !t.respondToCall(c) {
		t.hadInjectedFailure = true
	}
	if limit := must.Get(strconv.Atoi(t.limitFlags["concurrency"])); len(t.unansweredCalls) > limit {
		t.Fatalf("more than %d calls run at once", limit)
	}
}

func (t *runningAttempt) fireInterruption() {
	planned := t.pendingInterruption
	t.Logf("%s after %d", planned.name, planned.eventsBeforeInterrupt)
	t.outcomeCounts.increment("stop", planned.name)
	t.pendingInterruption, t.hadInjectedFailure, t.wasInterrupted = nil, true, true
	planned.interrupt(t)
}

// unreportedRecordCount counts the records that the test service has answered, but that the job has not yet reported in a
// finished batch.
func (t *runningAttempt) unreportedRecordCount() int {
	return len(t.responsesByRecord) - int(t.job.GetStats().GetCounters().GetRecordsOut())
}

// allowUnfinishedRepeats allows the job to repeat the calls of this attempt's unfinished batches.
func (t *runningAttempt) allowUnfinishedRepeats() {
	t.allowedRepeatedCalls = max(t.allowedRepeatedCalls, min(t.unreportedRecordCount(), t.allowedRepeatedCalls+t.callCount))
	t.Logf("%d calls may be repeated", t.allowedRepeatedCalls)
}

// endAbandonedJob handles a job that is still running on the cluster after its client has gone. It either cancels
// the job, or lets it run to its end.
func (t *runningAttempt) endAbandonedJob() {
	defer func(first attemptResult) { t.attemptResult = first }(t.attemptResult)
	if t.isWithholdingResponses && percentChance(t.T, 60) {
		cancel := t.env.launchProcess(t.env.newCommand("program", harness.TestBinaryPath(), "cancel", t.jobID), harness.Launch)
		defer cancel.killAndWait()
		if status := cancel.Wait(); status != 0 {
			t.Fatalf("millrace cancel ended with status %d", status)
		}
		t.outcomeCounts.increment("stop", "cancel")
		return
	}
	t.isWithholdingResponses = false
	for _, c := range t.unansweredCalls {
		t.respondToCall(c)
	}
	t.runClientUntilExit([]string{"get", "--watch", t.jobID})
}

// hostnameEnvVar is the environment variable that gives the started program a different host name.
const hostnameEnvVar = "SEQUENCES_HOST"

var canRenameHost = sync.OnceValue(func() bool { return exec.Command("unshare", "-ru", "hostname", "other").Run() == nil })

// startClient starts a command in the user's environment, and returns its events.
func (t *runningAttempt) startClient(args []string, stderr *strings.Builder) <-chan *pb.Event {
	t.Logf("on %s, in %s, with TZ=%s: millrace %q", t.hostname, t.workDir, t.timeZone, args)
	cmd := t.env.newCommand("program", harness.TestBinaryPath(), append(args, "--events=/dev/stdout")...)
	cmd.Dir, cmd.Stderr, cmd.Env = t.workDir, stderr, append(cmd.Env, "TZ="+t.timeZone, "PWD="+t.workDir)
	if canRenameHost() {
		cmd.Env = append(cmd.Env, hostnameEnvVar+"="+t.hostname)
		cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER | syscall.CLONE_NEWUTS
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	} else {
		t.outcomeCounts.increment("SKIPPED: another host name, which needs user namespaces")
	}
	p := t.env.launchProcess(cmd, t.env.tripwire.launch)
	t.client = p
	events, ended := make(chan *pb.Event), t.Context().Done()
	go func() {
		defer close(events)
		for line, err := p.Stdout.ReadBytes('\n'); err == nil; line, err = p.Stdout.ReadBytes('\n') {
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

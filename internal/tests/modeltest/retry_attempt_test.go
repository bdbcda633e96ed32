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

// This file runs one attempt of a retry sequence, which here means one millrace command, and may interrupt it. A single
// goroutine handles the job's calls, the client's events and the tripwire. An interruption without the tripwire has
// three phases:
//
//  1. The service responds to the first eventsBeforeInterrupt calls.
//  2. It withholds all further responses, until the job has reported the records that it has responses for.
//  3. The interruption fires. No response is then part of an unfinished batch, so no such call may be repeated.

// interruption is a way to end an attempt early.
type interruption struct {
	name         string
	needsCluster bool
	// usesTripwire means that the tripwire fires the interruption, just before an operation on the output. Otherwise
	// the interruption follows the phases described above.
	usesTripwire          bool
	interrupt             func(*runningAttempt)
	eventsBeforeInterrupt int // the number of calls or operations before the interruption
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
	pendingInterruption    *interruption // nil once the interruption has fired
	incomingCalls          <-chan serviceCall
	unansweredCalls        []serviceCall
	isWithholdingResponses bool
}

// runAttempt runs a command in a process of its own, and serves the job's calls until the job has ended.
func (s *retrySequence) runAttempt(args []string, planned *interruption) attemptResult {
	ctx, hangUp := context.WithCancel(s.Context())
	defer hangUp()
	attempt := &runningAttempt{
		retrySequence: s, pendingInterruption: planned, incomingCalls: s.listenForCalls(ctx),
		attemptResult: attemptResult{hadInjectedFailure: s.hasShortTimeout()},
	}
	attempt.runClientUntilExit(args)

	if attempt.callCount > 0 {
		clear(s.unsentLimitFlags)
	}
	if wasInterrupted := planned != attempt.pendingInterruption; wasInterrupted && !s.isLocal && !api.Ended(attempt.job.GetState()) {
		attempt.endAbandonedJob()
	}

	// A failure stops the job's other batches, so their calls may be repeated.
	if attempt.job.GetState() == pb.JobState_JOB_STATE_FAILED || s.hasShortTimeout() {
		attempt.allowUnfinishedRepeats()
	}
	return attempt.attemptResult
}

// restartAndResumeCalls replaces the worker, and makes fakeService respond to calls again.
func (a *runningAttempt) restartAndResumeCalls(replace func()) {
	replace()
	a.unansweredCalls, a.isWithholdingResponses = nil, false
}

// outputWriterProcess returns the process that writes the output.
func (a *runningAttempt) outputWriterProcess() *childProcess {
	if a.isLocal || a.outputKind == fileOutput {
		return a.client
	}
	return a.env.worker
}

// runClientUntilExit runs a command, and handles all events until it exits.
func (a *runningAttempt) runClientUntilExit(args []string) {
	var stderr strings.Builder
	events := a.startClient(args, &stderr)
	defer func() {
		a.client.killAndWait()
		a.exitStatus, a.stderr = a.client.Wait(), stderr.String()
		a.Logf("%sstatus %d", a.stderr, a.exitStatus)
	}()

	tripped := make(chan struct{}, 1)
	if victim := a.outputWriterProcess(); a.pendingInterruption != nil && a.pendingInterruption.usesTripwire {
		a.env.tripwire.arm(a.pendingInterruption.eventsBeforeInterrupt+1, filepath.Join(a.dir, outputParentDir),
			func() { tripped <- struct{}{}; victim.kill() })
		defer a.env.tripwire.disarm()
	}

	for timeout := time.After(commandTimeout); events != nil || len(tripped) > 0; {
		select {
		case c := <-a.incomingCalls:
			a.handleCall(c)
		case event, isOpen := <-events:
			if a.recordEvent(event); !isOpen {
				a.env.tripwire.disarm()
				events = nil
			}
		case <-tripped:
			a.env.tripwire.disarm()
			// A local run has just been killed, so don't respond to its remaining calls.
			a.mayHavePartialCommit, a.isWithholdingResponses = true, a.isLocal
			a.allowUnfinishedRepeats()
			a.fireInterruption()
		case <-timeout:
			a.Logf("%d calls are held, and the job is %v", len(a.unansweredCalls), a.job)
			a.Fatalf("the command hangs")
		}

		// Fire once the job has reported every response, apart from those that it is already allowed to repeat.
		if isSettled := a.job != nil && a.unreportedRecordCount() <= a.allowedRepeatedCalls; a.isWithholdingResponses &&
			a.pendingInterruption != nil && isSettled {
			a.fireInterruption()
		}
	}
	a.client.Wait() // the deferred function reads the status
}

func (a *runningAttempt) recordEvent(event *pb.Event) {
	a.summary = cmp.Or(event.GetEnd(), a.summary)
	a.job = cmp.Or(event.GetProgress(), event.GetEnd().GetJob(), a.job)
	a.jobID = cmp.Or(a.jobID, a.job.GetId())
}

// handleCall responds to a call from the job. If an interruption is due, it withholds the response instead.
func (a *runningAttempt) handleCall(c serviceCall) {
	// Ignore late calls from the programs of a process that has been killed.
	if isOrphan := c.processNumber != cmp.Or(a.env.worker, a.client).serialNumber; isOrphan {
		return
	}

	a.callCount++
	if a.pendingInterruption != nil && !a.pendingInterruption.usesTripwire && a.callCount > a.pendingInterruption.eventsBeforeInterrupt {
		a.isWithholdingResponses = true
	}
	if a.isWithholdingResponses {
		a.unansweredCalls = append(a.unansweredCalls, c)
	} else if !a.respondToCall(c) {
		a.hadInjectedFailure = true
	}

	if limit := must.Get(strconv.Atoi(a.limitFlags["concurrency"])); len(a.unansweredCalls) > limit {
		a.Fatalf("more than %d calls run at once", limit)
	}
}

func (a *runningAttempt) fireInterruption() {
	planned := a.pendingInterruption
	a.Logf("%s after %d", planned.name, planned.eventsBeforeInterrupt)
	a.outcomeCounts.increment("stop", planned.name)
	a.pendingInterruption, a.hadInjectedFailure, a.wasInterrupted = nil, true, true
	planned.interrupt(a)
}

// unreportedRecordCount counts the records that fakeService has answered, but that the job has not yet reported in a
// finished batch.
func (a *runningAttempt) unreportedRecordCount() int {
	return len(a.responsesByRecord) - int(a.job.GetStats().GetCounters().GetRecordsOut())
}

// allowUnfinishedRepeats allows the job to repeat the calls of this attempt's unfinished batches. The allowance becomes
// the number of unreported records, but it never shrinks, and grows by at most this attempt's calls.
func (a *runningAttempt) allowUnfinishedRepeats() {
	a.allowedRepeatedCalls = max(a.allowedRepeatedCalls, min(a.unreportedRecordCount(), a.allowedRepeatedCalls+a.callCount))
	a.Logf("%d calls may be repeated", a.allowedRepeatedCalls)
}

// endAbandonedJob handles a job that is still running on the cluster after its client has gone. It either cancels
// the job, or lets it run to its end.
func (a *runningAttempt) endAbandonedJob() {
	// Keep the result of the original command, which `get --watch` would overwrite.
	defer func(first attemptResult) { a.attemptResult = first }(a.attemptResult)
	if a.isWithholdingResponses && percentChance(a.T, 60) {
		cancel := a.env.launchProcess(a.env.newCommand("program", harness.TestBinaryPath(), "cancel", a.jobID), harness.Launch)
		defer cancel.killAndWait()
		if status := cancel.Wait(); status != 0 {
			a.Fatalf("millrace cancel ended with status %d", status)
		}
		a.outcomeCounts.increment("stop", "cancel")
		return
	}

	a.isWithholdingResponses = false
	for _, c := range a.unansweredCalls {
		a.respondToCall(c)
	}
	a.runClientUntilExit([]string{"get", "--watch", a.jobID})
}

// hostnameEnvVar is the environment variable that gives the started program a different host name.
const hostnameEnvVar = "SEQUENCES_HOST"

// canRenameHost reports whether user namespaces are available, in which a process can have its own host name.
var canRenameHost = sync.OnceValue(func() bool { return exec.Command("unshare", "-ru", "hostname", "other").Run() == nil })

// startClient starts a command in the user's environment, and returns its events.
func (a *runningAttempt) startClient(args []string, stderr *strings.Builder) <-chan *pb.Event {
	a.Logf("on %s, in %s, with TZ=%s: millrace %q", a.hostname, a.workDir, a.timeZone, args)
	cmd := a.env.newCommand("program", harness.TestBinaryPath(), append(args, "--events=/dev/stdout")...)
	cmd.Dir, cmd.Stderr, cmd.Env = a.workDir, stderr, append(cmd.Env, "TZ="+a.timeZone, "PWD="+a.workDir)

	if canRenameHost() {
		cmd.Env = append(cmd.Env, hostnameEnvVar+"="+a.hostname)
		cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER | syscall.CLONE_NEWUTS
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	} else {
		a.outcomeCounts.increment("SKIPPED: another host name, which needs user namespaces")
	}

	p := a.env.launchProcess(cmd, a.env.tripwire.launch)
	a.client = p
	events, ended := make(chan *pb.Event), a.Context().Done()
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

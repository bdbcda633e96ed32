package e2e

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// sleepingJob is a job whose items print their number and then sleep, which occupies many slots with little CPU time.
type sleepingJob struct {
	items      []string
	startsFile string // receives a line whenever an item starts
	submit     *harness.Process
	output     chan string // receives the result when submit has ended
}

// submitSleepingJob submits a job that has as many items for each slot of the fleet as there are rounds.
func (f *testFleet) submitSleepingJob(rounds int, itemDuration time.Duration) *sleepingJob {
	job := &sleepingJob{startsFile: f.TempDir() + "/starts", output: make(chan string, 1)}
	for i := range rounds * fleetWorkerSlots * len(f.runningWorkers()) {
		job.items = append(job.items, fmt.Sprintf("%05d", i))
	}
	harness.WriteFile(f, job.startsFile, "")
	script := f.path("item.sh")
	harness.WriteFile(f, script, `echo "$1" >>"$2"; echo "$1"; exec sleep "$3"`)

	command := fmt.Sprintf("sh '%s' {} '%s' %g", script, job.startsFile, itemDuration.Seconds())
	job.submit = harness.Start(f, f.clientCommand(append([]string{"submit", "--wait", "--command", command, ":::"}, job.items...)...))
	go func() {
		output, _ := io.ReadAll(job.submit.Stdout) // a failed read shows as a wrong result
		<-job.submit.Done
		job.output <- string(output)
	}()
	f.Cleanup(f.cancelLatestJobIfFailed)
	return job
}

// cancelLatestJobIfFailed keeps the job of a failed phase from occupying the slots of the next phase.
func (f *testFleet) cancelLatestJobIfFailed() {
	if !f.Failed() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), fleetCallTimeout)
	defer cancel()
	jobs, _ := f.client.List(ctx, 1)
	for _, job := range jobs {
		f.client.Cancel(ctx, job.GetId(), "the phase has failed") // the job may have ended already
	}
}

// startBusyJob submits a job of four-second items, and waits until as many have started as the fleet has slots.
func (f *testFleet) startBusyJob(rounds int) *sleepingJob {
	f.Helper()
	job := f.submitSleepingJob(rounds, 4*time.Second)
	f.await("the job fills the fleet", func() bool {
		if hasProcessExited(job.submit) {
			f.Fatalf("the job has ended before the shock: %.4000s", job.submit.Log)
		}
		return f.countStarts(job) >= len(job.items)/rounds
	})
	return job
}

func (f *testFleet) countStarts(job *sleepingJob) int {
	starts, err := os.ReadFile(job.startsFile)
	must.OK(f, err)
	return strings.Count(string(starts), "\n")
}

// wantExactResult waits until a job ends, and checks that its result contains each item once. It returns the number of
// starts beyond the first of each item.
func (f *testFleet) wantExactResult(job *sleepingJob) (repeated int) {
	f.Helper()
	var output string
	select {
	case output = <-job.output: // also when f.ctx ends, which kills submit
	case <-time.After(fleetWaitTimeout):
		f.Fatalf("the job doesn't end, after %d starts of %d items: %.4000s", f.countStarts(job), len(job.items), job.submit.Log)
	}
	must.OK(f, context.Cause(f.ctx))

	got := slices.Sorted(slices.Values(strings.Fields(output)))
	if state := job.submit.Cmd.ProcessState; !state.Success() || !slices.Equal(got, job.items) {
		f.Fatalf("the result has %d lines, %d of them distinct, but want each of %d items once; %v: %.4000s",
			len(got), len(slices.Compact(got)), len(job.items), state, job.submit.Log)
	}
	repeated = f.countStarts(job) - len(job.items)
	f.Logf("the result of %d items is exact, with %d repeated starts", len(job.items), repeated)
	return repeated
}

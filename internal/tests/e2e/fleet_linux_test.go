package e2e

import (
	"flag"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

var fleetWorkers = flag.Int("fleet-workers", 0, "the largest number of workers in TestFleet_GrowsAndSurvivesShocks, at least 8")

const (
	// The shocks hit fewer workers than the fleet has at its largest, because all of them share one machine's cores.
	maxShockWorkers = 100
	maxRackWorkers  = 50
	// partitionDuration is how long a partition lasts, and how long the test watches its aftermath. It must suffice for
	// leases to expire, and for the isolated workers to suspect the others.
	partitionDuration = 30 * time.Second
)

// A cluster with TLS and default flags grows in waves, and then runs a job of sleeping items through each of several
// shocks. Every phase first brings the fleet to the size that it needs, so that it can also run alone. Durations and
// costs depend on the machine, so the test only logs them, in lines that begin with "measured".
func TestFleet_GrowsAndSurvivesShocks(t *testing.T) {
	if *fleetWorkers == 0 {
		t.Skip("SKIPPED: it runs in make fleet")
	}
	if os.Getpid() != 1 {
		t.Fatal("this test changes mounts and network devices, so it must run under scripts/hosts/isolate; use make fleet")
	}
	if *fleetWorkers < 8 {
		t.Fatal("-fleet-workers must be at least 8, so that two workers are a clear minority")
	}

	f := newTestFleet(t, *fleetWorkers)
	shockWorkers := min(*fleetWorkers, maxShockWorkers)
	f.runPhase("Grow", 0, f.growAndMeasure)
	f.runPhase("KillWorkers", shockWorkers, f.killWorkersDuringJob)
	f.runPhase("Partition", shockWorkers, f.partitionDuringJob)
	f.runPhase("KillLeader", shockWorkers, f.killLeaderDuringJob)
	f.runPhase("Drain", shockWorkers, f.drainDuringJob)
	f.runPhase("Rack", min(*fleetWorkers, maxRackWorkers), f.isolateLeaderDuringJob)
	f.wantNoLogsAboutOtherWorkers()
}

// growAndMeasure adds the workers in four waves, and pauses halfway through the first. No attached worker may lose its
// session during a wave or while the fleet is idle. A worker may reconnect during a job, as a few do when a slow
// machine starts hundreds of items at once.
func (f *testFleet) growAndMeasure() {
	total := len(f.allWorkers)
	for _, size := range []int{total / 8, total / 4, total / 2, total * 3 / 4, total} {
		beforeWave := f.readSessionStarts()
		f.resize(size)
		f.wantSameSessions(beforeWave)

		if size == total/8 || size == total/2 || size == total {
			beforeIdling := f.readSessionStarts()
			idleLeaderCores := f.measureIdleCosts()
			f.wantSameSessions(beforeIdling)
			f.measureJobCosts(idleLeaderCores)
		}
	}
}

// readSessionStarts returns the time at which each running worker's session began.
func (f *testFleet) readSessionStarts() map[string]time.Time {
	f.Helper()
	workers, err := f.listWorkers()
	must.OK(f, err)

	starts := map[string]time.Time{}
	for _, name := range f.runningWorkers() {
		starts[name] = workers[name].GetAttached().AsTime()
	}
	return starts
}

// wantSameSessions checks that the workers still have the sessions that an earlier readSessionStarts returned.
func (f *testFleet) wantSameSessions(earlier map[string]time.Time) {
	f.Helper()
	current := f.readSessionStarts()

	var dropped []string
	for name, start := range earlier {
		if !current[name].Equal(start) {
			dropped = append(dropped, name)
		}
	}
	if len(dropped) > 0 {
		f.Errorf("in a fleet of %d, %d attached workers lost their sessions: %v", len(current), len(dropped), dropped)
	}
}

func (f *testFleet) killWorkersDuringJob() {
	workers := f.runningWorkers()
	victims := workers[len(workers)*7/10:]
	job := f.startBusyJob(4)

	f.kill(victims...)
	f.awaitReadyCount(victims, 0)
	f.resize(len(workers))
	f.wantExactResult(job)
}

// partitionDuringJob cuts off half of the workers. When they return, they spread the stale news that the other half has
// failed, which must not affect workers whose heartbeats never stopped.
func (f *testFleet) partitionDuringJob() {
	workers := f.runningWorkers()
	healthy, isolated := workers[:len(workers)/2], workers[len(workers)/2:]
	job := f.startBusyJob(12)
	logOffset := len(f.readLog(f.leader))

	f.cutOff(isolated...)
	f.wantAlwaysReady("during the partition", healthy, isolated, 0)
	f.reconnect(isolated...)
	f.wantAlwaysReady("after the partition", healthy, isolated, len(isolated))
	f.wantExactResult(job)

	losses := regexp.MustCompile(`msg="batch lost".* worker=(\S+).*`).FindAllStringSubmatch(f.readLog(f.leader)[logOffset:], -1)
	if len(losses) == 0 {
		f.Error("the leader logged no lost batch, even for the isolated workers; has the message changed?")
	}
	losses = slices.DeleteFunc(losses, func(match []string) bool { return slices.Contains(isolated, match[1]) })
	if len(losses) > 0 {
		f.Errorf("healthy workers lost %d leases, for example: %s", len(losses), losses[0][0])
	}
}

// wantAlwaysReady checks that the leader keeps showing the healthy workers as ready. It watches them for
// partitionDuration, and beyond that until exactly readyOthers of the other workers are ready.
func (f *testFleet) wantAlwaysReady(when string, healthy, others []string, readyOthers int) {
	f.Helper()
	began := time.Now()
	paused := map[string]bool{}
	f.await("the fleet settles "+when, func() bool {
		listed, err := f.listWorkers()
		if err != nil {
			f.Logf("cannot list the workers %s: %v", when, err)
			return false
		}
		for _, name := range healthy {
			if listed[name].GetState() == pb.WorkerState_WORKER_STATE_READY {
				continue
			}
			if len(paused) == 0 {
				f.Errorf("%s, at %.1f s: the healthy worker %s", when, time.Since(began).Seconds(), listed.describe(name))
			}
			paused[name] = true
		}
		return time.Since(began) > partitionDuration && listed.countReady(others) == readyOthers
	})
	if len(paused) > 0 {
		f.Errorf("%s, %d of %d healthy workers paused: %v", when, len(paused), len(healthy), slices.Sorted(maps.Keys(paused)))
	}
}

func (f *testFleet) killLeaderDuringJob() {
	job := f.startBusyJob(4)
	formerLeader := f.leader

	killedAt := time.Now()
	f.kill(formerLeader)
	f.await("the standby takes over", func() bool { return f.isLeader(f.standby()) })
	f.useLeader(f.standby())
	f.awaitAllReady()
	f.Logf("measured: all workers were ready at the new leader %.1f s after the kill", time.Since(killedAt).Seconds())

	f.startCoordinator(formerLeader)
	f.wantExactResult(job)
}

func (f *testFleet) drainDuringJob() {
	size := len(f.runningWorkers())
	job := f.startBusyJob(6)

	f.resize(max(size/10, 2))
	f.resize(size)
	if repeated := f.wantExactResult(job); repeated != 0 {
		f.Errorf("the drain repeated %d items", repeated)
	}
}

// isolateLeaderDuringJob cuts off the leader together with two workers, as the failure of a rack's uplink would. The
// leader still reaches the store and hears workers, but the standby must take over because most of the fleet calls it.
func (f *testFleet) isolateLeaderDuringJob() {
	workers := f.runningWorkers()
	rack := []string{f.leader, workers[0], workers[1]}
	job := f.startBusyJob(8)

	cutAt := time.Now()
	f.cutOff(rack...)
	var takeoverDelay time.Duration
	hasTakenOver := func() bool {
		if takeoverDelay == 0 && f.isLeader(f.standby()) {
			takeoverDelay = time.Since(cutAt)
		}
		return takeoverDelay > 0
	}
	f.await("the measurement is due", func() bool {
		hasTakenOver()
		return time.Since(cutAt) >= 20*time.Second
	})
	f.Logf("measured: %.0f%% of the slots of %d workers were at work 20 s after the cut", 100*f.measureBusyShare(), len(workers))

	f.await("the standby takes over", hasTakenOver)
	f.Logf("measured: the standby took over %.1f s after the cut", takeoverDelay.Seconds())
	f.useLeader(f.standby())
	f.reconnect(rack...)
	f.awaitAllReady()
	f.wantExactResult(job)
}

// wantNoLogsAboutOtherWorkers checks that no worker has logged a change in another worker's membership.
func (f *testFleet) wantNoLogsAboutOtherWorkers() {
	workerName := regexp.MustCompile(`\b` + fleetWorkerPrefix + `\d+\b`)
	var lines []string
	for _, name := range f.allWorkers {
		isOther := func(mentioned string) bool { return mentioned != name }
		for line := range strings.Lines(f.readLog(name)) {
			if strings.Contains(line, "member") && slices.ContainsFunc(workerName.FindAllString(line, -1), isOther) {
				lines = append(lines, name+": "+line)
			}
		}
	}
	if len(lines) > 0 {
		f.Errorf("the workers logged %d lines about other workers, for example %s", len(lines), lines[0])
	}
}

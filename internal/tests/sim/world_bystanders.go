package sim

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// SetupBystanders checks that an idle worker which can't take a job's batches delays no job. It uses a workloadWorld
// with two teams, whose jobs run only on their own workers. One team's jobs have stragglers, and leases that are queued
// behind slow items. The other team's workers are the bystanders, and are idle most of the time.
//
// Comparing a world with and without bystanders would be noisy, so the check is that no straggler and no queued lease
// waits long while a worker of its own team is idle.

const (
	// maxWaitBesideIdleWorker is how long a straggler or a queued lease may wait while a suitable worker is idle. The
	// ledger may need a second to search for stragglers.
	maxWaitBesideIdleWorker = 3 * time.Second
	// stragglerSpeedFactor is the speed of a slow worker, which turns each of its batches into a straggler.
	stragglerSpeedFactor = 0.001
)

// simulateBystanders runs a world of SetupBystanders.
func (base *world) simulateBystanders() {
	w := newWorkloadWorld(base)
	w.latency = w.randDuration(200*time.Microsecond, 2*time.Millisecond)
	ours, theirs := map[string]string{"team": "ours"}, map[string]string{"team": "theirs"}
	var team []*workloadWorker
	addTeamWorker := func() { team = append(team, w.addWorkers(1, workers.Hello{Slots: w.randInt(1, 2), Labels: ours})...) }
	submit := func(j *workloadJob, labels map[string]string) {
		j.settings.RequiredLabels = labels
		w.submit(j)
	}

	w.addWorkers(w.randInt(1, 3), workers.Hello{Slots: w.randInt(1, 4), Labels: theirs})
	for range w.randInt(1, 3) {
		addTeamWorker()
	}
	hasSlowWorker := w.chance(0.5)
	if hasSlowWorker {
		team[0].speedFactor = stragglerSpeedFactor
	}

	for range w.randInt(1, 3) {
		items := w.randInt(30, 60)
		j := itemJob(int64(items), time.Millisecond)
		if hasSlowWorker { // it has more items than the slow worker has slots, so that the ledger learns the normal speed
			j = itemJob(int64(items/10), w.randDuration(100*time.Millisecond, 500*time.Millisecond))
			j.settings.Speculate = proto.Bool(true)
		} else {
			j.lastStage().slowPositions = slowPositionsInRange(int64(items/2), int64(items/2+w.randInt(1, 6)), 20*time.Second)
		}
		submit(j, ours)
	}

	for range 40 {
		if w.chance(0.1) {
			addTeamWorker()
		}
		if w.chance(0.3) {
			submit(itemJob(1, 10*time.Millisecond), theirs)
		}
		w.runFor(500 * time.Millisecond)
		w.checkNoWaitBesideIdleWorker(team)
	}
}

// checkNoWaitBesideIdleWorker checks a team of workers, each of which suits all of the team's jobs.
func (w *workloadWorld) checkNoWaitBesideIdleWorker(team []*workloadWorker) {
	longAgo := w.now - maxWaitBesideIdleWorker
	i := slices.IndexFunc(team, func(k *workloadWorker) bool {
		return k.speedFactor == 1 && len(k.attempts) == 0 && k.idleSince < longAgo
	})
	if i < 0 {
		return
	}

	for _, k := range team {
		hasStartedAttempt := slices.ContainsFunc(k.attempts, func(a *workloadAttempt) bool { return a.startedAt >= longAgo })
		switch {
		case hasStartedAttempt:
		case k.sessionMachine.WaitingLeaseCount() > 0:
			w.checker.reportViolation("a lease stays queued at %s, although %s is idle", k.ID, team[i].ID)
		case k.speedFactor == stragglerSpeedFactor && len(k.attempts) > 0:
			w.checker.reportViolation("a straggler on %s gets no speculative attempt, although %s is idle", k.ID, team[i].ID)
		}
	}
}

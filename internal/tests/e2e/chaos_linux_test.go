package e2e

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
)

var (
	chaosTime         = flag.Duration("chaos", 0, "how long TestChaos_JobsEndExactlyUnderRandomFaults keeps starting rounds; 0 skips it")
	chaosSeed         = flag.Uint64("chaos-seed", 0, "the seed of the first round of TestChaos_JobsEndExactlyUnderRandomFaults; 0 picks one at random")
	chaosStuckTimeout = flag.Duration("chaos-patience", 15*time.Minute, "how long after a round's last fault a job counts as stuck")
)

// stormTime is how long a round injects faults and submits jobs. Rounds are short because a later kill or failover
// often frees a stuck job, which would hide the bug.
const stormTime = 90 * time.Second

// With default flags, every job ends with an exact result despite random faults, unless the documentation predicts
// its failure. The package comment explains how to run this test.
func TestChaos_JobsEndExactlyUnderRandomFaults(t *testing.T) {
	if *chaosTime == 0 {
		t.Skip("SKIPPED: make chaos runs this test")
	}
	needSQL(t)
	seed := *chaosSeed
	if seed == 0 {
		seed = 1 + rand.Uint64N(1_000_000)
	}
	counts := map[string]int{}
	availability := availabilityReport{}
	for began := time.Now(); time.Since(began) < *chaosTime && !t.Failed(); seed++ {
		var r *chaosRound
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			w := newLongEnv(t, nil)
			w.mountTmpfs("store")
			w.mountTmpfs("data/in")
			r = &chaosRound{netCluster: newTLSNetCluster(w, "w1", "w2", "w3"), seed: seed, counts: counts, availability: availability}
			r.runRound()
		})
		if r == nil {
			t.Fatal("the cluster did not start")
		}
	}
	for _, what := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%5d  %s", counts[what], what)
	}
	t.Log(availability)
}

// chaosRound is one cluster's life: a storm of faults and jobs, followed by a wait for the jobs that remain.
type chaosRound struct {
	*netCluster
	seed         uint64
	stormEnded   chan struct{} // closed once all temporary faults have been repaired
	history      []string      // the faults and their repairs
	client       *api.Client
	availability availabilityReport // of all rounds

	mu             sync.Mutex
	counts         map[string]int // the jobs, waves and permanent faults of all rounds, by kind
	failedCommands []failedCommand
}

func (r *chaosRound) runRound() {
	began := time.Now()
	defer func() {
		r.Logf("the round took %v:\n%s", time.Since(began).Round(time.Second), strings.Join(r.history, "\n"))
		if r.Failed() {
			r.Logf("repeat this round with: make chaos DURATION=1s SEED=%d", r.seed)
		}
	}()
	r.client = r.dialFromClient("c1", "c2")
	defer r.client.Close()
	r.stormEnded = make(chan struct{})
	jobs := r.prepareJobs()
	r.beginStream()

	var clients sync.WaitGroup
	defer clients.Wait()
	ctx, giveUp := context.WithCancel(r.Context())
	defer giveUp()
	for i, job := range jobs {
		clients.Go(func() { r.repeatJob(ctx, job, rand.New(rand.NewPCG(r.seed, uint64(i+1)))) })
	}
	clients.Go(func() { r.recordJobResult("stream", "stream", r.runStream(ctx)) })

	waves := r.runStorm(rand.New(rand.NewPCG(r.seed, 0)))
	close(r.stormEnded)
	defer time.AfterFunc(*chaosStuckTimeout, giveUp).Stop()
	clients.Wait()
	r.checkFailedCommands(waves)
}

func (r *chaosRound) count(what string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts[what]++
}

// recordEvent adds an event to the history. Its time is in UTC, whatever the zones of the test and the processes are.
func (r *chaosRound) recordEvent(format string, args ...any) {
	r.history = append(r.history, time.Now().UTC().Format("15:04:05.000Z ")+fmt.Sprintf(format, args...))
}

// runStorm injects waves of temporary faults, and lets the cluster recover after each, so that a failure or a failover can
// be attributed to a wave. The kind of w3's permanent fault rotates with the seed, so that consecutive rounds cover
// every kind, and also its absence. The schedule adds up its own durations instead of reading the clock, which makes it
// depend on the seed alone.
func (r *chaosRound) runStorm(draw *rand.Rand) (waves []chaosWave) {
	pending := faultsByTarget["w3"][r.seed%uint64(len(faultsByTarget["w3"])+1):]
	permanentAt := time.Duration(draw.Int64N(int64(stormTime * 2 / 3)))
	var permanent []targetedFault
	workers := []string{"w1", "w2", "w3"}
	roles := r.awaitHealthy(workers...)

	for elapsed := time.Duration(0); elapsed < stormTime; {
		// These lengths lie on both sides of the timeouts for heartbeats, leases, absent workers and keepalive.
		length := pickRandom[time.Duration](draw, 1, 2, 2, 3, 5, 5, 8, 12, 20, 45) * time.Second
		pause := time.Duration(2000+draw.IntN(6000)) * time.Millisecond
		elapsed += length + pause
		if permanent == nil && len(pending) > 0 && elapsed > permanentAt {
			f := targetedFault{pending[0], "w3", pickRandom(draw, "leader", "w1")}
			r.count("permanent fault: " + f.name)
			r.recordEvent("permanently: %v", f)
			r.injectFaults(roles, f)
			permanent = []targetedFault{f}
			workers = []string{"w1", "w2"}
		}

		faults := pickFaults(draw)
		wave := chaosWave{faults: slices.Concat(faults, permanent), began: time.Now()}
		r.recordEvent("for %v, while %s leads term %d: %q", length, roles.leader, roles.term, faults)
		repair := r.injectFaults(roles, faults...)
		waitForCalls := r.startCalls(length)
		time.Sleep(length)
		repair()

		paused := time.After(pause)
		r.awaitHealthy(workers...)
		wave.recovered = time.Now()
		calls := waitForCalls()
		r.availability.add(faults, calls)
		r.recordEvent("  recovered; %v calls succeeded", calls)
		<-paused

		before := roles
		roles = r.awaitHealthy(workers...)
		wave.hadFailover = roles.term != before.term
		r.checkFailover(wave)
		waves = append(waves, wave)
		// A permanent partition stays with its host when the coordinators swap roles.
		if permanent != nil && roles.leader != before.leader {
			permanent[0].peer = strings.NewReplacer("leader", "standby", "standby", "leader").Replace(permanent[0].peer)
		}
	}
	// The permanent fault outlasts the storm.
	return append(waves, chaosWave{faults: permanent, began: time.Now(), recovered: time.Now().Add(untilRepair)})
}

func (r *chaosRound) checkFailover(wave chaosWave) {
	if wave.allowsFailover() {
		return
	}
	r.count("wave that must cause no failover")
	if wave.hadFailover {
		r.Errorf("seed %d: a healthy leader was deposed during %q", r.seed, wave.faults)
	}
}

// injectFaults starts faults on the hosts that currently have their targets' roles.
func (r *chaosRound) injectFaults(roles leadership, faults ...targetedFault) (repair func()) {
	toHosts := strings.NewReplacer("leader", roles.leader, "standby", roles.standby, bothCoordinators, "c1 c2")
	var repairs []func()
	for _, f := range faults {
		for _, host := range strings.Fields(toHosts.Replace(f.target)) {
			repairs = append(repairs, f.inject(r.netCluster, host, toHosts.Replace(f.peer)))
		}
	}
	return func() {
		for _, repair := range repairs {
			repair()
		}
	}
}

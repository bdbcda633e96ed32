package main_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

var (
	chaosTime     = flag.Duration("chaos", 0, "how long TestChaos keeps starting rounds; 0 skips it")
	chaosSeed     = flag.Uint64("chaos-seed", 0, "the seed of the first round of TestChaos; 0 picks one at random")
	chaosPatience = flag.Duration("chaos-patience", 15*time.Minute, "how long after a round's last fault a job counts as stuck")
)

// stormTime is how long a round injects faults and submits jobs. Rounds are short because a later kill or failover
// often frees a stuck job, which would hide the bug.
const stormTime = 90 * time.Second

// Every job ends with an exact result despite random faults. CONTRIBUTING.md explains how to run this test.
func TestChaos(t *testing.T) {
	if *chaosTime == 0 {
		t.Skip("SKIPPED: make chaos runs this test")
	}
	needSQL(t)
	seed := *chaosSeed
	if seed == 0 {
		seed = 1 + rand.Uint64N(1_000_000)
	}
	counts := map[string]int{}
	for began := time.Now(); time.Since(began) < *chaosTime && !t.Failed(); seed++ {
		var r *chaosRound
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			site := newTLSSite(place(t, nil), "w1", "w2", "w3")
			r = &chaosRound{netSite: site, seed: seed, counts: counts}
			r.play()
		})
		if r == nil {
			t.Fatal("the cluster did not start")
		}
	}
	for _, what := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%5d  %s", counts[what], what)
	}
}

// chaosRound is one cluster's life: a storm of faults and jobs, followed by a wait for the jobs that remain.
type chaosRound struct {
	*netSite
	seed    uint64
	calm    chan struct{} // closed once all temporary faults have been repaired
	history []string      // the faults and their repairs

	mu     sync.Mutex
	counts map[string]int // the faults and jobs of all rounds, by kind
}

func (r *chaosRound) play() {
	defer func() {
		if r.Failed() {
			r.Logf("repeat this round with: make chaos DURATION=1s SEED=%d\n%s", r.seed, strings.Join(r.history, "\n"))
		}
	}()
	r.calm = make(chan struct{})
	jobs := r.prepareJobs()
	r.beginStream()
	var clients sync.WaitGroup
	defer clients.Wait()
	ctx, giveUp := context.WithCancel(r.Context())
	defer giveUp()
	for i, job := range jobs {
		clients.Go(func() { r.repeatJob(ctx, job, rand.New(rand.NewPCG(r.seed, uint64(i+1)))) })
	}
	clients.Go(func() { r.conclude("stream", "stream", r.runStream(ctx)) })
	r.storm(rand.New(rand.NewPCG(r.seed, 0)))
	close(r.calm)
	defer time.AfterFunc(*chaosPatience, giveUp).Stop()
	clients.Wait()
}

func (r *chaosRound) count(what string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts[what]++
}

// record adds an event to the history. Its time is in UTC, whatever the zones of the test and the processes are.
func (r *chaosRound) record(event string) {
	r.history = append(r.history, time.Now().UTC().Format("15:04:05.000Z ")+event)
}

// chaosFault is a kind of fault that a host can have.
type chaosFault struct {
	name string
	// set injects or repairs the fault. The peer is another host, which only matters if hasPeer is set.
	set     func(s *netSite, host, peer string, on bool)
	hasPeer bool
	// stopsProcesses marks the faults that the client's host is spared, because the clients check the results.
	stopsProcesses bool
}

var chaosFaults = []chaosFault{
	{name: "kill", set: setKilled, stopsProcesses: true},
	{name: "large outgoing packets dropped", set: setLink(from, wrongMTU)},
	{name: "large incoming packets dropped", set: setLink(to, wrongMTU)},
	{name: "resets", set: setLink(from|to, fault{resets: 0.05})},
	{name: "slow link", set: setLink(from|to, fault{bytesPerSecond: 200_000, delay: 40 * time.Millisecond})},
	{name: "partition from one host", set: setPartition(from | to), hasPeer: true},
	{name: "one-way partition from one host", set: setPartition(from), hasPeer: true},
	{name: "freeze", set: setFrozen, stopsProcesses: true},
	{name: "all packets dropped", set: setLink(from|to, fault{loss: 1})},
	{name: "all outgoing packets dropped", set: setLink(from, fault{loss: 1})},
	{name: "all incoming packets dropped", set: setLink(to, fault{loss: 1})},
	// A wrong MTU also blocks TLS handshakes, so its worker soon drops out. With these faults, a worker keeps taking work.
	{name: "long outgoing transfers stall", set: setLink(from, fault{stallAfterBytes: 500_000})},
	{name: "long incoming transfers stall", set: setLink(to, fault{stallAfterBytes: 500_000})},
}

func setKilled(s *netSite, host, _ string, on bool) {
	if on {
		s.powerOff(host)
	} else {
		s.boot(host)
	}
}

func setFrozen(s *netSite, host, _ string, on bool) {
	if on {
		s.net.signalHost(host, syscall.SIGSTOP)
	} else {
		s.net.signalHost(host, syscall.SIGCONT)
	}
}

func setLink(w way, f fault) func(*netSite, string, string, bool) {
	return func(s *netSite, host, _ string, on bool) {
		if on {
			s.net.spoil(host, w, f)
		} else {
			s.net.spoil(host, w, fault{})
		}
	}
}

func setPartition(w way) func(*netSite, string, string, bool) {
	return func(s *netSite, host, peer string, on bool) { s.net.setApart(host, peer, w, on) }
}

// inject starts a fault, and returns the function that repairs it.
func (r *chaosRound) inject(class string, f chaosFault, host, peer string) (repair func()) {
	what := host + ": " + f.name
	if f.hasPeer {
		what += ", " + peer
	}
	r.count(class + ": " + f.name)
	r.record(class + " of " + what)
	f.set(r.netSite, host, peer, true)
	return func() {
		f.set(r.netSite, host, peer, false)
		r.record("repair of " + what)
	}
}

// storm injects waves of temporary faults. The worker w3 is reserved for the permanent fault, whose kind rotates with
// the seed so that consecutive rounds cover every kind, and also its absence. The schedule adds up its own durations
// instead of reading the clock, which makes it depend on the seed alone.
func (r *chaosRound) storm(draw *rand.Rand) {
	hosts := []string{"c1", "c2", "client", "w1", "w2"}
	// These lengths lie on both sides of the timeouts for heartbeats, leases, absent workers and keepalive.
	seconds := []time.Duration{1, 2, 2, 3, 5, 5, 8, 12, 20, 45}
	permanent := chaosFaults[r.seed%uint64(len(chaosFaults)+1):]
	permanentAt := time.Duration(draw.Int64N(int64(stormTime * 2 / 3)))
	for elapsed := time.Duration(0); elapsed < stormTime; {
		pause := time.Duration(2000+draw.IntN(6000)) * time.Millisecond
		length := seconds[draw.IntN(len(seconds))] * time.Second
		elapsed += pause + length
		<-time.After(pause)
		if len(permanent) > 0 && elapsed > permanentAt {
			r.inject("permanent fault", permanent[0], "w3", []string{"c1", "w1"}[draw.IntN(2)])
			permanent = nil
		}
		draw.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
		var repairs []func()
		for i, host := range hosts[:1+draw.IntN(3)] {
			f := chaosFaults[draw.IntN(len(chaosFaults))]
			if host != "client" || !f.stopsProcesses {
				repairs = append(repairs, r.inject("fault", f, host, hosts[i+1]))
			}
		}
		<-time.After(length)
		for _, repair := range repairs {
			repair()
		}
	}
}

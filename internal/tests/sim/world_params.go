package sim

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// This file draws the parameters of a world. There are three families of worlds, and the fewer faults a world has, the
// stricter the checker can be:
//
//  1. With hasOnlyDataFaults, only the jobs' own data causes failures, so no lease may be lost.
//  2. With hasSingleFaultKind, one kind of fault occurs that should cost no work, so hardly any batch may run twice.
//  3. In all other worlds, each kind of fault is enabled with a probability of one half.

// worldParams holds a world's sizes, times and fault rates.
type worldParams struct {
	ledger                ledger.Config
	positionsPerRecord    int64 // how many positions of the input one record covers
	maxRecordsPerJob      int   // the maximum number of records in a job
	outputPaddingBytes    int   // extra bytes in an output
	objectOutputChance    float64
	hasSlotContention     bool          // streams and other jobs of one priority compete for few slots
	maxNetworkLatency     time.Duration // the longest delay of a message
	maxStoreLatency       time.Duration // the longest delay of the store, unless it lags
	bytesBetweenSnapshots int
	// workerCheckInterval is the minimum time between two runs of the checks that visit every worker. With 0, they
	// follow each decision, which is too slow for a large fleet.
	workerCheckInterval time.Duration
	// extraTimeToQuiesce is added to maxTimeToQuiesce in a world whose jobs may wait for broken hosts and slow pools.
	extraTimeToQuiesce time.Duration

	hasOnlyDataFaults    bool // only the jobs' own data causes failures
	crashKillsSupervisor bool // a record that kills a worker's process kills its supervisor too
	usesRealElection     bool // see setUpElectionFaults
	hasOneCoordinator    bool
	// hasSingleFaultKind means that the world has only one kind of fault: dying leaders, freezing leaders, wrong
	// gossip, or outages.
	hasSingleFaultKind    bool
	hasOnlyServiceOutages bool          // the only fault is short outages of a service that all jobs need
	faultsEndAt           time.Duration // when the faults end

	storeFailureChance, storeLagChance, networkLagChance, falseTakeoverChance, duplicateNameChance float64
	// These are the mean times between two faults of each kind. 0 disables that kind of fault.
	disconnectInterval, workerCrashInterval, workerFreezeInterval, drainInterval   time.Duration
	leaderCrashInterval, leaderFreezeInterval, falseGossipInterval, cordonInterval time.Duration
	hostFaultInterval, serviceOutageInterval                                       time.Duration
}

func (w *world) drawParams() worldParams {
	p := worldParams{
		positionsPerRecord:    randElement(w, []int64{1, 1, 1, 3, 1 << 22, hugeRecordWidth}),
		maxRecordsPerJob:      randElement(w, []int{30, 200, 200, 900}),
		objectOutputChance:    randElement(w, []float64{0, 0.1, 1}),
		maxNetworkLatency:     w.randDuration(200*time.Microsecond, 20*time.Millisecond),
		maxStoreLatency:       w.randDuration(time.Microsecond, 20*time.Millisecond),
		bytesBetweenSnapshots: w.randInt(0, 20_000), faultsEndAt: w.randDuration(20*time.Second, 60*time.Second),
	}
	if p.maxStoreLatency < 3*time.Millisecond { // only a very fast store makes the leader pause between entries
		p.maxStoreLatency /= 30
	}
	if w.chance(0.03) {
		p.outputPaddingBytes = 60 << 10
		p.objectOutputChance = 0
	}
	p.ledger = w.drawConfig(p.positionsPerRecord)
	p.hasOnlyDataFaults = w.chance(0.15)
	if p.hasOnlyDataFaults {
		return p
	}
	p.hasSingleFaultKind = w.chance(0.28)
	if p.hasSingleFaultKind {
		p.ledger.FailoverGrace = time.Minute
		p.ledger.Fleet.ReconnectTimeout = time.Minute
		p.ledger.LeaderFreezeThreshold = 100 * time.Millisecond
		p.ledger.SpeculationFactor = 0
		often := w.randDuration(3*time.Second, 20*time.Second)
		switch w.randInt(0, 3) {
		case 0:
			p.leaderCrashInterval = often
		case 1:
			p.hasOneCoordinator = true
			p.leaderFreezeInterval = often
		case 2:
			p.falseGossipInterval = often
		case 3:
			p.hasOnlyServiceOutages = true
		}
		return p
	}
	p.storeFailureChance = 0.05 * w.Float64()
	p.storeLagChance = 0.02 * w.Float64()
	p.networkLagChance = 0.01 * w.Float64()
	p.duplicateNameChance = 0.2
	p.crashKillsSupervisor = w.chance(0.2)
	if w.chance(0.3) {
		p.falseTakeoverChance = 0.1
	}
	for _, mean := range []*time.Duration{
		&p.disconnectInterval,
		&p.workerCrashInterval,
		&p.workerFreezeInterval,
		&p.drainInterval,
		&p.leaderCrashInterval,
		&p.leaderFreezeInterval,
		&p.falseGossipInterval,
		&p.cordonInterval,
		&p.hostFaultInterval,
		&p.serviceOutageInterval,
	} {
		if w.chance(0.5) {
			*mean = w.randDuration(3*time.Second, 40*time.Second)
		}
	}
	return p
}

// drawConfig draws ledger settings that are small enough for tiny jobs to reach every limit.
func (w *world) drawConfig(recordWidth int64) ledger.Config {
	c := ledger.DefaultConfig()
	c.Fleet.LeaseDuration = w.randDuration(2*time.Second, 8*time.Second)
	c.Fleet.HeartbeatInterval = c.Fleet.LeaseDuration / time.Duration(w.randInt(4, 10))
	c.Fleet.ReconnectTimeout = c.Fleet.LeaseDuration + w.randDuration(0, 20*time.Second)

	s := &c.BatchSizing
	s.TargetDuration = w.randDuration(100*time.Millisecond, 2*time.Second)
	s.InitialMaxBytes = int64(w.randInt(8, 60)) * recordWidth
	s.InitialMinBytes = int64(w.randInt(1, 8)) * recordWidth
	s.MaxBytes = int64(w.randInt(60, 600)) * recordWidth
	s.InitialMaxRecords = s.InitialMaxBytes
	s.InitialMinRecords = s.InitialMinBytes
	s.MaxRecords = s.MaxBytes
	s.MaxFilesPerBatch = w.randInt(2, 20)
	s.MaxExchangeBatchBytes = int64(w.randInt(20, 500))
	s.ShuffleBlockBytes = s.MaxExchangeBatchBytes * int64(s.MaxFilesPerBatch-1)
	s.MaxMergeFanIn = int64(s.MaxFilesPerBatch/4 + 2)
	s.MinShuffleBlocksSavedByMerge = s.MaxExchangeBatchBytes % 2

	c.MaxInlineLeaseBytes = randElement(w, []int{100, 10_000, c.MaxInlineLeaseBytes})
	c.FailoverGrace = w.randDuration(c.Fleet.LeaseDuration/2, 2*c.Fleet.LeaseDuration)
	// LeaderFreezeThreshold must be at least maxTimerLag. Otherwise the leader would mistake a late timer for a freeze
	// of its process.
	c.LeaderFreezeThreshold = max(w.randDuration(0, 3*time.Second), maxTimerLag)
	c.BackoffMax = w.randDuration(time.Second, 4*time.Second)
	c.NoProgressTimeout = w.randDuration(2*time.Second, 20*time.Second)
	c.SpeculationFactor = randElement(w, []float64{0, 1, 1.5, 3})
	c.BreakerFailureThreshold = w.randInt(2, 8)
	c.MaxBreakerCooldown = w.randDuration(c.BackoffMax, 10*time.Second)
	c.PreemptAfter = c.NoProgressTimeout / 2

	c.MinMultiSlotStageBytes = int64(w.randInt(0, 1000)) * recordWidth
	c.MergeFanIn = w.randInt(2, 8)
	c.MinMergeBytes = int64(w.randInt(0, 2000))
	c.MaxInlineResultBytes = w.randInt(0, 2000)

	// The remaining limits keep their defaults in most worlds.
	if w.chance(0.4) {
		c.SlotQuotasByUser = map[string]int{"ann": w.randInt(1, 4)}
		c.DefaultSlotQuota = w.randInt(0, 5)
	}
	if w.chance(0.2) {
		c.JobRetention = w.randDuration(10*time.Second, time.Minute)
		c.SubmissionKeyRetention = w.randDuration(time.Minute, 2*time.Minute)
	}

	if w.chance(0.1) {
		c.MaxOutputsReadPerStage = w.randInt(2, 20)
	}
	if w.chance(0.3) {
		c.MaxUnreadResultBytes = int64(w.randInt(1, 1000))
	}
	if w.chance(0.2) {
		c.MaxLiveJobs = w.randInt(1, 4)
		c.MaxEndedJobs = w.randInt(5, 9)
		c.MaxHeldResultMemoryBytes = 80 << 10 // a user who has a held result can submit no job that waits
	}
	return c
}

// maxTimerLag is the longest delay of a running leader's timer.
const maxTimerLag = time.Millisecond

// maxClockSkew is the largest difference between clocks.
const maxClockSkew = 3 * time.Second

// One seed in seedsPerContendedWorld may get a world in which jobs compete for few slots. In other worlds, hardly
// any job competes for the slot of a stream's driver.
const seedsPerContendedWorld = 10

// newRandomWorld draws a world.
func newRandomWorld(seed uint64) *world {
	w := newEmptyWorld(seed)
	w.params = w.drawParams()
	coordinators := w.randInt(1, 3)
	if w.params.hasOneCoordinator {
		coordinators = 1
	}

	workers := w.randInt(1, 6)
	jobs := w.randInt(1, 6)
	w.params.hasSlotContention = seed%seedsPerContendedWorld == 0 && w.params.positionsPerRecord == 1
	if w.params.hasSlotContention {
		workers = 1
		jobs = 4
	}
	w.populate(coordinators, workers, jobs)
	return w
}

// populate draws the coordinators, workers and clients.
func (w *world) populate(coordinators, workers, jobs int) {
	for i := range coordinators {
		w.coordinators = append(w.coordinators, &coordinator{
			process: process{w: w, name: fmt.Sprint("c", i+1)}, clockOffset: w.randDuration(0, maxClockSkew),
		})
	}
	for i := range workers {
		w.workers = append(w.workers, w.drawWorker(i))
	}

	// Sometimes two workers are started under the same name by mistake.
	if n := len(w.workers); n > 2 && w.chance(w.params.duplicateNameChance) {
		a := w.workers[n-2]
		b := w.workers[n-1]
		a.sameNameWorker = b
		b.sameNameWorker = a
		b.id = a.id
	}
	for n := range jobs {
		w.clients = append(w.clients, &client{w: w, def: w.drawJob(n)})
	}
}

// drawWorker returns a random worker. Worker 0 can run every job.
func (w *world) drawWorker(i int) *worker {
	k := &worker{
		process: process{w: w, name: fmt.Sprint("w", i+1)}, index: i, slots: w.randInt(1, 4),
		speedFactor: 0.3 + w.Float64(), clockDrift: 0.01 * (2*w.Float64() - 1),
	}
	k.id = model.WorkerID(k.name)
	k.gpus = maxGPUsPerWorker - i%(maxGPUsPerWorker+1)
	if i == 0 && w.chance(0.2) {
		k.slots += 16
	}
	if w.params.hasSlotContention {
		k.slots = w.randInt(1, 2)
	}
	if i == 0 || w.chance(0.5) {
		k.labels = map[string]string{"zone": "a"}
		k.processors = []string{optionalProgram}
	}
	return k
}

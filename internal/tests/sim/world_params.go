package sim

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// params holds a world's sizes, times and fault rates.
type params struct {
	ledger        ledger.Config
	recordWidth   int64 // positions in a record
	records       int   // the most records in a job
	padding       int   // extra bytes in an output
	large         float64
	crowded       bool          // streams and other jobs of one priority compete for few slots
	latency       time.Duration // the longest delay of a message
	storeLatency  time.Duration // the longest usual delay of the store
	snapshotBytes int
	// surveyEvery is the least time between two runs of the checks that visit every worker. With 0, they follow each
	// decision, which is too slow for a large fleet.
	surveyEvery time.Duration
	// hostWaits is added to settleTime in a world whose jobs may wait for broken hosts and slow pools.
	hostWaits time.Duration

	faultless        bool // only the jobs' own data causes failures
	losesSupervisors bool // a record that kills a worker's process kills its supervisor too
	electsLeaders    bool // see makeElections
	oneCoordinator   bool // there is one coordinator
	// steady means that the world has only one kind of fault: dying leaders, freezing leaders, wrong gossip, or
	// outages.
	steady                                             bool
	onlyOutages                                        bool          // the only fault is short outages of a service that all jobs need
	faultsEnd                                          time.Duration // when the faults end
	storeFails, storeLags, lags, wrongTakeovers, twins float64
	// These are the mean times between two faults of each kind. 0 disables that kind of fault.
	cuts, crashes, freezes, drains                     time.Duration
	leaderCrashes, leaderFreezes, falseGossip, cordons time.Duration
	disks, outages                                     time.Duration
}

func (w *world) drawParams() params {
	l := params{
		recordWidth: one(w, []int64{1, 1, 1, 3, 1 << 22, hugeRecordWidth}),
		records:     one(w, []int{30, 200, 200, 900}),
		large:       one(w, []float64{0, 0.1, 1}),
		latency:     w.between(200*time.Microsecond, 20*time.Millisecond), storeLatency: w.between(time.Microsecond, 20*time.Millisecond),
		snapshotBytes: w.pick(0, 20_000), faultsEnd: w.between(20*time.Second, 60*time.Second),
	}
	if w.chance(0.03) {
		l.padding = 60 << 10
		l.large = 0
	}
	l.ledger = w.drawConfig(l.recordWidth)
	l.faultless = w.chance(0.15)
	if l.faultless {
		return l
	}
	l.steady = w.chance(0.28)
	if l.steady {
		l.ledger.FailoverGrace = time.Minute
		l.ledger.Fleet.ReconnectTimeout = time.Minute
		l.ledger.LeaderFreezeThreshold = 100 * time.Millisecond
		l.ledger.SpeculationFactor = 0
		often := w.between(3*time.Second, 20*time.Second)
		switch w.pick(0, 3) {
		case 0:
			l.leaderCrashes = often
		case 1:
			l.oneCoordinator = true
			l.leaderFreezes = often
		case 2:
			l.falseGossip = often
		case 3:
			l.onlyOutages = true
		}
		return l
	}
	l.storeFails = 0.05 * w.Float64()
	l.storeLags = 0.02 * w.Float64()
	l.lags = 0.01 * w.Float64()
	l.twins = 0.2
	l.losesSupervisors = w.chance(0.2)
	if w.chance(0.3) {
		l.wrongTakeovers = 0.1
	}
	for _, mean := range []*time.Duration{
		&l.cuts,
		&l.crashes,
		&l.freezes,
		&l.drains,
		&l.leaderCrashes,
		&l.leaderFreezes,
		&l.falseGossip,
		&l.cordons,
		&l.disks,
		&l.outages,
	} {
		if w.chance(0.5) {
			*mean = w.between(3*time.Second, 40*time.Second)
		}
	}
	return l
}

// drawConfig draws ledger settings that are small enough for tiny jobs to reach every limit.
func (w *world) drawConfig(recordWidth int64) ledger.Config {
	c := ledger.DefaultConfig()
	c.Fleet.LeaseDuration = w.between(2*time.Second, 8*time.Second)
	c.Fleet.HeartbeatInterval = c.Fleet.LeaseDuration / time.Duration(w.pick(4, 10))
	c.Fleet.ReconnectTimeout = c.Fleet.LeaseDuration + w.between(0, 20*time.Second)
	s := &c.BatchSizing
	s.TargetDuration = w.between(100*time.Millisecond, 2*time.Second)
	s.InitialMaxBytes = int64(w.pick(8, 60)) * recordWidth
	s.InitialMinBytes = int64(w.pick(1, 8)) * recordWidth
	s.MaxBytes = int64(w.pick(60, 600)) * recordWidth
	s.InitialMaxRecords = s.InitialMaxBytes
	s.InitialMinRecords = s.InitialMinBytes
	s.MaxRecords = s.MaxBytes
	s.MaxFilesPerBatch = w.pick(2, 20)
	s.MaxExchangeBatchBytes = int64(w.pick(20, 500))
	s.ShuffleBlockBytes = s.MaxExchangeBatchBytes * int64(s.MaxFilesPerBatch-1)
	s.MaxMergeFanIn = int64(s.MaxFilesPerBatch/4 + 2)
	s.MinShuffleBlocksSavedByMerge = s.MaxExchangeBatchBytes % 2
	c.MaxInlineLeaseBytes = one(w, []int{100, 10_000, c.MaxInlineLeaseBytes})
	c.FailoverGrace = w.between(c.Fleet.LeaseDuration/2, 2*c.Fleet.LeaseDuration)
	// LeaderFreezeThreshold must be at least timerLag. Otherwise the leader would mistake a late timer for a freeze of
	// its process.
	c.LeaderFreezeThreshold = max(w.between(0, 3*time.Second), timerLag)
	c.BackoffMax = w.between(time.Second, 4*time.Second)
	c.NoProgressTimeout = w.between(2*time.Second, 20*time.Second)
	c.SpeculationFactor = one(w, []float64{0, 1, 1.5, 3})
	c.BreakerFailureThreshold = w.pick(2, 8)
	c.MaxBreakerCooldown = w.between(c.BackoffMax, 10*time.Second)
	c.PreemptAfter = c.NoProgressTimeout / 2
	c.MinMultiSlotStageBytes = int64(w.pick(0, 1000)) * recordWidth
	c.MergeFanIn = w.pick(2, 8)
	c.MinMergeBytes = int64(w.pick(0, 2000))
	c.MaxInlineResultBytes = w.pick(0, 2000)
	if w.chance(0.4) {
		c.SlotQuotasByUser = map[string]int{"ann": w.pick(1, 4)}
		c.DefaultSlotQuota = w.pick(0, 5)
	}
	if w.chance(0.2) {
		c.JobRetention = w.between(10*time.Second, time.Minute)
		c.SubmissionKeyRetention = w.between(time.Minute, 2*time.Minute)
	}
	if w.chance(0.1) {
		c.MaxOutputsReadPerStage = w.pick(2, 20)
	}
	if w.chance(0.3) {
		c.MaxUnreadResultBytes = int64(w.pick(1, 1000))
	}
	if w.chance(0.2) {
		c.MaxLiveJobs = w.pick(1, 4)
		c.MaxEndedJobs = w.pick(5, 9)
	}
	return c
}

// timerLag is the longest delay of a running leader's timer.
const timerLag = time.Millisecond

// skew is the largest difference between clocks.
const skew = 3 * time.Second

// One seed in crowdedEvery may get a crowded world, in which jobs compete for few slots. In other worlds, hardly
// any job competes for the slot of a stream's driver.
const crowdedEvery = 10

// newWorld draws a world.
func newWorld(seed uint64) *world {
	w := emptyWorld(seed)
	w.params = w.drawParams()
	coordinators := w.pick(1, 3)
	if w.params.oneCoordinator {
		coordinators = 1
	}
	workers := w.pick(1, 6)
	jobs := w.pick(1, 6)
	w.params.crowded = seed%crowdedEvery == 0 && w.params.recordWidth == 1
	if w.params.crowded {
		workers = 1
		jobs = 4
	}
	w.populate(coordinators, workers, jobs)
	return w
}

// populate draws the coordinators, workers and clients.
func (w *world) populate(coordinators, workers, jobs int) {
	for i := range coordinators {
		w.coordinators = append(w.coordinators, &coordinator{process: process{w: w, name: fmt.Sprint("c", i+1)}, offset: w.between(0, skew)})
	}
	for i := range workers {
		w.workers = append(w.workers, w.drawWorker(i))
	}
	if n := len(w.workers); n > 2 && w.chance(w.params.twins) {
		a := w.workers[n-2]
		b := w.workers[n-1]
		a.twin = b
		b.twin = a
		b.id = a.id
	}
	for n := range jobs {
		w.clients = append(w.clients, &client{w: w, def: w.drawJob(n)})
	}
}

// drawWorker returns a random worker. Worker 0 can run every job.
func (w *world) drawWorker(i int) *worker {
	k := &worker{process: process{w: w, name: fmt.Sprint("w", i+1)}, index: i, slots: w.pick(1, 4), speed: 0.3 + w.Float64(), drift: 0.01 * (2*w.Float64() - 1)}
	k.id = model.WorkerID(k.name)
	k.gpus = mostGPUs - i%(mostGPUs+1)
	if i == 0 && w.chance(0.2) {
		k.slots += 16
	}
	if w.params.crowded {
		k.slots = w.pick(1, 2)
	}
	if i == 0 || w.chance(0.5) {
		k.labels = map[string]string{"zone": "a"}
		k.processors = []string{tool}
	}
	return k
}

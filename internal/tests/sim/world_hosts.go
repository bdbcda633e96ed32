package sim

import (
	"math"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file draws the worlds of SetupRetries. The faults of the other setups last for seconds and end within the
// first minute, whereas the retry policy is about hosts that stay broken, full or busy for much longer.

// never is later than the end of every world.
const never = simTime(math.MaxInt64)

// timeInterval is an interval of time. The zero value is empty.
type timeInterval struct{ from, to simTime }

func (p timeInterval) contains(at simTime) bool { return p.from <= at && at < p.to }

// hostFaults are the long-lived faults of a host, which all its workers share.
type hostFaults struct {
	brokenPeriod   timeInterval // every program and function fails at once, as if a mount had disappeared
	diskFullPeriod timeInterval // batches can't write their output, and heartbeats report a full disk
}

// faultFreeParams returns the default configuration, in a world whose processes and network never fail.
func faultFreeParams() worldParams {
	return worldParams{
		ledger: ledger.DefaultConfig(), positionsPerRecord: 1, maxRecordsPerJob: 1,
		maxNetworkLatency: time.Millisecond, maxStoreLatency: time.Millisecond,
	}
}

// hasNoFaultPeriod reports whether the world has no period of random faults.
func (p *worldParams) hasNoFaultPeriod() bool { return p.faultsEndAt == 0 }

// setUpRetryScenario replaces the workers and the jobs. About half of these worlds also keep the short faults of their
// seed.
func (w *world) setUpRetryScenario() {
	p := &w.params
	if p.hasOnlyDataFaults || p.hasSingleFaultKind || w.chance(0.2) {
		*p = faultFreeParams()
	}

	p.positionsPerRecord = 1
	p.ledger = ledger.DefaultConfig()
	p.ledger.Fleet.HeartbeatInterval = 2 * time.Second // these worlds are long, and most of their events are heartbeats
	p.extraTimeToQuiesce = time.Hour

	w.workers = nil
	faults := map[string]hostFaults{}
	for range w.randInt(1, 4) {
		k := w.addWorker(randElement(w, []int{1, 1, 2, 4}))
		if _, drawn := faults[k.host()]; !drawn {
			faults[k.host()] = w.drawHostFaults()
		}
		k.hostFaults = faults[k.host()]
		k.hadFullDisk = k.diskFullPeriod != timeInterval{}
	}

	if w.chance(0.35) {
		w.addRandomPool()
	}
	w.clients = nil
	for range w.randInt(1, 2) {
		w.addRandomItemJob()
	}
	if w.chance(0.35) {
		w.addStreamHost()
	}
}

// addWorker adds a worker of normal speed and without labels.
func (w *world) addWorker(slots int) *worker {
	k := w.drawWorker(len(w.workers))
	k.slots = slots
	k.speedFactor = 1
	k.labels = nil
	w.workers = append(w.workers, k)
	return k
}

// addWorkerOnOwnHost is like addWorker, but the worker never shares its host.
func (w *world) addWorkerOnOwnHost(slots int) *worker {
	k := w.addWorker(slots)
	k.hostOverride = "host-of-" + k.name
	return k
}

func (w *world) drawHostFaults() (f hostFaults) {
	if w.chance(0.4) {
		from := w.randDurationOrZero(0.8, 40*time.Second)
		f.brokenPeriod = timeInterval{from, randElement(w, []simTime{never, from + w.randDuration(0, 2*time.Minute)})}
	}
	if w.chance(0.2) {
		from := w.randDuration(0, 30*time.Second)
		f.diskFullPeriod = timeInterval{from, from + w.randDuration(0, 2*time.Minute)}
	}
	return f
}

// addStreamHost adds a host whose only slot is occupied by a stream, which is cancelled only after all other jobs
// have ended.
func (w *world) addStreamHost() {
	k := w.addWorkerOnOwnHost(1)
	k.labels = map[string]string{"runs": "stream"}
	d := &jobDef{settings: &facts.JobSettings{RequiredLabels: k.labels, Limits: &pb.Limits{}}, isPlaceholderStream: true}
	w.convertToStream(d)
	d.streamEndRecord = 0
	d.recordCount = 5000
	d.plan.Fragments[0].Extent = int64(d.recordCount)
	d.attemptCost = func(a *attempt) (int64, time.Duration) {
		if a.Kind == model.KindProcess {
			return 1, 20 * time.Second
		}
		return 1, time.Millisecond
	}
	w.addClient(d).cancelAfterOtherJobs()
}

// cancelAfterOtherJobs cancels the client's job once all other clients have finished.
func (c *client) cancelAfterOtherJobs() {
	othersWait := slices.ContainsFunc(c.w.clients, func(o *client) bool { return o != c && !o.isFinished })
	if c.jobID != 0 && !othersWait {
		c.def.cancelAt = c.w.now
		c.requestWithRetries(ledger.JobCancelled{Job: c.jobID}, c.checkJobFound)
	}
	// Keep going, because the client may retry the cancelled job.
	if !c.isFinished {
		c.w.scheduleAfter(5*time.Second, c.cancelAfterOtherJobs)
	}
}

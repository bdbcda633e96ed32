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

// This file draws the worlds of the Retries setup. The faults of the other setups last for seconds and end within the
// first minute, whereas the retry policy is about hosts that stay broken, full or busy for much longer.

// never is later than the end of every world.
const never = moment(math.MaxInt64)

// period is an interval of time. The zero value is empty.
type period struct{ from, to moment }

func (p period) contains(at moment) bool { return p.from <= at && at < p.to }

// hostFaults are the lasting faults of a host, which all its workers share.
type hostFaults struct {
	failsItems period // every program and function fails at once, as if a mount had disappeared
	diskFull   period // batches find no room, and heartbeats report a full disk
}

// calmParams returns the default configuration, in a world whose processes and network never fail.
func calmParams() params {
	return params{ledger: ledger.DefaultConfig(), recordWidth: 1, records: 1, latency: time.Millisecond, storeLatency: time.Millisecond}
}

// isCalm reports whether the world has no period of random faults.
func (p *params) isCalm() bool { return p.faultsEnd == 0 }

// makeRetries replaces the workers and the jobs. About half of these worlds also keep the short faults of their seed.
func (w *world) makeRetries() {
	p := &w.params
	if p.faultless || p.steady || w.chance(0.2) {
		*p = calmParams()
	}
	p.recordWidth = 1
	p.ledger = ledger.DefaultConfig()
	p.ledger.Fleet.HeartbeatInterval = 2 * time.Second // these worlds are long, and most of their events are heartbeats
	p.hostWaits = time.Hour

	w.workers = nil
	faults := map[string]hostFaults{}
	for range w.pick(1, 4) {
		k := w.addWorker(one(w, []int{1, 1, 2, 4}))
		if _, drawn := faults[k.host()]; !drawn {
			faults[k.host()] = w.drawHostFaults()
		}
		k.hostFaults = faults[k.host()]
		k.wasFull = k.diskFull != period{}
	}
	if w.chance(0.35) {
		w.drawPool()
	}
	w.clients = nil
	for range w.pick(1, 2) {
		w.drawItems()
	}
	if w.chance(0.35) {
		w.addStreamHost()
	}
}

// addWorker adds a worker of normal speed and without labels.
func (w *world) addWorker(slots int) *worker {
	k := w.drawWorker(len(w.workers))
	k.slots = slots
	k.speed = 1
	k.labels = nil
	w.workers = append(w.workers, k)
	return k
}

// addHost is like addWorker, but the worker never shares its host.
func (w *world) addHost(slots int) *worker {
	k := w.addWorker(slots)
	k.ownHost = "host-of-" + k.name
	return k
}

func (w *world) drawHostFaults() (f hostFaults) {
	if w.chance(0.4) {
		from := w.maybeDuration(0.8, 40*time.Second)
		f.failsItems = period{from, one(w, []moment{never, from + w.between(0, 2*time.Minute)})}
	}
	if w.chance(0.2) {
		from := w.between(0, 30*time.Second)
		f.diskFull = period{from, from + w.between(0, 2*time.Minute)}
	}
	return f
}

// addStreamHost adds a host whose only slot is occupied by a stream, which is cancelled only after all other jobs
// have ended.
func (w *world) addStreamHost() {
	k := w.addHost(1)
	k.labels = map[string]string{"runs": "stream"}
	d := &jobDef{settings: &facts.JobSettings{RequiredLabels: k.labels, Limits: &pb.Limits{}}, endless: true}
	w.makeSerial(d)
	d.ends = 0
	d.records = 5000
	d.plan.Fragments[0].Extent = int64(d.records)
	d.cost = func(a *attempt) (int64, time.Duration) {
		if a.Kind == model.KindProcess {
			return 1, 20 * time.Second
		}
		return 1, time.Millisecond
	}
	w.addClient(d).cancelLast()
}

// cancelLast cancels the client's job once all other clients have finished.
func (c *client) cancelLast() {
	othersWait := slices.ContainsFunc(c.w.clients, func(o *client) bool { return o != c && !o.over })
	if c.id != 0 && !othersWait {
		c.def.cancelAt = c.w.now
		c.request(ledger.JobCancelled{Job: c.id}, c.checkFound)
	}
	// Keep going, because the client may retry the cancelled job.
	if !c.over {
		c.w.after(5*time.Second, c.cancelLast)
	}
}

package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// This file checks a stream's results, and the leases of its driver and its executors.

// streamSink is the model of a stream's sink. It also tracks the state of the current driver's bundles.
type streamSink struct {
	driver  *driver              // the most recently started driver
	next    [len(partitions)]int // the committed offsets: each partition's first unwritten record
	first   map[queue.Name]*answer
	running map[queue.Name]bool // the bundles that are assigned to a live executor
}

// begin makes p the sink's current driver, which fences off the earlier drivers.
func (s *streamSink) begin(p *driver) {
	s.driver = p
	s.first = map[queue.Name]*answer{}
	s.running = map[queue.Name]bool{}
}

// checkBundleRun checks that a bundle runs again only when its executor is lost, or its job speculates.
func (b *checker) checkBundleRun(p *driver, name queue.Name) {
	if p.sink.running[name] && !p.lease.def.settings.GetSpeculate() {
		b.fail("bundle %v runs twice without its job's consent", name)
	}
	p.sink.running[name] = true
}

// checkCommit checks that each record is written once and in order. It also checks that the committed answer is
// the first answer that arrived for the bundle.
func (b *checker) checkCommit(s *streamSink, name queue.Name, got *answer) {
	b.w.note("bundle")
	switch {
	case got != s.first[name]:
		b.fail("bundle %v is written from an answer to %v that is not its first", name, got.name)
	case got.from != s.next[got.partition]:
		b.fail("%+v is written, want record %d next", got.bundle, s.next[got.partition])
	case got.late:
		b.fail("a punctual record of %+v is dropped as late", got.bundle)
	}
	s.next[got.partition] = got.to
}

// checkClose checks that closed windows have all their records.
func (b *checker) checkClose(s *streamSink, bound clock.Micros) {
	for i, record := range s.next {
		if clock.At(wall(recordTime(i, record))) < bound {
			b.fail("the windows before %d close without record %d of partition %d", bound, record, i)
		}
	}
}

// leasesOf returns a job's leases of one kind.
func (l *leader) leasesOf(id model.JobID, kind model.LeaseKind) []placement.LeaseView {
	return slices.DeleteFunc(l.ledger.JobLeaseViews(id, math.MaxInt, 0), func(x placement.LeaseView) bool { return x.Kind != kind })
}

// drivers returns the leases of all drivers.
func (l *leader) drivers() (list []placement.LeaseView) {
	for _, j := range l.ledger.State().Jobs {
		if j.Plan != nil && j.Plan.Stages[0].Cut.GetSerial() {
			list = append(list, l.leasesOf(j.ID, model.KindProcess)...)
		}
	}
	return list
}

// checkExecutor checks that a job gets an executor only if it has a driver, and the driver wants another slot.
func (b *checker) checkExecutor(l *leader, v *placement.JobView) {
	if len(l.leasesOf(v.ID, model.KindProcess)) == 0 {
		b.fail("job %d gets an executor without a driver", v.ID)
	}
	if has, wants := 1+len(l.leasesOf(v.ID, model.KindExecute)), int(v.Stats.StreamStatus.GetWantedSlots()); has > wants {
		b.fail("job %d gets %d slots, but wants %d", v.ID, has, wants)
	}
}

// checkStreamLeases checks that no lease outlasts its job. The parameter earlier lists the drivers' leases before
// the decision. If one of these drivers has just reached a checkpoint, its next lease must go to the same worker.
func (b *checker) checkStreamLeases(l *leader, earlier []placement.LeaseView, e ledger.Event, d *ledger.Decision) {
	if len(earlier) == 0 {
		return
	}
	held := 0
	for _, k := range l.ledger.WorkerViews(0) {
		held += k.LeaseCount
	}
	if live := l.ledger.Metrics(0).LeasedBatches; held != live {
		b.fail("the workers have %d leases, but the live jobs have %d", held, live)
	}
	reported, _ := e.(ledger.OutcomesReported)
	for _, x := range earlier {
		j := l.ledger.State().Job(x.Range.Job)
		ended := len(reported.Outcomes) == 1 && model.FenceFromProto(reported.Outcomes[0].Fence) == x.Fence
		if !ended || !l.hadCredit(x.Worker, d) || !b.mustKeepSlot(l, j, x) {
			continue
		}
		b.w.note("kept slot")
		if next := l.leasesOf(j.ID, model.KindProcess); len(next) == 0 || next[0].Worker != x.Worker {
			b.fail("job %d loses its slot on %s at a checkpoint", j.ID, x.Worker)
		}
	}
}

// hadCredit reports whether a worker had credit before a decision. The decision may have used the last credit for
// another job.
func (l *leader) hadCredit(id model.WorkerID, d *ledger.Decision) bool {
	k, _ := l.ledger.WorkerView(id, 0)
	return k.LeaseCredit > 0 || slices.ContainsFunc(d.Orders, func(o ledger.Order) bool {
		g, ok := o.(ledger.Grant)
		return ok && g.Worker == id && !g.Lease.SharesSlot
	})
}

// mustKeepSlot reports whether a driver must keep its slot: its lease has succeeded, and there is no valid reason
// to take the slot away.
func (b *checker) mustKeepSlot(l *leader, j *state.Job, x placement.LeaseView) bool {
	if j == nil || j.Phase.HasEnded() || j.IsPaused {
		return false
	}
	k, _ := l.ledger.WorkerView(x.Worker, 0)
	available := k.IsReady() && k.ScheduledShutdownAt == 0
	// others counts the user's other leases.
	shared := b.w.params.ledger.SlotQuotasByUser != nil
	others := 0
	for _, other := range l.ledger.State().Jobs {
		switch s := other.Settings; {
		case other.Phase.HasEnded():
		case s.Priority > j.Settings.Priority || model.JobID(s.ReplacedJob) == j.ID:
			return false
		case s.User != j.Settings.User:
			shared = true
		default:
			others += len(l.ledger.JobLeaseViews(other.ID, math.MaxInt, 0))
		}
	}
	mayBeOverShare := shared && others > 0
	return j.Stages[1].DonePrefixEnd == x.Range.To && available && !mayBeOverShare
}

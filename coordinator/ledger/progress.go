package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

const (
	// A batch of user code counts as slow once it has run for slowTimes the stage's mean batch time, and for at
	// least slowAfter. If no batch is done yet, the threshold is slowFirstAfter.
	slowTimes      = 5
	slowAfter      = 10 * time.Second
	slowFirstAfter = time.Minute
	// maxSlow is the maximum number of slow batches that a job's view lists.
	maxSlow = 3
	// readAhead is how many bytes a running batch is assumed to have read but not yet processed. It is not used
	// for batches that report their number of finished calls.
	readAhead = 1 << 20
	// mostDone caps the fraction of a running batch that is shown as done.
	mostDone = 0.99
)

// addRunning adds the progress of a stage's running batches to the job's view. It also lists the batches that are
// slow.
func (l *Ledger) addRunning(v *why.Job, k *stage, at plan.Time) {
	if !k.runsSteps() || k.role == roleStream {
		return
	}
	var positions float64
	var records int64
	var slow []*lease
	for _, span := range k.batches.List {
		t := span.Value
		if v.Stats.Retrying == "" && t.spent > 0 && !t.runsOnce() {
			v.Stats.Retrying = t.lastErr.reason
		}
		if t.phase != batchLeased || t.kind != plan.KindProcess {
			continue
		}
		positions, records = positions+l.positionsRead(t.lease), records+t.lease.read.GetRecords()
		if t.lease.isSlow(at) {
			slow = append(slow, t.lease)
		}
	}
	v.Slow = l.viewLeases(slow, maxSlow, at)
	v.Stats.AddRunning(v.Job, k.index, positions)
	switch items := &v.Stats.Items; {
	// Leave the counts alone. The stage's input is still growing, so only its producer knows the total.
	case k.durable.Growing:
	// Count this stage's own records, which differ from the job's input records.
	case k.plan.Calls != nil && !k.scans():
		*items = why.Items{Unit: protocol.UnitRecord, Done: k.durable.Sum.GetRecordsIn() + records}
		if k.durable.Width > 1 && !k.partitioned() {
			items.Total = int64(k.durable.Width)
		}
	case !k.scans():
	case items.Unit != protocol.UnitFile || k.plan.Calls != nil && v.RecordsAreFiles():
		items.Done += records
	}
}

// positionsRead estimates how many positions a lease has processed.
func (l *Ledger) positionsRead(x *lease) float64 {
	t, bytes := x.batch, x.read.GetBytes()
	width := float64(t.to - t.from)
	if share := x.shareDone(); share > 0 {
		return width * share
	}
	switch calls := t.stage.plan.Calls; {
	case calls == nil:
		bytes -= readAhead
	case calls.Positions == 1:
		return min(float64(x.read.GetRecords()), width-1)
	}
	if size := l.bytesOf(t); bytes > 0 && size > 0 {
		return min(width*float64(bytes)/float64(size), width-1)
	}
	return 0
}

// noteStream stores a stream's status report, which may be nil. The report covers only the current lease, so
// noteStream adds the counts of earlier leases. If the report has no checkpoint, it also adds the last checkpoint.
func (l *Ledger) noteStream(k *stage, s *pb.StreamStatus) {
	if s == nil || k.role != roleStream {
		return
	}
	s.LateRecords += k.durable.Sum.GetCustom()["late"]
	s.BadRecords += k.durable.Sum.GetRecordsSkipped()
	if len(s.Notes) > 0 && !note.Contains(k.stream.GetNotes(), s.Notes[len(s.Notes)-1]) {
		l.notifyJob(k.job.ID)
	}
	if s.Checkpoint == nil {
		s.Checkpoint = k.stream.GetCheckpoint()
	}
	k.stream = s
	// Requeue the job, because the stream may now want more or fewer executors.
	l.requeue(k.job)
}

// shareDone returns the fraction of a lease's work that its worker has reported as done, or 0 if it is unknown.
func (x *lease) shareDone() float64 {
	// This comparison also rejects NaN.
	if share := float64(x.share); share > 0 {
		return min(share, mostDone)
	}
	return 0
}

// isSlow reports whether a lease of the user's code takes unusually long.
func (x *lease) isSlow(at plan.Time) bool {
	k, limit := x.batch.stage, slowFirstAfter
	if g := k.durable; g.Batches > 0 {
		limit = max(slowAfter, slowTimes*g.Elapsed/plan.Duration(g.Batches))
	}
	return x.started && at.Sub(x.began)-x.heldUp(at) > limit && k.runsUsersCode()
}

// showProgress notifies the watchers of a lease's job if a progress report changes the job's view.
func (l *Ledger) showProgress(x *lease, p *workpb.Progress) {
	x.slowRecord = protocol.Clip(p.GetSlowRecord(), protocol.MaxProgressBytes)
	moved := !sameProgress(p, x.read) || p.ShareDone != x.share
	x.share = p.ShareDone
	if k := x.batch.stage; k.role != roleStream && (moved || x.isSlow(l.now)) {
		l.notifyJob(k.job.ID)
	}
}

// showPrograms stores the latest status of a lease's programs, and notifies the watchers of its job.
func (l *Ledger) showPrograms(x *lease, programs []*pb.RunningProgram) {
	if len(x.programs)+len(programs) > 0 {
		x.programs = programs
		l.notifyJob(x.batch.stage.job.ID)
	}
}

// programsOf returns the latest status of a job's running programs, starting with the oldest lease.
func (l *Ledger) programsOf(j *job) (programs []*pb.RunningProgram) {
	leases := slices.DeleteFunc(l.leasesOf(j), func(x *lease) bool { return len(x.programs) == 0 })
	slices.SortFunc(leases, func(a, b *lease) int { return cmp.Compare(a.fence.Lease, b.fence.Lease) })
	for _, x := range leases {
		programs = append(programs, x.programs...)
	}
	return protocol.ClipPrograms(programs)
}

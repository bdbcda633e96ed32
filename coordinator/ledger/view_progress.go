package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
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
func (l *Ledger) addRunning(v *placement.JobView, stage *stage, at model.Time) {
	if !stage.runsSteps() || stage.role == roleStream {
		return
	}
	var positions float64
	var records int64
	var slow []*lease
	for _, span := range stage.batches.List {
		batch := span.Value
		if v.Stats.RetryingError == "" && batch.spent > 0 && !batch.runsOnce() {
			v.Stats.RetryingError = batch.lastErr.reason
		}
		if batch.phase != batchLeased || batch.kind != model.KindProcess {
			continue
		}
		positions += l.positionsRead(batch.lease)
		records += batch.lease.read.GetRecords()
		if batch.lease.isSlow(at) {
			slow = append(slow, batch.lease)
		}
	}
	v.SlowLeases = l.viewLeases(slow, maxSlow, at)
	v.Stats.AddRunningProgress(v.Job, stage.index, positions)
	switch items := &v.Stats.Items; {
	// Leave the counts alone. The stage's input is still growing, so only its producer knows the total.
	case stage.durable.InputStillGrowing:
	// Count this stage's own records, which differ from the job's input records.
	case stage.plan.Calls != nil && !stage.scans():
		*items = placement.ItemProgress{Unit: protocol.UnitRecord, Done: stage.durable.Counters.GetRecordsIn() + records}
		if stage.durable.PositionCount > 1 && !stage.partitioned() {
			items.Total = int64(stage.durable.PositionCount)
		}
	case !stage.scans():
	case items.Unit != protocol.UnitFile || stage.plan.Calls != nil && v.RecordsAreFiles():
		items.Done += records
	}
}

// positionsRead estimates how many positions a lease has processed.
func (l *Ledger) positionsRead(lease *lease) float64 {
	batch := lease.batch
	bytes := lease.read.GetBytes()
	width := float64(batch.to - batch.from)
	if share := lease.shareDone(); share > 0 {
		return width * share
	}
	switch calls := batch.stage.plan.Calls; {
	case calls == nil:
		bytes -= readAhead
	case calls.Positions == 1:
		return min(float64(lease.read.GetRecords()), width-1)
	}
	if size := l.bytesOf(batch); bytes > 0 && size > 0 {
		return min(width*float64(bytes)/float64(size), width-1)
	}
	return 0
}

// noteStream stores a stream's status report, which may be nil. The report covers only the current lease, so
// noteStream adds the counts of earlier leases. It also keeps the times of the last checkpoint and of the last output,
// if the report lacks them.
func (l *Ledger) noteStream(stage *stage, s *pb.StreamStatus) {
	if s == nil || stage.role != roleStream {
		return
	}
	s.LateRecords += stage.durable.Counters.GetCustom()["late"]
	s.BadRecords += stage.durable.Counters.GetRecordsSkipped()
	if len(s.Notes) > 0 && !note.Contains(stage.stream.GetNotes(), s.Notes[len(s.Notes)-1]) {
		l.notifyJob(stage.job.ID)
	}
	if s.Checkpoint == nil {
		s.Checkpoint = stage.stream.GetCheckpoint()
	}
	if s.Visible == nil {
		s.Visible = stage.stream.GetVisible()
	}
	stage.stream = s
	// Requeue the job, because the stream may now want more or fewer executors.
	l.requeue(stage.job)
}

// shareDone returns the fraction of a lease's work that its worker has reported as done, or 0 if it is unknown.
func (ls *lease) shareDone() float64 {
	// This comparison also rejects NaN.
	if share := float64(ls.share); share > 0 {
		return min(share, mostDone)
	}
	return 0
}

// isSlow reports whether a lease of the user's code takes unusually long.
func (ls *lease) isSlow(at model.Time) bool {
	stage := ls.batch.stage
	limit := slowFirstAfter
	if durable := stage.durable; durable.BatchCount > 0 {
		limit = max(slowAfter, slowTimes*durable.TotalBatchTime/model.Duration(durable.BatchCount))
	}
	return ls.started && at.Sub(ls.began)-ls.heldUp(at) > limit && stage.runsUsersCode()
}

// showProgress notifies the watchers of a lease's job if a progress report changes the job's view.
func (l *Ledger) showProgress(lease *lease, p *workpb.Progress) {
	lease.slowRecord = protocol.Clip(p.GetSlowRecord(), protocol.MaxProgressBytes)
	moved := !sameProgress(p, lease.read) || p.ShareDone != lease.share
	lease.share = p.ShareDone
	if stage := lease.batch.stage; stage.role != roleStream && (moved || lease.isSlow(l.now)) {
		l.notifyJob(stage.job.ID)
	}
}

// showPrograms stores the latest status of a lease's programs, and notifies the watchers of its job.
func (l *Ledger) showPrograms(lease *lease, programs []*pb.RunningProgram) {
	if len(lease.programs)+len(programs) > 0 {
		lease.programs = programs
		l.notifyJob(lease.batch.stage.job.ID)
	}
}

// programsOf returns the latest status of a job's running programs, starting with the oldest lease.
func (l *Ledger) programsOf(job *job) (programs []*pb.RunningProgram) {
	leases := slices.DeleteFunc(l.leasesOf(job), func(lease *lease) bool { return len(lease.programs) == 0 })
	slices.SortFunc(leases, func(a, b *lease) int { return cmp.Compare(a.fence.LeaseNumber, b.fence.LeaseNumber) })
	for _, lease := range leases {
		programs = append(programs, lease.programs...)
	}
	return protocol.ClipPrograms(programs)
}

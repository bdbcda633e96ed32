package placement

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Job is a read-only view of a job. It is valid until the ledger's next step.
type Job struct {
	*state.Job
	Stats Stats
	// Ineligible lists the workers that can't run one of the job's open stages.
	Ineligible []Unfit
	// CutOff counts the attempts that were lost under this leader because their workers left.
	CutOff CutOff
	// Slow lists the leases that are taking unusually long. If there are many, it has only the oldest.
	Slow []Lease
	// Programs has the latest status of the running programs.
	Programs []*pb.RunningProgram
	// Reasons say why the job is slower than it could be.
	Reasons []*pb.SlowReason
	// FixedCosts lists the open stages whose batches are enlarged because of a fixed cost.
	FixedCosts []FixedCost
	// Expires is when an ended job is forgotten; 0 before it has ended.
	Expires model.Time
	// Skew is added to the ledger's times to get wall-clock times.
	Skew model.Duration
}

// FixedCost is the time that each batch of a stage takes regardless of its size.
type FixedCost struct {
	Stage    int
	PerBatch model.Duration
}

// Lease is a view of an active lease.
type Lease struct {
	Fence          model.Fence
	Worker         model.WorkerID
	Kind           model.Kind
	Range          model.Range
	Ends           []*workpb.Split // the first and last split of the source that the lease reads
	Batch, Attempt uint32
	// Age is the time since the grant. Usual is the expected duration on this worker, or 0 if
	// unknown. Left is the estimated remaining time.
	Age, Usual, Left model.Duration
	// Waits means that the lease is queued at its worker, and has no slot yet.
	Waits bool
	Read  *workpb.Progress // nil before the first report
	// SlowRecord names the record that a slow call is processing. It is empty if no call is slow.
	SlowRecord string
}

// Unfit is a worker that can't run a stage, and why.
type Unfit struct {
	Worker model.WorkerID
	Reason string
}

// Stats is a job's progress in numbers.
type Stats struct {
	// Batches counts the finished batches of all stages, without planning, merges and commits.
	// Running counts the active leases.
	Batches, Running int64
	// Done and Total are the job's progress, as in state.Job.Progress.
	Done, Total model.Position
	// Counters sums the counters of the accepted attempts. The input counts come from the scanning stages, the
	// output counts from the last stage, and the custom counters from all stages.
	Counters *pb.Counters
	// Merges counts the finished merges. Wasted counts the finished attempts that this leader has discarded.
	Merges, Wasted int64
	// Time is the job's slot time.
	Time model.SlotTime
	// BatchRecords and BatchTime are the mean record count and the mean duration of a batch in the scanning
	// stages.
	BatchRecords float64
	BatchTime    model.Duration
	// Elapsed is the time from the job's submission to its end, or to now. It excludes any time in which the job
	// had ended and was waiting for a retry.
	Elapsed model.Duration
	// Paused is the part of Elapsed in which the job was paused.
	Paused model.Duration
	// Remaining is the estimated time until the job ends, or negative if that is unknown. The estimate uses the
	// job's speed so far, and ignores pauses.
	Remaining model.Duration
	// Status is the status text that a stream's worker has reported.
	Status string
	// Stream is the latest report of a stream, or nil.
	Stream *pb.StreamStatus
	// Items is the job's progress in units that users know: files, invocations or records.
	Items Items
	// Retrying is the error of a batch that is being retried, if any.
	Retrying string
}

// StatsOf counts what a job has done up to a moment.
func StatsOf(j *state.Job, at model.Time) Stats {
	if j.Phase.Over() {
		at = j.Ended
	}
	s := Stats{Elapsed: at.Sub(j.Submitted) - j.Rested, Paused: j.Pauses.Until(at), Remaining: -1, Time: j.Time, Counters: &pb.Counters{}}
	if j.Plan == nil {
		return s
	}
	stages := j.Stages[1:]
	for i, stage := range stages {
		g := stage.Total()
		if !j.Plan.Stages[i].Commits {
			s.Batches += g.Batches
		}
		s.Merges += g.Merges
		s.Counters.RecordsSkipped += g.Sum.GetRecordsSkipped()
		s.Counters.RecordsRepeated += g.Sum.GetRecordsRepeated()
		model.AddCustom(s.Counters, g.Sum.GetCustom())
		s.Counters.Notes = note.Gather(s.Counters.Notes, note.ForClients(g.Sum.GetNotes())...)
	}
	c := s.Counters
	last := written(j, stages)
	c.RecordsOut = last.Sum.GetRecordsOut()
	c.BytesOut = last.Sum.GetBytesOut()
	c.FilesOut = last.Sum.GetFilesOut()
	for _, stage := range j.Scans() {
		g := stage.Total()
		c.RecordsIn += g.Sum.GetRecordsIn()
		c.BytesIn += g.Sum.GetBytesIn()
		s.BatchTime += g.Elapsed
	}
	if !j.Plan.Stages[0].Cut.GetSerial() { // a stream has no total, so it has no progress or remaining time
		s.Done, s.Total = j.Progress()
		s.Remaining = remaining(j, &s)
	}
	if n := j.SourceBatches(); n > 0 {
		s.BatchRecords = float64(c.RecordsIn) / float64(n)
		s.BatchTime /= model.Duration(n)
	}
	return s
}

// AddRunning adds the work of running batches to the job's progress. The argument positions is how many positions
// of the stage these batches have processed.
func (s *Stats) AddRunning(j *state.Job, stage int, positions float64) {
	if positions <= 0 {
		return
	}
	// The job's progress is measured in units of Weight, so convert the positions.
	if g := j.Stages[stage]; stage > 1 || s.Total != g.Width {
		positions *= float64(g.Weight) / j.ExpectedWidth(stage)
	}
	s.Done = min(s.Done+model.Position(positions), s.Total)
	s.Remaining = remaining(j, s)
}

// written returns the stage that writes the job's output, which is the last stage before any commit stages.
func written(j *state.Job, stages []*state.Stage) *state.Stage {
	n := len(stages) - 1
	for n > 0 && j.Plan.Stages[n].Commits {
		n--
	}
	return stages[n]
}

// remaining estimates the job's remaining time from its speed so far.
func remaining(j *state.Job, s *Stats) model.Duration {
	switch {
	case j.Phase.Over():
		return 0
	case s.Done == 0:
		return -1
	}
	left := float64(s.Total-s.Done) / float64(s.Done)
	if n, g := j.Current(); n > 0 && g != nil {
		if limit := j.StagePlan(n).PrefixLimit; limit != nil && g.Records > 0 && g.Records < *limit {
			left = min(left, float64(*limit-g.Records)/float64(g.Records))
		}
	}
	return s.TimeFor(left)
}

// TimeFor estimates how long further work will take. The argument is the amount of that work, as a multiple of the
// work done so far.
func (s *Stats) TimeFor(multiple float64) model.Duration {
	return model.Duration(float64(max(s.Elapsed-s.Paused, 0)) * multiple)
}

// Worker is a view of a worker.
type Worker struct {
	*workers.Worker
	State pb.WorkerState
	// Reason explains the state, and may be empty.
	Reason  string
	Session pb.SessionState
	// Running counts the worker's leases that have a slot. Waiting counts the leases that wait for a slot.
	Running, Waiting int
	// ExcludedJobs is the number of jobs from which the worker's host is excluded.
	ExcludedJobs int
	// Died is when the leader found the worker dead; 0 in any other state.
	Died model.Time
}

// Failure is a failed attempt on a worker.
type Failure struct {
	Time    model.Time
	Job     model.JobID
	Class   model.Class // unspecified after a crash, or if only some records have failed
	Message string      // may contain the job's secrets
}

// WorkerOf returns a view of a worker at a time.
func WorkerOf(w *workers.Worker, at model.Time) Worker {
	v := Worker{Worker: w, State: w.State(), Session: w.SessionState(at), Running: w.Leases}
	if w.Taken > w.Slots {
		v.Waiting = min(w.Taken-w.Slots, w.Leases)
		v.Running = w.Leases - v.Waiting
	}
	switch v.State {
	case pb.WorkerState_WORKER_STATE_DRAINING:
		v.Reason = "it is shutting down"
		if w.DrainBy == model.Never {
			v.Reason = "an operator is draining it: it leaves when its running batches have finished"
		} else if w.DrainBy > 0 {
			v.Reason = "an operator is draining it: it leaves within " + Shown(max(w.DrainBy.Sub(at), 0)).String()
		}
	case pb.WorkerState_WORKER_STATE_CORDONED:
		v.Reason = "an operator cordoned it: it gets no new batches"
	case pb.WorkerState_WORKER_STATE_SUSPECTED, pb.WorkerState_WORKER_STATE_DISCONNECTED:
		v.Reason = w.LivenessReason(at)
	case pb.WorkerState_WORKER_STATE_READY:
		if w.DiskFull {
			v.State = pb.WorkerState_WORKER_STATE_DISK_PRESSURE
			v.Reason = "the disk of its --temp-dir is full"
		}
	}
	return v
}

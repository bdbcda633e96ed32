package ledger

import (
	"maps"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Figures are the metrics of all jobs together.
type Figures struct {
	Totals
	// Jobs counts the known jobs by state.
	Jobs map[pb.JobState]int
	// Ready counts the batches that are cut and wait for a worker. Leased counts the batches that have a worker.
	Ready, Leased int
	// Hungry is the longest time that any currently queued job has been waiting for a lease.
	Hungry model.Duration
}

// Totals are counters since this leader started. They never decrease.
type Totals struct {
	// Ended counts the ended jobs by state.
	Ended map[pb.JobState]int64
	// Done counts the finished batches, without planning, merges and commits.
	Done int64
	// Failed counts the failed attempts by class.
	Failed map[model.OutcomeClass]int64
	// Records and Bytes count the source input of the attempts whose results were accepted.
	Records, Bytes int64
	// Time is the total slot time that jobs have spent. A job's slot time is added here when it is written to the
	// log.
	Time model.SlotTime
}

func (t *Totals) countEnd(s pb.JobState) {
	if t.Ended == nil {
		t.Ended = map[pb.JobState]int64{}
	}
	t.Ended[s]++
}

func (t *Totals) countFailure(c model.OutcomeClass) {
	if t.Failed == nil {
		t.Failed = map[model.OutcomeClass]int64{}
	}
	t.Failed[c]++
}

// Figures returns the metrics as of the given time.
func (l *Ledger) Figures(at model.Time) Figures {
	f := Figures{Totals: l.totals, Jobs: map[pb.JobState]int{}}
	f.Ended = maps.Clone(f.Ended)
	f.Failed = maps.Clone(f.Failed)
	// Idle time is not summed over the jobs, because their idle times overlap.
	f.Time.Idle = l.idle + max(at.Sub(l.now), 0)*time.Duration(l.fleet.FreeSlots)
	for _, job := range l.state.Jobs {
		f.Jobs[job.PublicState()]++
	}
	for _, job := range l.jobs {
		f.Leased += job.leases
		for _, stage := range job.openStages {
			f.Ready += len(stage.ready)
		}
		if job.queue != nil && !job.user.full() {
			f.Hungry = max(f.Hungry, at.Sub(job.waitingSince))
		}
	}
	return f
}

// StreamFigures are the metrics of one stream. Its counts grow at each checkpoint.
type StreamFigures struct {
	Job    model.JobID
	Failed bool
	// Lag is how far the results are behind the input; 0 if the stream is paused or has failed.
	Lag model.Duration
	// Late is the number of late records, and DeadLetters is the number of bad records.
	Late, DeadLetters int64
}

// Streams returns the metrics of the streams that are live, or have failed and wait for a retry.
func (l *Ledger) Streams(at model.Time) (list []StreamFigures) {
	for _, job := range l.state.Jobs {
		failed := job.IsStreamAwaitingRetry()
		if !job.Settings.Stream || job.Phase.HasEnded() && !failed {
			continue
		}
		sum := placement.ComputeJobStats(job, at).Counters
		f := StreamFigures{Job: job.ID, Failed: failed, Late: sum.GetCustom()["late"], DeadLetters: sum.GetRecordsSkipped()}
		if live := l.jobs[job.ID]; live != nil && !failed && !job.IsPaused {
			f.Lag = live.lag(at)
		}
		list = append(list, f)
	}
	return list
}

// lag returns a stream's lag, as reported by its driver. There is no reliable report while the stream has no
// driver, or while its drivers keep failing. The lag is then assumed to grow with the clock.
func (j *job) lag(at model.Time) model.Duration {
	stage := j.oldest()
	lag := stage.stream.GetLag().AsDuration()
	if j.queue != nil && j.leases == 0 {
		lag += at.Sub(j.waitingSince)
	}
	if batches := stage.batches.List; len(batches) > 0 && batches[0].Value.firstFailure > 0 {
		lag = max(lag, at.Sub(batches[0].Value.firstFailure))
	}
	return lag
}

// count adds a fact to the totals.
func (l *Ledger) count(f state.Fact) {
	t := &l.totals
	switch f := f.(type) {
	case *facts.JobEnded:
		t.Time.Add(model.SlotTimeFromProto(f.Time))
	case *facts.JobRestarted:
		t.Time.Add(model.SlotTimeFromProto(f.Time))
	case *facts.RangeDone:
		t.Time.Add(model.SlotTimeFromProto(f.Time))
		if f.Kind == model.KindMerge || f.Range.Stage == 0 {
			return
		}
		s := l.state.Job(model.JobID(f.Range.Job)).StagePlan(int(f.Range.Stage))
		if !s.Commits {
			t.Done++
		}
		if model.IsScanStage(s) {
			t.Records += f.Counters.GetRecordsIn()
			t.Bytes += f.Counters.GetBytesIn()
		}
	}
}

// Package history records the history of a job: its timeline, the time that each stage took, its errors, and the status
// of its inputs (called items). The package's memory use and its cost per attempt don't depend on the number of batches
// or workers. The history is only for display: it is not logged, and no decision depends on it.
//
// This package is not part of the public API, and makes no compatibility promise.
package history

import (
	"cmp"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// History is the history of one job under one leader. The times passed to its methods must not decrease.
type History struct {
	job    *state.Job
	line   timeline
	stages []stage // by stage index, up to the last stage that has begun
	errors errorCounts
	ended  ended

	// lacksHistory means that the job began before this history was created. See pb.ItemTable.
	lacksHistory bool
}

// Attempt describes a lease that has started to run in a worker's slot. The zero value is an attempt that has not
// begun.
type Attempt struct {
	row          *row
	stage, slots int
	began        model.Time
	records      int64 // how many records the timeline has counted for this attempt
	counted      model.Time
	earlier      int64 // how many records were read at unknown times; see ReadEarlier

	reported bool // whether Report has filled in the fields input and call
	input    string
	call     *pb.Item
}

// Begun reports whether the attempt was returned by Begin, and so is not the zero value.
func (a *Attempt) Begun() bool { return a.row != nil }

// ReadEarlier notes how many records an attempt has already read, when it is not known when it read them. These
// records don't count toward the rates in the timeline.
func (a *Attempt) ReadEarlier(records int64, at model.Time) {
	a.earlier = records
	a.counted = at
}

// New returns a history that starts from the job's durable state. The argument columns is the maximum number of
// columns in the timeline.
func New(j *state.Job, columns int) *History {
	c := &History{job: j, line: timeline{columns: columns}}
	c.errors.inherit(j)
	c.inheritItems()
	return c
}

// Restart forgets the stages, items and errors of a job that starts again. It keeps the timeline.
func (c *History) Restart() {
	c.stages = nil
	c.errors = nil
	c.ended = ended{}
}

// Begin notes that a lease has started to run on a worker, and returns the new attempt.
func (c *History) Begin(worker model.WorkerID, stage, slots int, at model.Time) Attempt {
	c.line.advance(at)
	c.line.busy += slots
	if s := c.stage(stage); !s.begun {
		s.begun = true
		s.first = at
		s.last = at
	}
	return Attempt{row: c.line.rows.take(worker), stage: stage, slots: slots, began: at, counted: at}
}

// Read notes how many records an attempt has read in all.
func (c *History) Read(a *Attempt, records int64, at model.Time) {
	c.line.advance(at)
	records -= a.earlier
	if records > a.records {
		c.line.spread(float64(records-a.records), a.counted)
		a.records = records
		a.counted = at
	}
}

// Stream notes a stream's status report. For a stream, the timeline shows the size and duration of epochs instead
// of batches.
func (c *History) Stream(a *Attempt, s *pb.StreamStatus, at model.Time) {
	c.line.advance(at)
	// If the stream has reported no new records, it was idle until now. Don't spread later records over that time.
	a.counted = at
	g := &c.line.gauges
	g.lag = seconds(s.Lag.AsDuration())
	g.epochRecords = s.EpochRecords
	g.epochSeconds = seconds(s.EpochTime.AsDuration())
	g.epochDelay = seconds(s.EpochDelay.AsDuration())
}

// Want notes how many slots the job wants from now on.
func (c *History) Want(slots int, at model.Time) {
	c.line.advance(at)
	c.line.gauges.wanted = float32(slots)
}

// End notes the end of an attempt.
func (c *History) End(a *Attempt, how pb.SpanOutcome, at model.Time) {
	c.line.advance(at)
	c.line.busy -= a.slots
	r := a.row.current()
	r.running--
	c.line.drawAttempt(r, a, how)
	s := c.stage(a.stage)
	s.slotTime += at.Sub(a.began) * time.Duration(a.slots)
	s.last = at
}

// Done notes the outcome of a batch that the ledger has accepted.
func (c *History) Done(o *workpb.Outcome, worker model.WorkerID, at model.Time) {
	n := int(o.Range.Stage)
	if bad := o.Counters.GetRecordsSkipped(); bad > 0 {
		c.errors.deadLetter(bad, reasonsOf(o.Failure), at)
	}
	if o.Kind == model.KindDeadLetter {
		c.itemsDeadLettered(o)
	}
	if o.Kind != model.KindProcess {
		return
	}
	c.itemsDone(o, worker)
	p := c.job.StagePlan(n)
	c.stage(n).addSteps(p, o)
	if !p.Commits && !p.Cut.GetSerial() {
		c.line.advance(at)
		c.line.addBatch(o.Counters.GetRecordsIn(), o.Elapsed.AsDuration())
	}
}

// Failed counts a failed attempt or call. If the failure has no error message, Failed uses fallback as the
// message.
func (c *History) Failed(f *pb.Failure, fallback string, at model.Time) {
	c.errors.of(cmp.Or(reasonsOf(f)[0], fallback), at).failures++
}

// Retried counts the retried calls of an attempt. All of them are counted under the attempt's latest error.
func (c *History) Retried(o *workpb.Outcome, at model.Time) {
	c.errors.of(o.RetriedError, at).failures += int64(o.CallRetries)
}

// MostFailures returns the most frequent error of attempts and calls, and how often it occurred.
func (c *History) MostFailures() (message string, failures int64) {
	for _, e := range c.errors {
		if e.failures > failures {
			message = e.message
			failures = e.failures
		}
	}
	return message, failures
}

// Running is an attempt that has not ended.
type Running struct {
	*Attempt
	Worker model.WorkerID
	Range  model.Range
	// HasItems reports whether the attempt's input belongs in the job's table of items. It is false for a stream,
	// for a speculative attempt, and for a lease that runs no steps.
	HasItems bool
}

// Detail returns a new message with the job's progress strip, stages, timeline, items and errors. It doesn't
// change the history. The argument wanted is the number of slots that the job wants now. The argument skew is
// added to the ledger's times to get wall-clock times.
func (c *History) Detail(running []Running, wanted int, at model.Time, skew time.Duration) *pb.JobDetail {
	d := &pb.JobDetail{Timeline: c.timeline(running, wanted, at, skew), Errors: c.errors.mostFrequent(skew)}
	if p := c.job.Plan; p != nil {
		d.Strip = c.strip(running, at)
		d.Stages = c.stageStats(running, at)
		d.StageCount = uint32(len(p.Stages))
		d.Items = c.itemTable(running, at)
	}
	return d
}

func seconds(d time.Duration) float32 { return float32(d.Seconds()) }

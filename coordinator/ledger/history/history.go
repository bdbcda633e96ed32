// Package history records the history of a job: its timeline, the time that each stage took, its errors, and the status
// of its inputs (called items). The package's memory use and its cost per attempt don't depend on the number of batches
// or workers. The history is only for display: it is not logged, and no decision depends on it.
//
// The ledger calls BeginAttempt when a lease starts to run, the Record methods as reports and outcomes arrive, and
// EndAttempt when the lease ends. BuildJobDetail combines the history with the running attempts into a message.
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
	// LeaderFreezes has the periods in which the leader's process was frozen while the job was live.
	LeaderFreezes state.Outages

	job           *state.Job
	liveTimeline  timeline
	stages        []stageHistory // by stage index, up to the last stage that has begun
	errors        errorCounts
	finishedItems finishedItems

	delays           delayTotal // since the last call of ResetMeanDelay
	lastInputBatchAt model.Time // when the latest batch that reads the input started, or 0

	// lacksEarlierHistory means that the job began before this history was created. See pb.ItemTable.
	lacksEarlierHistory bool
}

// Attempt describes a lease that has started to run in a worker's slot. The zero value is an attempt that has not
// begun.
type Attempt struct {
	// IsRetry means that the attempt repeats a batch that had failed or lost its worker.
	IsRetry bool

	timelineRow              *timelineRow
	stage, slots             int
	startedAt                model.Time
	recordsOnTimeline        int64 // how many records the timeline has counted for this attempt
	recordsCountedAt         model.Time
	recordsReadAtUnknownTime int64 // see SetRecordsReadAtUnknownTime

	hasReportedProgress bool // whether RecordCurrentItem has set inputName and currentCall
	inputName           string
	currentCall         *pb.Item
}

// HasBegun reports whether the attempt was returned by BeginAttempt, and so is not the zero value.
func (a *Attempt) HasBegun() bool { return a.timelineRow != nil }

// SetRecordsReadAtUnknownTime records how many records an attempt has already read, when it is not known when it read
// them. These records don't count toward the rates in the timeline.
func (a *Attempt) SetRecordsReadAtUnknownTime(records int64, now model.Time) {
	a.recordsReadAtUnknownTime = records
	a.recordsCountedAt = now
}

// New returns a history that starts from the job's durable state. The argument columns is the maximum number of
// columns in the timeline.
func New(j *state.Job, columns int) *History {
	h := &History{job: j, liveTimeline: timeline{maxColumns: columns}}
	h.errors.loadFromState(j)
	h.loadItemsFromState()
	return h
}

// ResetForRestart forgets the stages, items and errors of a job that starts again. It keeps the timeline.
func (h *History) ResetForRestart() {
	h.stages = nil
	h.errors = nil
	h.finishedItems = finishedItems{}
}

// BeginAttempt records that a lease has started to run on a worker, and returns the new attempt.
func (h *History) BeginAttempt(worker model.WorkerID, stage, slots int, now model.Time) Attempt {
	h.liveTimeline.advanceTo(now)
	h.liveTimeline.busySlots += slots
	if s := h.getOrAddStage(stage); !s.hasBegun {
		s.hasBegun = true
		s.firstStartedAt = now
		s.lastActiveAt = now
	}

	row := h.liveTimeline.rows.acquireRow(worker)
	return Attempt{timelineRow: row, stage: stage, slots: slots, startedAt: now, recordsCountedAt: now}
}

// RecordProgress records how many records an attempt has read in all.
func (h *History) RecordProgress(a *Attempt, records int64, now model.Time) {
	h.liveTimeline.advanceTo(now)
	records -= a.recordsReadAtUnknownTime
	if records > a.recordsOnTimeline {
		h.liveTimeline.spreadRecordsOverColumns(float64(records-a.recordsOnTimeline), a.recordsCountedAt)
		a.recordsOnTimeline = records
		a.recordsCountedAt = now
	}
}

// RecordStreamStatus records a stream's status report. For a stream, the timeline shows the batches that the
// driver has reported (nil if there are none yet), because each of a stream's leases contains many batches.
func (h *History) RecordStreamStatus(a *Attempt, s *pb.StreamStatus, batches *workpb.StreamBatches, now model.Time) {
	h.liveTimeline.advanceTo(now)
	// If the stream has reported no new records, it was idle until now. Don't spread later records over that time.
	a.recordsCountedAt = now

	g := &h.liveTimeline.gauges
	g.lagSeconds = float32Seconds(s.Lag.AsDuration())
	g.streamBatchRecords = batches.GetRecords()
	g.streamBatchSeconds = float32Seconds(batches.GetTime().AsDuration())
	g.streamDelaySeconds = float32Seconds(batches.GetDelay().AsDuration())
}

// RecordSlotDemand records how many slots the job wants from now on.
func (h *History) RecordSlotDemand(slots int, now model.Time) {
	h.liveTimeline.advanceTo(now)
	h.liveTimeline.gauges.wantedSlots = float32(slots)
}

// EndAttempt records the end of an attempt.
func (h *History) EndAttempt(a *Attempt, outcome pb.SpanOutcome, now model.Time) {
	h.liveTimeline.advanceTo(now)
	h.liveTimeline.busySlots -= a.slots
	row := a.timelineRow.survivingRowAfterMerges()
	row.runningAttempts--
	h.liveTimeline.drawAttempt(row, a, outcome)

	s := h.getOrAddStage(a.stage)
	s.slotTime += now.Sub(a.startedAt) * time.Duration(a.slots)
	s.lastActiveAt = now
}

// RecordBatchDone records the outcome of a batch that the ledger has accepted.
func (h *History) RecordBatchDone(o *workpb.Outcome, worker model.WorkerID, now model.Time) {
	if bad := o.Counters.GetRecordsSkipped(); bad > 0 {
		h.errors.addBadRecords(bad, []*pb.Failure{o.Failure}, o.Kind == model.KindDeadLetter, now)
	}

	if o.Kind == model.KindDeadLetter {
		h.recordDeadLetteredItems(o)
	}
	if o.Kind != model.KindProcess {
		return
	}

	h.recordFinishedItems(o, worker)
	stage := int(o.Range.Stage)
	stagePlan := h.job.StagePlan(stage)
	h.getOrAddStage(stage).addStepTimes(stagePlan, o)
	if (model.IsScanStage(stagePlan) || stagePlan.Calls != nil) && !stagePlan.Cut.GetSerial() {
		h.liveTimeline.advanceTo(now)
		h.liveTimeline.addBatch(o.Counters.GetRecordsIn(), o.Elapsed.AsDuration())
	}
}

// RecordFailure counts a failed attempt or call. The fallback is the message for a failure that has none.
func (h *History) RecordFailure(f *pb.Failure, fallback string, now model.Time) {
	h.errors.trackError(cmp.Or(failureReasons(f)[0], fallback), now).failures++
}

// RecordCallRetries counts the retried calls of an attempt. All of them are counted under the attempt's latest error.
func (h *History) RecordCallRetries(o *workpb.Outcome, now model.Time) {
	h.errors.trackError(o.RetriedError, now).failures += int64(o.CallRetries)
}

// MostFrequentFailure returns the most frequent error of attempts and calls, and how often it occurred.
func (h *History) MostFrequentFailure() (message string, failures int64) {
	for _, e := range h.errors {
		if e.failures > failures {
			message = e.message
			failures = e.failures
		}
	}
	return message, failures
}

// RunningAttempt is an attempt that has not ended.
type RunningAttempt struct {
	*Attempt
	Worker model.WorkerID
	Range  model.Range
	// IsInItemTable reports whether the attempt's input belongs in the job's table of items. It is false for a stream,
	// for a speculative attempt, and for a lease that runs no steps.
	IsInItemTable bool
}

// BuildJobDetail returns a new message with the job's progress strip, stages, timeline, items and errors. It doesn't
// change the history. Adding skew to the ledger's times gives wall-clock times.
func (h *History) BuildJobDetail(running []RunningAttempt, wantedSlots int, now model.Time, skew time.Duration) *pb.JobDetail {
	d := &pb.JobDetail{Timeline: h.buildTimeline(running, wantedSlots, now, skew), Errors: h.errors.mostFrequent(skew)}
	if p := h.job.Plan; p != nil {
		d.Strip = h.buildProgressStrip(running, now)
		d.Stages = h.buildStageStats(running, now)
		d.StageCount = uint32(len(p.Stages))
		d.Items = h.buildItemTable(running, now)
	}
	return d
}

func float32Seconds(d time.Duration) float32 { return float32(d.Seconds()) }

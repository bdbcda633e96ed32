package processor

import (
	"errors"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// CallTracker holds the policy for calling the user's code in one batch, and records the outcomes of the calls. It is
// safe for concurrent use. A nil CallTracker has no retries and no limits.
//
// A step calls the user's code for one record at a time, in the order of its input. It uses the tracker as follows:
//
//  1. When it has the first record, it calls RecordFirstInput. After starting a process, it calls RecordStartupTime.
//  2. When ShouldEndBatch becomes true, it calls TryEndBatchBefore with the next record. If that succeeds, the step
//     finishes its output and returns nil.
//  3. When the user's code fails, the step calls SetErrorKind and RecordFailedCall, drops that call's output, and
//     retries up to MaxRetries times. Before each retry it calls TryPostponeRetry, and if that fails, waits for the time
//     that StartRetryBackoff returns. After the last retry it calls RecordRetryOutcome. If no retry succeeded, it also
//     calls Attempt.HandleFailedRecord.
//  4. It tracks each failed or slow record with an ItemTracker.
//  5. If the user's code is still running when the batch's time is up, the step calls ReleaseRecordsAfter to give up
//     the records after the current one.
//
// A step may count a record with Attempt.ReportRead, or skip it, only when all earlier records are finished.
type CallTracker struct {
	policy CallPolicy
	*sharedCallState
}

// CallPolicy specifies the retries and time limits for the calls of one batch.
type CallPolicy struct {
	// MaxRetries is how often a failed call is repeated.
	MaxRetries int
	// ResumeAtRetry is set if the batch consists of one record whose retry an earlier batch postponed. It is the
	// number of the retry with which this batch continues. It is 0 for other batches.
	ResumeAtRetry int
	// IsRetryOnOtherHost means that the batch consists of one record that has used up its retries on another host.
	IsRetryOnOtherHost bool
	// MayPostponeRetries means that a retry can be left to a later batch, provided that MayEndEarly is set too.
	MayPostponeRetries bool
	// CallTimeout limits each call; 0 for no limit.
	CallTimeout time.Duration
	// MayEndEarly means that the batch may end early, before any record of this step's input.
	MayEndEarly bool
	// CanSplitBefore reports whether a record has its own position in the stage's input. A batch can end early only at
	// such a record. After it has returned false once, the batch runs to its end. If it is nil, every
	// record has a position.
	CanSplitBefore func(RecordPosition) bool
	// BatchTimeBudget is how long the batch may keep starting new calls, if MayEndEarly is set. 0 means no limit.
	BatchTimeBudget time.Duration
	// ReleaseRecordsAfter gives up the part of the batch after the given record, so that other batches can process it.
	// It reports whether that was possible. It may be nil.
	ReleaseRecordsAfter func(last RecordPosition) bool
	// HasSuccessfulCall means that a call of the stage has succeeded, possibly on another worker. It lengthens the
	// pauses between retries.
	HasSuccessfulCall bool
	// InstantFailures is shared by the stage's batches, and shortens the pauses between retries. It may be nil.
	InstantFailures *InstantFailures
	// IsStreamBundle means that the batch is a bundle: the portion of a stream's input that the driver sends to an
	// executor at once.
	IsStreamBundle bool
	// ExpectsFailures means that the calls are expected to fail, as during an outage, so their failures need not be
	// logged.
	ExpectsFailures bool
	// BeforeSkip is called before a failed record is skipped. If it returns an error, such as ErrBatchEndedEarly, the
	// batch ends instead. It may be nil.
	BeforeSkip func(RecordPosition, *Failure) error
}

// sharedCallState records how the calls of a batch went. It is shared by the CallTrackers of all steps in the batch.
type sharedCallState struct {
	mu                    sync.Mutex
	report                CallReport
	backoffEndsAt         time.Time   // when the latest pause ends; before any pause, when the first call began
	errorKind             string      // see SetErrorKind
	hasUnsplittableRecord atomic.Bool // CallPolicy.CanSplitBefore has returned false for a record

	createdAt               time.Time
	hasTriedRelease         atomic.Bool  // ReleaseRecordsAfter was called
	recordsKeptAfterRelease atomic.Int64 // how many records the batch kept after ReleaseRecordsAfter; 0 if it returned none

	notableItems      []*pb.Item   // see NotableItems
	currentItem       *ItemTracker // the item of the record in progress; nil if no step is tracking one
	slowCallStartedAt time.Time    // when the call described by SlowRecord started
}

// CallReport says how the calls of a batch went so far.
type CallReport struct {
	// FirstRecordAt is when the first record became available, or zero if there was none.
	FirstRecordAt time.Time
	// StartupTime is the total time that processes took to start. StartupBeforeFirstRecord is the part of it that was
	// spent before FirstRecordAt.
	StartupTime, StartupBeforeFirstRecord time.Duration
	// RepeatedRecords is the number of records with more than one call.
	RepeatedRecords int64
	// RetryCount is the number of calls that repeated a failed call. RecoveredRecords is the number of records that
	// succeeded on a retry.
	RetryCount, RecoveredRecords uint32
	// RetryTime is the time spent in failed calls and in the pauses after them. LastCallError is the error message
	// of the latest failed call.
	RetryTime     time.Duration
	LastCallError string
	// SlowRecord describes the record of a slow call that is still running.
	SlowRecord string
	// FirstUnfinished is the first record that is not finished; nil unless the batch ended early.
	FirstUnfinished *RecordPosition
	// Failure and FirstUnfinishedItem are set if the record at FirstUnfinished has failed.
	Failure             *Failure
	FirstUnfinishedItem *pb.Item
	// PostponedRetry is set if the record at FirstUnfinished has a retry left.
	PostponedRetry *workpb.PostponedRetry
}

// RecordPosition locates a record of a step's input.
type RecordPosition struct {
	// Index is the number of records that precede this record in the step's input.
	Index int64
	// File and Offset are as in BadRecord. A record of a text file needs both.
	File   string
	Offset int64
}

// NewCallTracker returns the tracker for one attempt.
func NewCallTracker(policy CallPolicy) *CallTracker {
	return &CallTracker{policy, &sharedCallState{createdAt: time.Now()}}
}

// ForDownstreamSteps returns the tracker for the steps that come after the first step with user code. These later steps
// don't read the stage's input records, so they can't end the batch early.
func (c *CallTracker) ForDownstreamSteps() *CallTracker {
	if c == nil || !c.policy.MayEndEarly {
		return c
	}
	later := *c
	later.policy.MayEndEarly = false
	later.policy.ResumeAtRetry = 0
	return &later
}

// WithRetriesAndTimeout returns the tracker for a step that has its own retries and timeout.
func (c *CallTracker) WithRetriesAndTimeout(retries int, timeout time.Duration) *CallTracker {
	own := *c
	own.policy.MaxRetries = retries
	own.policy.CallTimeout = timeout
	return &own
}

// Policy returns the settings.
func (c *CallTracker) Policy() CallPolicy {
	if c == nil {
		return CallPolicy{}
	}
	return c.policy
}

func (c *CallTracker) withLock(f func()) {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		f()
	}
}

// Report returns what has been recorded so far.
func (c *CallTracker) Report() (r CallReport) {
	c.withLock(func() { r = c.report })
	return r
}

// RecordFirstInput records that the first record is available. Later calls have no effect.
func (c *CallTracker) RecordFirstInput() {
	c.withLock(func() {
		if c.report.FirstRecordAt.IsZero() {
			c.report.FirstRecordAt = time.Now()
			c.report.StartupBeforeFirstRecord = c.report.StartupTime
			c.backoffEndsAt = c.report.FirstRecordAt
		}
	})
}

// RecordStartupTime records how long the batch waited for a process to start and load its code. That time is tracked
// separately, because it says nothing about the speed of calls.
func (c *CallTracker) RecordStartupTime(took time.Duration) {
	c.withLock(func() { c.report.StartupTime += took })
}

// BatchTimeLeft returns how much longer the batch may keep starting calls. The second result is false if there is no
// limit. The time starts to run only at RecordFirstInput, so the first call is always made. Time spent starting
// processes doesn't count.
func (c *CallTracker) BatchTimeLeft() (left time.Duration, limited bool) {
	policy := c.Policy()
	r := c.Report()
	left = policy.BatchTimeBudget
	if !r.FirstRecordAt.IsZero() {
		startupSinceFirstRecord := r.StartupTime - r.StartupBeforeFirstRecord
		left += startupSinceFirstRecord - time.Since(r.FirstRecordAt)
	}
	return left, policy.BatchTimeBudget > 0 && c.canEndEarly()
}

// ShouldEndBatch reports whether the batch should end early and hand its remaining records back to the coordinator.
func (c *CallTracker) ShouldEndBatch() bool {
	left, limited := c.BatchTimeLeft()
	isOverdue := limited && left <= 0
	return isOverdue || c.IsRecordReleased(math.MaxInt64) // the highest index is released if any record is
}

// TryEndBatchBefore ends an overdue batch before the record `next`, which must not have been started. It returns false
// if the batch can't end there, and the step must then continue.
func (c *CallTracker) TryEndBatchBefore(next RecordPosition) bool {
	return c.IsRecordReleased(next.Index) || c.tryEndEarly(next, nil)
}

func (c *CallTracker) canEndEarly() bool {
	return c.Policy().MayEndEarly && !c.hasUnsplittableRecord.Load()
}

// tryEndEarly ends the batch before a record, and reports whether that is possible.
func (c *CallTracker) tryEndEarly(at RecordPosition, failure *Failure) bool {
	if !c.canEndEarly() {
		return false
	}
	if c.policy.CanSplitBefore != nil && !c.policy.CanSplitBefore(at) {
		c.hasUnsplittableRecord.Store(true)
		return false
	}

	c.withLock(func() {
		c.report.FirstUnfinished = &at
		c.report.Failure = failure
	})
	return true
}

// RecordRepeats adds to the number of records that had more than one call. Unlike RecordRetryOutcome, it doesn't affect
// the length of later pauses.
func (c *CallTracker) RecordRepeats(records int64) {
	c.withLock(func() { c.report.RepeatedRecords += records })
}

// SlowCallThreshold is how long a call must run before it is reported with SetSlowRecord.
const SlowCallThreshold = time.Second

// SetSlowRecord reports that a call has been running for SlowCallThreshold. The argument describes the call's record.
// An empty string clears the report.
func (c *CallTracker) SetSlowRecord(record string) {
	c.withLock(func() {
		c.report.SlowRecord = record
		if record != "" {
			c.slowCallStartedAt = time.Now().Add(-SlowCallThreshold)
		}
	})
}

// SetErrorKind classifies the latest failed call, for example by its exception's type or its exit status. The kind must
// not depend on the record's content, as a message often does, because each new kind gets the full pauses.
func (c *CallTracker) SetErrorKind(kind string) {
	c.withLock(func() { c.errorKind = kind })
}

func (c *CallTracker) latestErrorKind() (kind string) {
	c.withLock(func() { kind = c.errorKind })
	return kind
}

// RecordFailedCall records a failed call. It does nothing if the job doesn't retry calls.
func (c *CallTracker) RecordFailedCall(took time.Duration, message string) {
	if c.Policy().MaxRetries > 0 {
		c.withLock(func() {
			c.report.RetryTime += took
			c.report.LastCallError = message
		})
	}
}

// The backoff between calls depends on whether the code has ever worked. If it has, the cause of a failure may be an
// outage, so the pauses are at least 1, 2 and 4 seconds. Otherwise it is probably a mistake that the user wants to see
// quickly, so they are at most 0.1, 0.4 and 1.6 seconds. Both series continue up to maxBackoff, before jitter.
const (
	initialBackoffAfterSuccess  = time.Second
	initialBackoffBeforeSuccess = 100 * time.Millisecond
	maxBackoff                  = 30 * time.Second
)

// retryBackoff returns a randomized wait before the given retry, counted from 1.
func (c *CallTracker) retryBackoff(retry int, stepHasSucceeded bool) (pause time.Duration) {
	exponent := min(retry-1, 10) // the cap prevents an overflow; both series have reached maxBackoff by then
	if stepHasSucceeded || c.Policy().HasSuccessfulCall {
		pause = min(initialBackoffAfterSuccess<<exponent, maxBackoff)
		pause += rand.N(pause / 4)
	} else {
		pause = min(initialBackoffBeforeSuccess<<(2*exponent), maxBackoff)
		pause -= rand.N(pause / 2)
	}

	if failures := c.Policy().InstantFailures; failures != nil {
		return failures.shortenBackoff(pause, c.policy.MaxRetries, c.latestErrorKind(), time.Now())
	}
	return pause
}

// StartRetryBackoff records that the step is about to retry a call rather than postpone it, and returns how long to
// wait first. The argument stepHasSucceeded specifies whether the step has made a successful call in any batch on this
// worker. Each step tracks that itself, so that a working function doesn't delay the error of a broken one after it.
func (c *CallTracker) StartRetryBackoff(retry int, stepHasSucceeded bool) time.Duration {
	pause := c.retryBackoff(retry, stepHasSucceeded)
	c.withLock(func() {
		c.backoffEndsAt = time.Now().Add(pause)
		c.report.RetryTime += pause
		c.report.RetryCount++
	})
	return pause
}

// instantFailureThreshold is the duration below which a failed call counts as instant. A call that fails this quickly
// can't have contacted a service.
const instantFailureThreshold = 10 * time.Millisecond

// RecordRetryOutcome adds to the number of records that had more than one call. The succeeded argument says whether the
// last call succeeded, which affects the length of later pauses.
func (c *CallTracker) RecordRetryOutcome(records int64, succeeded bool) {
	var lastCall time.Duration
	c.withLock(func() {
		c.report.RepeatedRecords += records
		lastCall = time.Since(c.backoffEndsAt)
	})

	switch failures := c.Policy().InstantFailures; {
	case failures == nil:
	case succeeded:
		failures.endStreak()
	case lastCall < instantFailureThreshold:
		failures.Add(c.latestErrorKind(), time.Now())
	}
}

// ErrBatchEndedEarly tells a step that its batch ends before the current record. The step doesn't count that
// record, finishes the output of the earlier ones, and returns nil.
var ErrBatchEndedEarly = errors.New("the batch ends early")

// HandleFailedRecord handles a record whose calls have all failed. If it skips the record, it returns nil, and the step
// must count the record and continue. Otherwise it returns ErrBatchEndedEarly, or an error that Run must return. The
// caller must list the record in failure.Detail.BadRecords.
func (a *Attempt) HandleFailedRecord(at RecordPosition, bad *BadRecord, failure *Failure) error {
	switch c := a.Calls; {
	case c == nil:
		return failure
	// The batch ends before this record. The coordinator dead-letters the record, so that it can be retried alone.
	case c.tryEndEarly(at, failure):
		return ErrBatchEndedEarly
	case a.maySkip(bad):
		if c.policy.BeforeSkip != nil {
			if err := c.policy.BeforeSkip(at, failure); err != nil {
				return err
			}
		}
		return a.SkipBadRecord(bad)
	}

	// Make the failure fatal, because retrying the batch would repeat the calls that succeeded.
	failure.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	return failure
}

// maySkip reports whether the job allows this kind of failed record to be sent to the dead letters.
func (a *Attempt) maySkip(bad *BadRecord) bool {
	if bad.IsFailedInvocation {
		return a.MaySkipFailedInvocations
	}
	return a.MaySkipBadRecords
}

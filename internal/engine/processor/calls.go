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

// Calls holds the rules for calling the user's code in one batch, and records how the calls went. It is safe for
// concurrent use. A nil Calls has no retries and no limits.
//
// A step calls the user's code for one record at a time, in the order of its input. It uses Calls as follows:
//
//  1. When it has the first record, it calls Begin. Whenever it has started a process, it calls Loaded.
//  2. When the time that Left returns has run out, it calls HandBack with the next record. If that succeeds,
//     the step finishes its output and returns nil.
//  3. When the user's code fails, the step calls Failed, drops that output, and retries up to Retries times.
//     Before each retry it tries Postpone. If that fails, it waits for the time that Pause returns. After the
//     last retry it calls Retried. If no retry succeeded, it also calls GiveUp.
//  4. It tracks each failed or slow record with an Item.
//  5. If the user's code is still running when the batch's time is up, the step calls ReturnRecords to give up the
//     records after the current one.
//
// A step may count a record with Attempt.Read, or skip it, only when all earlier records are finished.
type Calls struct {
	rules CallRules
	*callNotes
}

// CallRules are the settings of Calls.
type CallRules struct {
	// Retries is how often a failed call is repeated.
	Retries int
	// FirstRetry is set if the batch consists of one record whose retry an earlier batch postponed. It is the
	// number of the retry with which this batch continues. It is 0 for other batches.
	FirstRetry int
	// IsExtraAttempt means that the batch consists of one record that has used up its retries on another host.
	IsExtraAttempt bool
	// MayPostpone means that a retry can be left to a later batch, provided that MayStop is set too.
	MayPostpone bool
	// Timeout limits each call; 0 for no limit.
	Timeout time.Duration
	// MayStop means that the batch may end early, before any record of this step's input.
	MayStop bool
	// Locate reports whether a record has its own position in the stage's input. A batch can end early only at
	// such a record. After Locate has returned false once, the batch runs to its end. If Locate is nil, every
	// record has a position.
	Locate func(Mark) bool
	// For is how long the batch may keep starting new calls, if MayStop is set. 0 means no limit.
	For time.Duration
	// ReturnRecords gives up the part of the batch after the given record, so that other batches can process it. It
	// reports whether that was possible. It may be nil.
	ReturnRecords func(last Mark) bool
	// HasSuccessfulCall means that a call of the stage has succeeded, possibly on another worker. It lengthens the
	// pauses between retries.
	HasSuccessfulCall bool
	// Futile counts the consecutive records of the stage for which all calls failed instantly. A high count
	// shortens the pauses between retries. It may be nil.
	Futile *atomic.Int64
	// Endless means that the batch is a bundle of a stream.
	Endless bool
	// Probes means that the calls are expected to fail, as during an outage, so their failures need not be logged.
	Probes bool
	// BeforeSkip is called before a failed record is skipped. If it returns an error, such as ErrStopped, the
	// batch ends instead. It may be nil.
	BeforeSkip func(Mark, *Failure) error
}

// callNotes records how the calls of a batch went. It is shared by the Calls of all steps in the batch.
type callNotes struct {
	mu      sync.Mutex
	report  CallReport
	retryAt time.Time   // when the latest pause ends; before any pause, when the first call began
	refused atomic.Bool // CallRules.Locate has returned false for a record

	created time.Time
	asked   atomic.Bool  // ReturnRecords was called
	kept    atomic.Int64 // how many records the batch kept after ReturnRecords; 0 if it returned none

	items     []*pb.Item // see Items
	current   *Item      // the item of the record in progress; nil if no step is tracking one
	slowSince time.Time  // when the call described by SlowRecord started
}

// CallReport says how the calls of a batch went so far.
type CallReport struct {
	// Began is when the first record became available, or zero if there was none.
	Began time.Time
	// Loading is the total time that processes took to start. LoadingFirst is the part of Loading that was spent
	// before the time Began.
	Loading, LoadingFirst time.Duration
	// Repeated is the number of records with more than one call.
	Repeated int64
	// Retries is the number of calls that repeated a failed call. Recovered is the number of records that
	// succeeded on a retry.
	Retries, Recovered uint32
	// RetryTime is the time spent in failed calls and in the pauses after them. RetriedError is the error message
	// of the latest failed call.
	RetryTime    time.Duration
	RetriedError string
	// SlowRecord describes the record of a slow call that is still running.
	SlowRecord string
	// Stop is the first record that is not finished; nil unless the batch ended early.
	Stop *Mark
	// Failure and StopItem are set if the record at Stop has failed.
	Failure  *Failure
	StopItem *pb.Item
	// Postponed is set if the record at Stop has a retry left.
	Postponed *workpb.PostponedRetry
}

// Mark locates a record of a step's input.
type Mark struct {
	// Index is the number of records that precede this record in the step's input.
	Index int64
	// File and Offset are as in BadRecord. A record of a text file needs both.
	File   string
	Offset int64
}

// NewCalls returns the Calls for one attempt.
func NewCalls(rules CallRules) *Calls { return &Calls{rules, &callNotes{created: time.Now()}} }

// Later returns the Calls for the steps that come after the first step with user code. These later steps don't
// read the stage's input records, so they can't end the batch early.
func (c *Calls) Later() *Calls {
	if c == nil || !c.rules.MayStop {
		return c
	}
	later := *c
	later.rules.MayStop = false
	later.rules.FirstRetry = 0
	return &later
}

// WithLimits returns the Calls for a step that has its own retries and timeout.
func (c *Calls) WithLimits(retries int, timeout time.Duration) *Calls {
	own := *c
	own.rules.Retries = retries
	own.rules.Timeout = timeout
	return &own
}

// Rules returns the settings.
func (c *Calls) Rules() CallRules {
	if c == nil {
		return CallRules{}
	}
	return c.rules
}

func (c *Calls) locked(f func()) {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		f()
	}
}

// Report returns what has been recorded so far.
func (c *Calls) Report() (r CallReport) {
	c.locked(func() { r = c.report })
	return r
}

// Begin records that the first record is available. Later calls of Begin have no effect.
func (c *Calls) Begin() {
	c.locked(func() {
		if c.report.Began.IsZero() {
			c.report.Began = time.Now()
			c.report.LoadingFirst = c.report.Loading
			c.retryAt = c.report.Began
		}
	})
}

// Loaded records how long the batch waited for a process to start and load its code. That time is tracked
// separately, because it says nothing about the speed of calls.
func (c *Calls) Loaded(took time.Duration) { c.locked(func() { c.report.Loading += took }) }

// Left returns how much longer the batch may keep starting calls. The second result is false if there is no limit.
// The time starts to run only at Begin, so the first call is always made.
func (c *Calls) Left() (left time.Duration, limited bool) {
	rules := c.Rules()
	r := c.Report()
	left = rules.For
	if !r.Began.IsZero() {
		left += r.Loading - r.LoadingFirst - time.Since(r.Began)
	}
	return left, rules.For > 0 && c.mayStop()
}

// Overdue reports whether the batch should end early and hand its remaining records back to the coordinator.
func (c *Calls) Overdue() bool {
	left, limited := c.Left()
	return limited && left <= 0 || c.Returned(math.MaxInt64)
}

// HandBack ends an overdue batch before the record `next`, which must not have been started. It returns false if
// the batch can't end there, and the step must then continue.
func (c *Calls) HandBack(next Mark) bool { return c.Returned(next.Index) || c.stop(next, nil) }

func (c *Calls) mayStop() bool { return c.Rules().MayStop && !c.refused.Load() }

// stop ends the batch before a record, and reports whether that is possible.
func (c *Calls) stop(at Mark, failure *Failure) bool {
	if !c.mayStop() {
		return false
	}
	if c.rules.Locate != nil && !c.rules.Locate(at) {
		c.refused.Store(true)
		return false
	}
	c.locked(func() {
		c.report.Stop = &at
		c.report.Failure = failure
	})
	return true
}

// Repeated adds to the number of records that had more than one call. Unlike Retried, it doesn't affect the length
// of later pauses.
func (c *Calls) Repeated(records int64) { c.locked(func() { c.report.Repeated += records }) }

// SlowCall is how long a call must run before it is reported with Slow.
const SlowCall = time.Second

// Slow reports that a call has been running for SlowCall. The argument describes the call's record. An empty
// string clears the report.
func (c *Calls) Slow(record string) {
	c.locked(func() {
		c.report.SlowRecord = record
		if record != "" {
			c.slowSince = time.Now().Add(-SlowCall)
		}
	})
}

// Failed records a failed call. It does nothing if the job doesn't retry calls.
func (c *Calls) Failed(took time.Duration, message string) {
	if c.Rules().Retries > 0 {
		c.locked(func() {
			c.report.RetryTime += took
			c.report.RetriedError = message
		})
	}
}

// The backoff between calls depends on whether the code has ever worked. If it has, the cause of a failure may be an
// outage, so the pauses are at least 1, 2 and 4 seconds. Otherwise it is probably a mistake that the user wants to see
// quickly, so they are at most 0.1, 0.4 and 1.6 seconds. Both series continue up to longestPause, before jitter.
const (
	firstPauseAfterSuccess  = time.Second
	firstPauseBeforeSuccess = 100 * time.Millisecond
	longestPause            = 30 * time.Second
)

// pause returns a randomized wait before the given retry, counted from 1. The wait is halved for each consecutive
// earlier record whose calls all failed instantly. Otherwise, retrying thousands of bad records would take hours.
func (c *Calls) pause(retry int, stepHasSucceeded bool) (pause time.Duration) {
	exponent := min(retry-1, 10)
	if stepHasSucceeded || c.Rules().HasSuccessfulCall {
		pause = min(firstPauseAfterSuccess<<exponent, longestPause)
		pause += rand.N(pause / 4)
	} else {
		pause = min(firstPauseBeforeSuccess<<(2*exponent), longestPause)
		pause -= rand.N(pause / 2)
	}

	if futile := c.Rules().Futile; futile != nil {
		pause >>= futile.Load()
	}
	return pause
}

// Pause records that the step is about to retry a call rather than postpone it, and returns how long to wait
// first. The argument stepHasSucceeded specifies whether the step has made a successful call in any batch on this
// worker. Each step tracks that itself, so that a working function doesn't delay the error of a broken one after it.
func (c *Calls) Pause(retry int, stepHasSucceeded bool) time.Duration {
	pause := c.pause(retry, stepHasSucceeded)
	c.locked(func() {
		c.retryAt = time.Now().Add(pause)
		c.report.RetryTime += pause
		c.report.Retries++
	})
	return pause
}

// instant is the threshold for an instant failure. A call that fails this quickly can't have contacted a service.
const instant = 10 * time.Millisecond

// Retried adds to the number of records that had more than one call. The succeeded argument says whether the last
// call succeeded, which affects the length of later pauses.
func (c *Calls) Retried(records int64, succeeded bool) {
	var lastCall time.Duration
	c.locked(func() {
		c.report.Repeated += records
		lastCall = time.Since(c.retryAt)
	})
	switch futile := c.Rules().Futile; {
	case futile == nil:
	case succeeded:
		futile.Store(0)
	case lastCall < instant:
		futile.Add(1)
	}
}

// ErrStopped tells a step that its batch ends before the current record. The step doesn't count that
// record, finishes the output of the earlier ones, and returns nil.
var ErrStopped = errors.New("the batch ends early")

// GiveUp handles a record whose calls have all failed. If it skips the record, it returns nil, and the step must
// count the record and continue. Otherwise it returns ErrStopped, or an error that Run must return. The caller
// must list the record in failure.Detail.BadRecords.
func (a *Attempt) GiveUp(at Mark, bad *BadRecord, failure *Failure) error {
	switch c := a.Calls; {
	case c == nil:
		return failure
	// The batch ends before this record. The coordinator dead-letters the record, so that it can be retried alone.
	case c.stop(at, failure):
		return ErrStopped
	case bad.FailedInvocation && a.MaySkipInvocations, !bad.FailedInvocation && a.MaySkip:
		if c.rules.BeforeSkip != nil {
			if err := c.rules.BeforeSkip(at, failure); err != nil {
				return err
			}
		}
		return a.Skip(bad)
	}
	// Make the failure fatal, because retrying the batch would repeat the calls that succeeded.
	failure.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	return failure
}

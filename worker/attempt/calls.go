package attempt

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// calling runs a batch of a stage that calls the user's code for each record. Such a batch may stop before any of
// its records, while the reader has already read further. So the step that makes the calls counts the records, and
// the reader doesn't. If the reader finds bad records, they are held back until it is known whether they come
// before the stop.
type calling struct {
	*batch
	source *source.Reader
	stopAt source.Located // the record before which the batch has stopped

	mu     sync.Mutex
	unread []*processor.BadRecord
	last   *lastRecord // set if the batch has given up the rest of its range
	ended  bool        // the steps have returned, or were abandoned
}

// lastRecord is the last record that a batch keeps when it gives up the rest of its range.
type lastRecord struct {
	processor.Mark
	source.Located
}

// run runs the steps. It adds their timing to the outcome, and the position at which the batch has stopped, if
// any.
func (c *calling) run(ctx context.Context, futile *atomic.Int64, links []chain.Link, in processor.Input, out processor.Output) error {
	started := time.Now()
	planned := c.job.GetStage().GetCalls()
	rules := processor.CallRules{
		Retries: int(planned.GetRetries()), For: c.lease.GetCallFor().AsDuration(), Futile: futile,
		MayStop:    planned.GetMayStop() && c.source.MayLocate(c.lease.GetSplits()),
		Locate:     func(mark processor.Mark) bool { return c.locate(ctx, mark) },
		FirstRetry: int(c.lease.GetFirstRetry()), MayPostpone: c.lease.GetMayPostpone(),
		HasSuccessfulCall: c.lease.GetHasSuccessfulCall(),
	}
	if c.lease.GetMayReturnRecords() {
		rules.ReturnRecords = func(last processor.Mark) bool { return c.returnRecords(ctx, last) }
	}
	if c.lease.GetLastCall() {
		rules.Retries = 0
		rules.IsExtraAttempt = true
	}
	limits := jobspec.AllLimits(c.job.GetSpec())
	rules.Timeout = limits.OfCalls(c.job.GetStage()).GetTimeout().AsDuration()
	calls := processor.NewCalls(rules)
	c.live.calls.Store(calls)
	c.attempt.Calls = calls.Later()
	if rules.MayStop {
		links = c.stoppable(links, int(planned.GetStep()), calls)
	}
	err := c.runSteps(ctx, c.withOwnRules(links, limits), in, out)
	c.endReturning()
	report := calls.Report()
	c.outcome.Calls = calls.Items()
	c.outcome.CallRetries = report.Retries
	c.outcome.Recovered = report.Recovered
	if c.lease.GetLastCall() || rules.FirstRetry > 0 {
		c.outcome.CallRetries++
	}
	if err != nil {
		return err
	}
	if report.RetryTime > 0 {
		c.outcome.RetryTime = durationpb.New(report.RetryTime)
		c.outcome.RetriedError = protocol.Clip(report.RetriedError, protocol.MaxProgressBytes)
	}
	if report.Loading > 0 {
		c.outcome.Loading = durationpb.New(report.Loading)
	}
	// Report the time before the first call, because the coordinator uses it to size batches.
	if !report.Began.IsZero() && rules.For > 0 {
		c.outcome.Seeking = durationpb.New(report.Began.Sub(started) - report.LoadingFirst)
	}
	c.repeated = report.Repeated
	if report.Failure != nil && report.Postponed == nil && rules.Retries > 0 {
		// Leave out the failed record. It is counted as repeated later, when it is dead-lettered.
		c.repeated = max(c.repeated-1, 0)
	}
	if !rules.MayStop {
		return nil
	}
	return c.settle(report, in)
}

// locate finds the position of the record at mark, and stores it in c.stopAt. It reports whether the record has a
// position of its own. It ignores read errors, because the batch's own reader reports them.
func (c *calling) locate(ctx context.Context, mark processor.Mark) bool {
	var err error
	c.stopAt, err = c.find(ctx, mark)
	return err == nil
}

func (c *calling) find(ctx context.Context, mark processor.Mark) (source.Located, error) {
	if splits := c.lease.GetSplits(); len(splits) > 0 {
		return c.source.Locate(ctx, splits, mark)
	}
	return source.Located{From: mark.Index, To: mark.Index + 1}, nil
}

// returnRecords gives the part of the batch's range after a record back to the coordinator. It reports whether it has
// given back any positions.
func (c *calling) returnRecords(ctx context.Context, last processor.Mark) bool {
	at, err := c.find(ctx, last)
	from := c.lease.GetRange().GetFrom() + at.To
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || c.ended || from >= c.lease.GetRange().GetTo() {
		return false
	}
	c.last = &lastRecord{last, at}
	c.outcome.ReturnedFrom = from
	c.live.returnedFrom.Store(from)
	if c.live.WantsSlots != nil {
		c.live.WantsSlots()
	}
	return true
}

// endReturning makes later calls of returnRecords fail. Otherwise an abandoned step could still change the outcome.
func (c *calling) endReturning() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
}

// stoppable returns a copy of links that lets the batch stop early. The parameter caller is the index of the step
// that makes the calls and decides where to stop.
func (c *calling) stoppable(links []chain.Link, caller int, calls *processor.Calls) []chain.Link {
	links = slices.Clone(links)
	for i := range links[:caller] {
		links[i].Stops = true
		links[i].Step = adapted{links[i].Step, func(a *processor.Attempt) {
			a.Read = func(int64, int64) {}
			a.Skip = c.hold
			a.Unread = c.hold
		}}
	}
	links[caller].Step = adapted{links[caller].Step, func(a *processor.Attempt) {
		a.Read = c.attempt.Read
		a.Unread = c.hold
		a.Calls = calls
	}}
	return links
}

// adapted is a step that runs with a modified copy of the attempt.
type adapted struct {
	processor.Step
	adapt func(*processor.Attempt)
}

// Run runs the step with an adapted copy of the attempt.
func (s adapted) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	s.adapt(&own)
	return s.Step.Run(ctx, &own, in, out)
}

// hold saves a record that could not be read. The method settle later counts the record, if it belongs to the
// batch.
func (c *calling) hold(bad *processor.BadRecord) error {
	own := *bad
	own.Record = slices.Clone(bad.Record)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unread = append(c.unread, &own)
	return nil
}

// settle counts the batch's input bytes and unreadable records. If the batch has stopped early or given up the
// rest of its range, settle counts only up to that point.
func (c *calling) settle(report processor.CallReport, in processor.Input) error {
	var bytes int64
	for _, part := range in.Parts {
		bytes += part.Bytes
	}
	if splits := c.lease.GetSplits(); c.last != nil {
		bytes = c.last.BytesTo
		if len(splits) > 0 {
			c.forgetFrom(c.last.Mark, splits[c.last.Split+1:])
		}
	}
	if mark := report.Stop; mark != nil {
		at := c.stopAt
		if splits := c.lease.GetSplits(); len(splits) > 0 {
			c.forgetFrom(*mark, splits[at.Split+1:])
		}
		start := c.lease.GetRange().GetFrom()
		bytes = at.BytesBefore
		c.outcome.Stop = &workpb.Stop{At: start + at.From, Postponed: report.Postponed}
		if report.Failure != nil {
			c.outcome.Stop.Failure = report.Failure.Detail
			c.outcome.Stop.FailedTo = start + at.To
			c.outcome.Stop.Call = report.StopItem
		}
	}
	c.live.bytes.Store(bytes)
	for _, bad := range c.unread {
		if err := c.attempt.SkipUnread(bad); err != nil {
			return err
		}
	}
	return nil
}

// forgetFrom drops the unreadable records at or after a mark. The parameter later lists the batch's splits that
// follow the split with the mark.
func (c *calling) forgetFrom(mark processor.Mark, later []*workpb.Split) {
	files := map[string]bool{}
	for _, s := range later {
		files[s.GetSource().Place()] = true
	}
	c.unread = slices.DeleteFunc(c.unread, func(bad *processor.BadRecord) bool {
		return bad.Offset >= 0 && (files[bad.File] || bad.File == mark.File && bad.Offset >= mark.Offset)
	})
}

// stoppedAtStart reports whether the batch has stopped at its first record, because that record has failed. Such a
// batch has no output.
func (b *batch) stoppedAtStart() bool {
	stop := b.outcome.GetStop()
	return stop != nil && stop.GetAt() == b.lease.GetRange().GetFrom()
}

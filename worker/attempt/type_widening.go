package attempt

import (
	"sync"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The planner infers column types from a sample of the input, so a later value may not fit: for example, 1.5 in a
// column of integers. If the lease allows it, such a record is not treated as bad. The batch reads on to collect all
// the wider types that it needs, and then fails with that list, and the coordinator restarts the job with these types.

// typeMismatchCollector collects the wider column types that a batch needs when its values don't fit the guessed types.
type typeMismatchCollector struct {
	mayRestartJob bool

	mu               sync.Mutex
	widerColumnTypes source.WideningCollector
	firstMismatch    *processor.BadRecord // the first record that needs a wider type
}

func newTypeMismatchCollector(lease *workpb.Lease, job *workpb.JobContext) typeMismatchCollector {
	_, plan := protocol.ScannedSourceAndPlan(job)
	types := source.WideningCollector{Plan: plan, TableName: job.GetStage().GetScan().GetTable().GetName(), Splits: lease.GetSplits()}
	return typeMismatchCollector{mayRestartJob: lease.GetMayRestart(), widerColumnTypes: types}
}

// tryWidenColumnTypesFor records the wider column types that would fit a bad record, if there are any and the job may
// restart. It reports whether the job will restart, because of this record or an earlier one. The record then doesn't
// count as bad, because the restarted job checks it again.
func (c *typeMismatchCollector) tryWidenColumnTypesFor(bad *processor.BadRecord) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.mayRestartJob {
		return false
	}

	fitsWiderTypes := c.widerColumnTypes.TryWidenFor(bad)
	if fitsWiderTypes && c.firstMismatch == nil {
		c.firstMismatch = bad
	}
	return c.firstMismatch != nil
}

// jobRestartError returns the failure that makes the job start again, or nil if all values fit.
func (c *typeMismatchCollector) jobRestartError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.firstMismatch == nil {
		return nil
	}

	place := format.FormatPosition(c.firstMismatch.File, c.firstMismatch.Offset)
	failure := processor.Fatal("a bad record%s: %s", place, c.firstMismatch.Reason)
	failure.Detail.Widenings = c.widerColumnTypes.Widenings
	return failure
}

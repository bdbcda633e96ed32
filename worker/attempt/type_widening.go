package attempt

import (
	"cmp"
	"sync"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// wideningCollector collects the wider column types that a batch needs when its values don't fit the guessed types.
type wideningCollector struct {
	mayRestartJob bool

	mu            sync.Mutex
	widerTypes    source.Widenings
	firstMismatch *processor.BadRecord // the first record that needs a wider type
}

func newWideningCollector(lease *workpb.Lease, job *workpb.JobContext) wideningCollector {
	_, plan := protocol.Scanned(job)
	types := source.Widenings{Plan: plan, Table: job.GetStage().GetScan().GetTable().GetName(), Splits: lease.GetSplits()}
	return wideningCollector{mayRestartJob: lease.GetMayRestart(), widerTypes: types}
}

// tryWidenFor checks whether a bad record would fit wider column types. If the job will restart for that reason, take
// records the types and returns true. The record then doesn't count as bad, because the restarted job checks it
// again.
func (w *wideningCollector) tryWidenFor(bad *processor.BadRecord) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mayRestartJob && w.widerTypes.Add(bad) {
		w.firstMismatch = cmp.Or(w.firstMismatch, bad)
	}
	return w.firstMismatch != nil
}

// restartError returns the failure that makes the job start again, or nil if all values fit.
func (w *wideningCollector) restartError() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.firstMismatch == nil {
		return nil
	}
	f := processor.Fatal("a bad record%s: %s", format.Where(w.firstMismatch.File, w.firstMismatch.Offset), w.firstMismatch.Reason)
	f.Detail.Widenings = w.widerTypes.List
	return f
}

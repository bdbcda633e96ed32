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

// restart collects the wider column types that a batch needs when its values don't fit the guessed types.
type restart struct {
	allowed bool

	mu    sync.Mutex
	types source.Widenings
	first *processor.BadRecord // the first record that needs a wider type
}

func newRestart(lease *workpb.Lease, job *workpb.JobContext) restart {
	_, plan := protocol.Scanned(job)
	types := source.Widenings{Plan: plan, Table: job.GetStage().GetScan().GetTable().GetName(), Splits: lease.GetSplits()}
	return restart{allowed: lease.GetMayRestart(), types: types}
}

// take checks whether a bad record would fit wider column types. If the job will restart for that reason, take
// records the types and returns true. The record then doesn't count as bad, because the restarted job checks it
// again.
func (w *restart) take(bad *processor.BadRecord) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.allowed && w.types.Add(bad) {
		w.first = cmp.Or(w.first, bad)
	}
	return w.first != nil
}

// failure returns the failure that makes the job start again, or nil if all values fit.
func (w *restart) failure() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.first == nil {
		return nil
	}
	f := processor.Fatal("a bad record%s: %s", format.Where(w.first.File, w.first.Offset), w.first.Reason)
	f.Detail.Widenings = w.types.List
	return f
}

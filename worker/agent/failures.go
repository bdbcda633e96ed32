package agent

import (
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxLoggedFailure is how many bytes of a failure's message go into the log.
const maxLoggedFailure = 1_000

// failureLog holds the state that the worker needs to log its own failures.
type failureLog struct {
	mu         sync.Mutex
	last       string    // the message of the last failure
	fullLogged time.Time // when a full disk was last logged
}

// noteFailure remembers a failed outcome, or the failed call at which a batch has stopped. If the worker's disk is full,
// it logs that and marks the outcome.
func (a *Agent) noteFailure(o *workpb.Outcome) {
	failure := o.GetFailure()
	switch o.GetClass() {
	case pb.OutcomeClass_OUTCOME_CLASS_DONE, pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS:
		failure = o.GetStop().GetFailure()
		if failure == nil {
			return
		}
	case pb.OutcomeClass_OUTCOME_CLASS_RETURNED, pb.OutcomeClass_OUTCOME_CLASS_CANCELLED:
		return
	}
	if o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL {
		o.DiskFull = !note.StoreFull.Caused(failure) && !note.OutputFull.Caused(failure)
	} else {
		o.DiskFull = o.DiskFull || temp.MentionsFull(failure.GetMessage()+failure.GetDetail()) || a.temp.Full()
	}
	// Don't log the failure in `run`, which already prints it.
	if a.config.SingleUser {
		return
	}
	t := &a.failures
	t.mu.Lock()
	defer t.mu.Unlock()
	t.last = protocol.Clip(failure.GetMessage(), maxLoggedFailure)
	if o.DiskFull && time.Since(t.fullLogged) >= repeatAfter {
		t.fullLogged = time.Now()
		a.log.Warn("a batch failed on a full disk: check --temp-dir", "temp", a.temp.Path(), "error", t.last)
	}
}

// logWarning logs a warning from the coordinator, if there is one.
func (a *Agent) logWarning(warning string) {
	if warning == "" {
		return
	}
	a.failures.mu.Lock()
	defer a.failures.mu.Unlock()
	a.log.Warn(warning, "last_failure", a.failures.last)
}

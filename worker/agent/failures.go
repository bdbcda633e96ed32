package agent

import (
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxLoggedFailureBytes is how many bytes of a failure's message go into the log.
const maxLoggedFailureBytes = 1_000

// failureLog holds the state that the worker needs to log its own failures.
type failureLog struct {
	mu               sync.Mutex
	lastMessage      string    // the message of the last failure
	diskFullLoggedAt time.Time // when a full disk was last logged
}

// recordFailedOutcome remembers the message of a failed outcome, or of the failed call at which a batch has stopped,
// for logCoordinatorWarning. If the worker's own disk is full, it also sets outcome.DiskFull and logs a warning.
func (a *Agent) recordFailedOutcome(outcome *workpb.Outcome) {
	failure := outcome.GetFailure()
	switch outcome.GetClass() {
	case pb.OutcomeClass_OUTCOME_CLASS_DONE, pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS:
		failure = outcome.GetEarlyStop().GetFailure()
		if failure == nil {
			return
		}
	case pb.OutcomeClass_OUTCOME_CLASS_RETURNED, pb.OutcomeClass_OUTCOME_CLASS_CANCELLED:
		return
	}

	if outcome.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL {
		// The full disk is the worker's own, unless it belongs to the store or to the job's output.
		outcome.DiskFull = !note.StoreFull.Caused(failure) && !note.OutputFull.Caused(failure)
	} else {
		outcome.DiskFull = outcome.DiskFull || temp.MentionsDiskFull(failure.GetMessage()+failure.GetDetail()) || a.tempFolder.IsDiskFull()
	}

	// Don't log the failure in `run`, which already prints it.
	if a.config.IsSingleUser {
		return
	}

	failures := &a.failureLog
	failures.mu.Lock()
	defer failures.mu.Unlock()
	failures.lastMessage = protocol.Truncate(failure.GetMessage(), maxLoggedFailureBytes)
	if outcome.DiskFull && time.Since(failures.diskFullLoggedAt) >= logRepeatInterval {
		failures.diskFullLoggedAt = time.Now()
		a.logger.Warn("a batch failed on a full disk: check --temp-dir", "temp", a.tempFolder.Path(), "error", failures.lastMessage)
	}
}

// logCoordinatorWarning logs a warning from the coordinator, if there is one, together with the worker's last failure.
func (a *Agent) logCoordinatorWarning(warning string) {
	if warning == "" {
		return
	}
	a.failureLog.mu.Lock()
	defer a.failureLog.mu.Unlock()
	a.logger.Warn(warning, "last_failure", a.failureLog.lastMessage)
}

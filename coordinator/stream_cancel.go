package coordinator

import (
	"context"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
)

const (
	// lastCheckpointTimeout is how long a cancellation waits for a stream's checkpoint.
	lastCheckpointTimeout = 5 * time.Second
	// lastCheckpointPollInterval is how often it checks whether the checkpoint has arrived.
	lastCheckpointPollInterval = 20 * time.Millisecond
)

// awaitLastCheckpoint prepares the cancellation of a stream, and does nothing for other jobs. A driver commits results
// at once, but delivers their dead letters only with its checkpoint. Pausing the job makes the driver write that
// checkpoint now, and keeps another lease from starting.
func (s *jobService) awaitLastCheckpoint(ctx context.Context, name string) error {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, name, actionModify)
	if err != nil {
		return err
	}
	hasDriver, err := runOnEventLoop(ctx, l, func() (bool, error) {
		isStream, hasDriver := l.ledger.StreamDriverStatus(id)
		if !isStream {
			return false, nil
		}
		return hasDriver, l.refusalToError(l.applyEvent(ledger.JobPaused{Job: id, Paused: true}))
	})

	for deadline := time.Now().Add(lastCheckpointTimeout); err == nil && hasDriver && time.Now().Before(deadline); {
		time.Sleep(lastCheckpointPollInterval)
		hasDriver, err = runOnEventLoopUnthrottled(ctx, l, func() (bool, error) {
			_, hasDriver := l.ledger.StreamDriverStatus(id)
			return hasDriver, nil
		})
	}
	return err
}

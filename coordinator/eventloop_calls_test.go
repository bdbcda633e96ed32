package coordinator

import (
	"context"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// A leader whose store fails may be deposed before a waiting call wakes up. The call's facts may still have
// reached the log, so its outcome is unknown.
func TestStoreOutage_DeposedLeaderWarnsCallMayTakeEffect(t *testing.T) {
	l := &leader{dispatcher: &dispatch.Dispatcher{}}
	l.leaderTermCtx, l.endLeaderTerm = context.WithCancelCause(t.Context())
	l.healthyPeriod.Store(newHealthyPeriod(l.leaderTermCtx))
	owner := func(_ context.Context, call func()) error {
		call()
		l.setStoreOutageError(rpc.Errorf(api.Unavailable, "the store fails"))
		l.endLeaderTerm(errDeposed)
		return nil
	}
	_, err := enqueueAndAwait(t.Context(), l, owner, func() (bool, error) { return true, nil })
	if err == nil || !strings.Contains(err.Error(), "may still take effect") {
		t.Errorf("got %v, want an error that says that the request may still take effect", err)
	}
}

package command

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestWarm_GivesIdleProcessTimeToExit(t *testing.T) {
	closed := make(chan struct{})
	close(closed)
	for _, c := range []struct {
		needs                time.Duration
		interrupted, evicted chan struct{}
		cancelled, killed    bool
	}{
		{needs: 29 * time.Second},
		{needs: 31 * time.Second, killed: true},
		{needs: time.Second, interrupted: closed},
		{needs: 3 * time.Second, interrupted: closed, killed: true},
		{needs: time.Second, evicted: closed},
		{needs: 3 * time.Second, evicted: closed, killed: true},
		{needs: 3 * time.Second, cancelled: true, killed: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			k := &warmProcess{exited: make(chan struct{}), MayRunCancelledCalls: c.cancelled}
			time.AfterFunc(c.needs, func() { close(k.exited) })
			if err := k.awaitGracefulExit(processor.ShutdownSignals{ExitWaitInterrupted: c.interrupted, ProcessEvicted: c.evicted}); (err != nil) != c.killed {
				t.Errorf("%+v: got %v", c, err)
			}
		})
	}
}

func TestWarm_CloseReportsUncleanExit(t *testing.T) {
	for script, want := range map[string]error{"cat": nil, "cat; exit 3": ErrUncleanExit, "cat; kill -9 $$": ErrUncleanExit} {
		pool := NewPool(&workpb.CommandStep{Argv: []string{"sh", "-c", script}}, "the script", nil)
		k, err := pool.Borrow(&newAttempt(t).Attempt, linesInput())
		if err != nil {
			t.Fatal(err)
		}
		pool.Return(k)
		if err := pool.Close(); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", script, err, want)
		}
	}
}

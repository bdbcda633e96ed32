package sleep

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestFor_EndsEarlyWithContextsCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cause := errors.New("stopped")
		ctx, cancel := context.WithTimeoutCause(t.Context(), 90*time.Second, cause)
		defer cancel()
		start := time.Now()

		if err := For(ctx, time.Minute); err != nil || time.Since(start) != time.Minute {
			t.Errorf("the first sleep ended after %v with %v", time.Since(start), err)
		}
		if err := For(ctx, time.Minute); err != cause || time.Since(start) != 90*time.Second {
			t.Errorf("the second sleep ended after %v with %v", time.Since(start), err)
		}
	})
}

// The pauses are in hours, because the library gives up after 15 minutes by default.
func TestUntil_DoublesPausesUntilDoneOrCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cause := errors.New("stopped")
		ctx, cancel := context.WithTimeoutCause(t.Context(), 20*time.Hour, cause)
		defer cancel()
		start := time.Now()

		var calledAt []float64
		err := Until(ctx, time.Hour, 5*time.Hour, func() bool {
			calledAt = append(calledAt, time.Since(start).Hours())
			return len(calledAt) == 6
		})
		if err != nil || !slices.Equal(calledAt, []float64{0, 1, 3, 7, 12, 17}) {
			t.Errorf("the calls came after %v hours, and the error is %v", calledAt, err)
		}

		if err := Until(ctx, time.Hour, 5*time.Hour, func() bool { return false }); err != cause {
			t.Errorf("got %v, want the context's cause", err)
		}
		if err := Until(ctx, time.Hour, 5*time.Hour, func() bool { return true }); err != nil {
			t.Errorf("a condition that holds gave %v", err)
		}
	})
}

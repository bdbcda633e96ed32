package activeclock

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestWithTimeout_IsDelayedByPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		ctx, stop := WithTimeout(t.Context(), time.Hour, nil)
		defer stop()
		synctest.Wait()
		Pause(func() { time.Sleep(time.Minute) })
		if <-ctx.Done(); time.Since(began) != time.Hour+time.Minute {
			t.Errorf("it came after %v", time.Since(began))
		}
	})
}

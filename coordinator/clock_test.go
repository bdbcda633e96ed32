package coordinator

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

const year = 365 * 24 * time.Hour

// skewedClock is a wall clock that is ahead by a number of nanoseconds.
type skewedClock struct{ atomic.Int64 }

func (c *skewedClock) applyTo(config Config) Config {
	config.wallTime = func(t time.Time) model.Time { return model.Time(t.UnixNano() + c.Load()) }
	return config
}

// submitAndCancel returns the ID of a cancelled job, which is kept for an hour.
func (w *testCoordinator) submitAndCancel() string {
	id := w.submitReadOnce("").GetId()
	_, err := w.client.Cancel(w.ctx, id, "")
	must.OK(w, err)
	return id
}

// The leader's clock jumps ahead. The standby's clock also jumps ahead, before the standby takes over. The third
// leader has the right time. No job may expire early.
func TestWallClock_ForwardJumpExpiresNoJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net, clock, standbyClock := store.NewMemory(), &fakeNetwork{}, &skewedClock{}, &skewedClock{}
		first := newTestCoordinator(t, net, clock.applyTo(durableConfig(s, firstAddress)))
		defer first.close()
		ended := first.submitAndCancel()
		live := first.submitReadOnce("", func(s *pb.JobSpec) { s.Limits = &pb.Limits{Deadline: model.DurationOrNil(24 * time.Hour)} }).GetId()
		second := newTestCoordinator(t, net, standbyClock.applyTo(durableConfig(s, secondAddress)))
		defer second.close()
		check := func(w *testCoordinator) {
			t.Helper()
			time.Sleep(time.Minute)
			_, err := w.client.Get(w.ctx, ended)
			must.OK(w, err)
			if job, err := w.client.Get(w.ctx, live); err != nil || api.Ended(job.GetState()) {
				t.Fatalf("got %v, %v, want a live job", job, err)
			}
		}
		clock.Store(int64(year))
		check(first)
		clock.Store(0)
		check(first)
		standbyClock.Store(int64(year))
		first.kill()
		check(second)
		second.kill()
		third := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer third.close()
		check(third)
		time.Sleep(time.Hour)
		_, err := third.client.Get(third.ctx, ended)
		third.wantError("the job after its keep time", err, api.NotFound)
	})
}

// The leader's clock jumps. The next leader's clock is off by only a second.
func TestWallClock_NewLeaderIgnoresPredecessorsJump(t *testing.T) {
	for _, jump := range []time.Duration{year, -year} {
		synctest.Test(t, func(t *testing.T) {
			s, net, clock, nextClock := store.NewMemory(), &fakeNetwork{}, &skewedClock{}, &skewedClock{}
			first := newTestCoordinator(t, net, clock.applyTo(durableConfig(s, firstAddress)))
			defer first.close()
			first.submitReadOnce("")
			clock.Store(int64(jump))
			id := first.submitAndCancel()
			first.kill()
			nextClock.Store(int64(-time.Second))
			second := newTestCoordinator(t, net, nextClock.applyTo(durableConfig(s, firstAddress)))
			defer second.close()
			time.Sleep(59 * time.Minute)
			_, err := second.client.Get(second.ctx, id)
			must.OK(second, err)
		})
	}
}

// The wall clock is wrong at first. After it is corrected, a job's times are shown correctly, even under the next
// leader.
func TestWallClock_JobTimesAreRightAfterClockIsCorrected(t *testing.T) {
	for _, wrong := range []time.Duration{year, -year} {
		synctest.Test(t, func(t *testing.T) {
			s, net, clock := store.NewMemory(), &fakeNetwork{}, &skewedClock{}
			clock.Store(int64(wrong))
			first := newTestCoordinator(t, net, clock.applyTo(durableConfig(s, firstAddress)))
			defer first.close()
			id := first.submitAndCancel()
			clock.Store(0)
			end := time.Now()
			check := func(w *testCoordinator) {
				t.Helper()
				job, err := w.client.Get(w.ctx, id)
				must.OK(w, err)
				if ended, expires := job.GetEnded().AsTime().Sub(end), job.GetExpires().AsTime().Sub(end); ended != 0 || expires != time.Hour {
					t.Errorf("after a clock that was off by %v: the job ends %v and expires %v after its true end, want 0s and 1h", wrong, ended, expires)
				}
			}
			check(first)
			// Let time pass without any log entry, so that the next leader can't learn of it from the log.
			time.Sleep(20 * time.Minute)
			first.kill()
			second := newTestCoordinator(t, net, durableConfig(s, firstAddress))
			defer second.close()
			check(second)
		})
	}
}

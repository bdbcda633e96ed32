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

// wrongClock is a wall clock that is ahead by a number of nanoseconds.
type wrongClock struct{ atomic.Int64 }

func (c *wrongClock) in(config Config) Config {
	config.wallTime = func(t time.Time) model.Time { return model.Time(t.UnixNano() + c.Load()) }
	return config
}

// endedJob returns the ID of a cancelled job, which is kept for an hour.
func (w *world) endedJob() string {
	id := w.submit("").GetId()
	_, err := w.client.Cancel(w.ctx, id, "")
	must.OK(w, err)
	return id
}

// The leader's clock jumps ahead. The standby's clock also jumps ahead, before the standby takes over. The third
// leader has the right time. No job may expire early.
func TestAClockThatJumpsAheadExpiresNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net, clock, standbyClock := store.NewMemory(), &network{}, &wrongClock{}, &wrongClock{}
		first := newWorld(t, net, clock.in(lasting(s, one)))
		defer first.close()
		ended := first.endedJob()
		live := first.submit("", func(s *pb.JobSpec) { s.Limits = &pb.Limits{Deadline: model.DurationOrNil(24 * time.Hour)} }).GetId()
		second := newWorld(t, net, standbyClock.in(lasting(s, two)))
		defer second.close()
		check := func(w *world) {
			t.Helper()
			advance(time.Minute)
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
		third := newWorld(t, net, lasting(s, one))
		defer third.close()
		check(third)
		advance(time.Hour)
		_, err := third.client.Get(third.ctx, ended)
		third.wantError("the job after its keep time", err, api.NotFound)
	})
}

// The leader's clock jumps. The next leader's clock is off by only a second.
func TestASuccessorIgnoresTheJumpOfThePreviousClock(t *testing.T) {
	for _, jump := range []time.Duration{year, -year} {
		synctest.Test(t, func(t *testing.T) {
			s, net, clock, nextClock := store.NewMemory(), &network{}, &wrongClock{}, &wrongClock{}
			first := newWorld(t, net, clock.in(lasting(s, one)))
			defer first.close()
			first.submit("")
			clock.Store(int64(jump))
			id := first.endedJob()
			first.kill()
			nextClock.Store(int64(-time.Second))
			second := newWorld(t, net, nextClock.in(lasting(s, one)))
			defer second.close()
			advance(59 * time.Minute)
			_, err := second.client.Get(second.ctx, id)
			must.OK(second, err)
		})
	}
}

// The wall clock is wrong at first. After it is corrected, a job's times are shown correctly, even under the next
// leader.
func TestTimesFollowTheCorrectedClock(t *testing.T) {
	for _, wrong := range []time.Duration{year, -year} {
		synctest.Test(t, func(t *testing.T) {
			s, net, clock := store.NewMemory(), &network{}, &wrongClock{}
			clock.Store(int64(wrong))
			first := newWorld(t, net, clock.in(lasting(s, one)))
			defer first.close()
			id := first.endedJob()
			clock.Store(0)
			end := time.Now()
			check := func(w *world) {
				t.Helper()
				job, err := w.client.Get(w.ctx, id)
				must.OK(w, err)
				if ended, expires := job.GetEnded().AsTime().Sub(end), job.GetExpires().AsTime().Sub(end); ended != 0 || expires != time.Hour {
					t.Errorf("after a clock that was off by %v: the job ends %v and expires %v after its true end, want 0s and 1h", wrong, ended, expires)
				}
			}
			check(first)
			// Let time pass without any log entry, so that the next leader can't learn of it from the log.
			advance(20 * time.Minute)
			first.kill()
			second := newWorld(t, net, lasting(s, one))
			defer second.close()
			check(second)
		})
	}
}

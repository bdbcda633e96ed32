package ledger

import (
	"fmt"
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// submitWithRequestID submits a job as one of three users.
func (c *backlogCluster) submitWithRequestID() model.JobID {
	id := c.state.LastJobID + 1
	c.step(JobSubmitted{Key: fmt.Sprint("r", id), IsTemporaryKey: true, Settings: &facts.JobSettings{User: fmt.Sprint("u", id%3)}})
	return id
}

func (c *backlogCluster) forget(id model.JobID) {
	c.step(JobCancelled{Job: id})
	c.step(JobRemoved{Job: id})
}

// tickUntil fires the ledger's timers, each at its time.
func (c *backlogCluster) tickUntil(end model.Time) {
	for c.timers.nextFireTime() < end {
		c.stepAt(c.timers.nextFireTime(), Ticked{})
	}
	c.stepAt(end, Ticked{})
}

func TestRequestIDs_ExpiryAndLimitVisitFewKeys(t *testing.T) {
	for _, size := range []int{100, 10_000} {
		cfg := DefaultConfig()
		cfg.MaxSubmissionKeys = size
		cfg.JobRetention = time.Second
		c := newBacklogCluster(cfg)
		for range size {
			c.forget(c.submitWithRequestID())
		}

		c.tickUntil(c.now.Add(cfg.TemporaryKeyRetention / 2))
		if c.maxStepVisits != 1 || len(c.state.SubmissionKeys) != size {
			t.Errorf("none of %d keys is due, but a step visited %d, and %d are left", size, c.maxStepVisits, len(c.state.SubmissionKeys))
		}

		// Beyond the limit, a step visits the keys that it drops, and one more.
		c.forget(c.submitWithRequestID())
		c.forget(c.submitWithRequestID())
		dropped := size + 2 - len(c.state.SubmissionKeys)
		if dropped == 0 || c.maxStepVisits != dropped+1 {
			t.Errorf("at the limit of %d keys, a step visited %d to drop %d", size, c.maxStepVisits, dropped)
		}

		c.tickUntil(c.now.Add(cfg.TemporaryKeyRetention + keyExpiryInterval))
		if c.maxStepVisits > maxKeysDroppedAtOnce+1 || len(c.state.SubmissionKeys) > 0 {
			t.Errorf("all %d keys were due, but a step visited %d, and %d are left", size, c.maxStepVisits, len(c.state.SubmissionKeys))
		}
	}
}

func TestRequestIDs_ExpireByAgeAfterFailover(t *testing.T) {
	old := newBacklogCluster(DefaultConfig())
	start := old.now
	first, second, live := old.submitWithRequestID(), old.submitWithRequestID(), old.submitWithRequestID()
	old.forget(second)
	old.tickUntil(start.Add(5 * time.Minute))
	old.forget(first)

	restored := must.Get(state.FromSnapshot(old.state.EncodeSnapshot()))
	c := &backlogCluster{Ledger: New(old.cfg, restored, 1, 2, old.now)}
	for _, want := range []struct {
		after               time.Duration
		hasFirst, hasSecond bool
	}{{9 * time.Minute, true, true}, {12 * time.Minute, true, false}, {17 * time.Minute, false, false}} {
		c.tickUntil(start.Add(want.after))
		has := func(id model.JobID) bool {
			return c.state.SubmissionKey(fmt.Sprint("u", id%3), fmt.Sprint("r", id)) != nil
		}
		if has(first) != want.hasFirst || has(second) != want.hasSecond || !has(live) {
			t.Errorf("the keys that exist are %t, %t and %t; want %+v, and the live job's", has(first), has(second), has(live), want)
		}
	}
}

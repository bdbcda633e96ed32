//go:build cgo

package stream_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// In these tests, two drivers of one stream run at once. A driver that follows the input has an epoch for each record,
// whereas one that starts late catches up in a single epoch. So the later commit may have the lower epoch.

// runInBackground starts a lease whose checkpoint is never accepted. It returns a function that waits for its error.
func (d *testDriver) runInBackground() (wait func() error) {
	done := make(chan error, 1)
	go func() {
		_, err := d.runLease()
		done <- errors.Join(err, d.step.Close())
	}()
	synctest.Wait()
	return func() error { return <-done }
}

// The ledger refuses a late checkpoint, but a driver doesn't rely on that.
func TestLateCheckpoint_RepeatsNoCommit(t *testing.T) {
	forEachQuery(t, "late", func(t *testing.T, kind string, s *appendedStream) {
		s.keepsInput = true
		old := s.newDriver()
		must.OK(t, old.checkpointUntil(16), old.step.Close())
		late, leases := s.checkpoint, s.leases

		s.checkpoint, s.leases = nil, 0
		s.sleepUntil(18)
		s.newDriver().crashAfterLease()

		s.checkpoint, s.leases = late, leases
		if kind != "windows" {
			s.finish()
		} else if err := s.newDriver().checkpointUntil(1000); err == nil || !strings.Contains(err.Error(), "two drivers ran at once") {
			t.Errorf("got %v and the rows %v, want an error", err, s.to.rows)
		}
	})
}

func TestReplacedDriver_ChangesNoResult(t *testing.T) {
	wantError := func(t *testing.T, who string, got, want error) {
		t.Helper()
		if !errors.Is(got, want) {
			t.Errorf("%s: got %v, want %v", who, got, want)
		}
	}
	forEachQuery(t, "wakes before its fence", func(t *testing.T, _ string, s *appendedStream) {
		s.keepsInput = true
		old := s.newDriver()
		old.sleepBeforeFence = 18 * time.Second
		wait := old.runInBackground()
		wantError(t, "the successor", s.newDriver().checkpointUntil(1000), errBroken)
		wantError(t, "the old driver", wait(), errReplaced)
		s.finish()
	})
	forEachQuery(t, "wakes after its fence", func(t *testing.T, _ string, s *appendedStream) {
		old := s.newDriver()
		old.sleepAfterFence = 25 * time.Second
		wait := old.runInBackground()
		must.OK(t, s.newDriver().checkpointUntil(30))
		wantError(t, "the old driver", wait(), errReplaced)
		s.finish()
	})
	forEachQuery(t, "keeps running", func(t *testing.T, _ string, s *appendedStream) {
		old := s.newDriver()
		must.OK(t, old.checkpointUntil(28))
		wait := old.runInBackground()
		s.newDriver().crashAfterLease()
		wantError(t, "the old driver", wait(), errBroken)
		s.finish()
	})
	forEachQuery(t, "gets the lease back", func(t *testing.T, _ string, s *appendedStream) {
		old := s.newDriver()
		must.OK(t, old.checkpointUntil(28))
		s.newDriver().crashAfterLease()
		s.driver, old.replacesDriver = old, true
		must.OK(t, old.checkpointUntil(45))
		s.finish()
	})
}

// The two jobs may belong to different coordinators, so the old job's lease is still valid.
func TestBookmark_FrozenJobCommitsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAppendedStream(t, exactQueries["windows"])
		s.keepsInput = true
		s.plan(&workpb.JobContext{JobId: "old", Spec: &pb.JobSpec{Bookmark: "b"}}, exactQueries["windows"])
		must.OK(t, s.newDriver().checkpointUntil(1))
		old := s.newDriver()
		old.sleepBeforeFence = 14 * time.Second
		wait := old.runInBackground()

		s.plan(&workpb.JobContext{JobId: "next", Spec: &pb.JobSpec{Bookmark: "b"}}, exactQueries["windows"])
		s.checkpoint, s.leases = nil, 0
		must.OK(t, s.newDriver().checkpointUntil(16))
		s.lock.Lock() // the old driver reads this field when it wakes
		s.driver = old
		s.lock.Unlock()
		if err := wait(); err == nil || len(s.to.rows) > 0 {
			t.Errorf("the old job got %v, and wrote %v", err, s.to.rows)
		}
		s.finish()
	})
}

package web

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// slowSource is an echoSource that takes a while for each call.
type slowSource struct {
	echoSource
	delay time.Duration
}

func (s *slowSource) inspect(ctx context.Context, r *pb.InspectRequest) (*pb.InspectResponse, error) {
	time.Sleep(s.delay)
	return s.echoSource.inspect(ctx, r)
}

func (s *slowSource) performAction(ctx context.Context, a buttonAction, name string) error {
	time.Sleep(s.delay)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return s.echoSource.performAction(ctx, a, name)
}

func TestSite_HangingCallBlocksNoRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		source := &slowSource{delay: 10 * time.Second}
		s := New(source)
		began := time.Now()
		for _, id := range []string{"a", "b", "c", "a"} {
			got := s.request("GET localhost/VIEW/jobs/"+id, "")
			if got.Code != http.StatusBadGateway || !strings.Contains(got.Body.String(), "The coordinator doesn&#39;t answer") {
				t.Errorf("job %s: status %d", id, got.Code)
			}
		}
		if took := time.Since(began); took+pollInterval >= 3*time.Second {
			t.Errorf("the requests took %v of virtual time", took)
		}

		// A tab that keeps polling gets the late answer.
		for s.request("GET localhost/VIEW/jobs/a", "").Code != http.StatusOK && time.Since(began) < time.Minute {
			time.Sleep(pollInterval)
		}
		if source.calls != 1 {
			t.Errorf("got %d calls, want 1", source.calls)
		}
	})
}

func TestSite_SlowActionStillTakesEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		source := &slowSource{delay: 10 * time.Second}
		got := New(source).request("POST localhost/VIEW/jobs/a/cancel key=ACTION", "")
		if got.Code != http.StatusBadGateway || !strings.Contains(got.Body.String(), "may still take effect") {
			t.Errorf("status %d", got.Code)
		}
		time.Sleep(source.delay)
		synctest.Wait()
		if source.actions != 1 {
			t.Errorf("got %d actions, want 1", source.actions)
		}
	})
}

package processor

import (
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestShutdown_WaitsOnceForManyFailures(t *testing.T) {
	defer lastSignalWaitTimeoutAt.Store(nil)
	synctest.Test(t, func(t *testing.T) {
		s, began := ShutdownSignals{Started: make(chan struct{})}, time.Now()
		for range 1000 {
			if err := s.AbortIfShuttingDown(t.Context(), &pb.Failure{Signal: "SIGTERM"}, time.Millisecond); err != nil {
				t.Fatal(err)
			}
		}
		if waited := time.Since(began); waited != 2*time.Second {
			t.Errorf("they waited for %v", waited)
		}
	})
}

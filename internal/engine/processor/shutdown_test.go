package processor

import (
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestManyFailuresWaitOnceForASignal(t *testing.T) {
	defer falseAlarm.Store(nil)
	synctest.Test(t, func(t *testing.T) {
		s, began := Shutdown{Begun: make(chan struct{})}, time.Now()
		for range 1000 {
			if err := s.Check(t.Context(), &pb.Failure{Signal: "SIGTERM"}, time.Millisecond); err != nil {
				t.Fatal(err)
			}
		}
		if waited := time.Since(began); waited != 2*time.Second {
			t.Errorf("they waited for %v", waited)
		}
	})
}

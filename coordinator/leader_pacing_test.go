package coordinator

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/tests/must"
)

// lastLogEntry returns the number of the last durable entry, once the coordinator is idle.
func (w *testCoordinator) lastLogEntry() consensus.EntryNumber {
	synctest.Wait()
	return must.Get(runOnEventLoopInAnyRole(w.ctx, w.c, func(loop *eventLoop) consensus.EntryNumber {
		_, last := loop.logPosition()
		return last
	}))
}

func TestLinger_DelaysWaitingSubmissionButNoReply(t *testing.T) {
	withCoordinator(t, Config{HasDurableLog: true}, func(w *testCoordinator) {
		must.Get(w.client.Submit(w.ctx, newSpec(), ""))
		time.Sleep(consensus.MaxPause)
		first := w.lastLogEntry()

		w.submitAsync(w.ctx, newWaitingRequest("a"))
		if got := w.lastLogEntry() - first; got != 0 {
			t.Errorf("a submission that waits for its job wrote %d entries at once, want none", got)
		}
		time.Sleep(consensus.MaxLinger)
		if got := w.lastLogEntry() - first; got != 1 {
			t.Errorf("got %d entries after the lingering, want 1", got)
		}

		time.Sleep(consensus.MaxPause)
		w.submitAsync(w.ctx, newWaitingRequest("b"))
		began := time.Now()
		must.Get(w.client.Submit(w.ctx, newSpec(), ""))
		if took, entries := time.Since(began), w.lastLogEntry()-first; took != 0 || entries != 2 {
			t.Errorf("a reply took %v and ended at entry %d, want it to share entry 2 and to wait for no timer", took, entries)
		}
	})
}

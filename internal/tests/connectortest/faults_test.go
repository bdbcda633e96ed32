//go:build cgo

package connectortest

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
)

func TestCorrectConnectorPasses(t *testing.T) {
	TestSource(t, sourceWith(""))
	t.Run("target", func(t *testing.T) { TestSink(t, sinkWith("target", "")) })
	t.Run("receiver", func(t *testing.T) { TestSink(t, sinkWith("receiver", "")) })
}

func TestFaultsAreFound(t *testing.T) {
	wantFailure(t, checkSplits, sourceWith("drops a row at a cut"), "however a fragment is cut")
	wantFailure(t, checkSplits, sourceWith("reads to the end"), "a split has the same rows")
	wantFailure(t, checkFilters, sourceWith("filters eagerly"), "a filter keeps each matching row")
	wantFailure(t, checkIncrements, sourceWith("cursor is one too far"), "an incremental run reads exactly")
	wantFailure(t, checkIncrements, sourceWith("ignores Chosen"), "planned again")
	wantFailure(t, checkIncrements, sourceWith("is never idle"), "NothingNew")
	wantFailure(t, checkOtherInput, sourceWith("has one cursor for all places"), "another input")
	wantFailure(t, checkForgeries, sourceWith("trusts the range"), "no panic")
	wantFailure(t, checkForgeries, sourceWith("trusts Private"), "only the job's own source")
	wantFailure(t, checkRepeated, sinkWith("target", "commits losers"), "the winning attempts")
	wantFailure(t, checkRepeated, sinkWith("target", "commits twice"), "a repeated commit adds nothing")
	wantFailure(t, checkTwoAtOnce, sinkWith("target", "commits twice"), "two workers")
	wantFailure(t, checkDiscard, sinkWith("target", "keeps its staging area"), "a delayed worker")
	wantFailure(t, checkDiscard, sinkWith("target", "commits in pieces"), "all rows or none")
	wantFailure(t, checkSecondJob, sinkWith("receiver", "has the same offsets for all senders"), "a second job")
	for _, kind := range []string{"target", "receiver"} {
		wantFailure(t, checkInterrupted, sinkWith(kind, "commits in pieces"), "an interrupted commit that is repeated")
		wantFailure(t, checkSecondJob, sinkWith(kind, "erases earlier rows"), "a second job")
		wantFailure(t, checkFence, sinkWith(kind, "doesn't fence"), "a fenced writer")
	}
}

// wantFailure fails unless a check reports the wanted invariant.
func wantFailure[Place any](t *testing.T, run func(testing.TB, func(testing.TB) Place), newPlace func(testing.TB) Place, want string) {
	t.Helper()
	r := &recorder{TB: t}
	var running sync.WaitGroup
	running.Go(func() { run(r, newPlace) })
	running.Wait()
	if !strings.Contains(r.failure, want) {
		t.Errorf("got the failure %q, want one with %q", r.failure, want)
	}
}

// recorder ends a check without failing the test.
type recorder struct {
	testing.TB
	failure string
}

func (r *recorder) Fatalf(format string, args ...any) {
	r.failure = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

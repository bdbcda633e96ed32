//go:build cgo

package connectortest

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
)

func TestSuite_PassesCorrectConnector(t *testing.T) {
	TestSource(t, sourceWithBug(""))
	t.Run("target", func(t *testing.T) { TestSink(t, sinkWithBug("target", "")) })
	t.Run("receiver", func(t *testing.T) { TestSink(t, sinkWithBug("receiver", "")) })
}

func TestSuite_DetectsPlantedBugs(t *testing.T) {
	wantCheckFailure(t, checkSplitsCoverRowsOnce, sourceWithBug("drops a row at a cut"), "however a fragment is cut")
	wantCheckFailure(t, checkSplitsCoverRowsOnce, sourceWithBug("reads to the end"), "a split has the same rows")
	wantCheckFailure(t, checkFilterKeepsMatches, sourceWithBug("filters eagerly"), "a filter keeps each matching row")
	wantCheckFailure(t, checkIncrementalRuns, sourceWithBug("cursor is one too far"), "an incremental run reads exactly")
	wantCheckFailure(t, checkIncrementalRuns, sourceWithBug("ignores Chosen"), "planned again")
	wantCheckFailure(t, checkIncrementalRuns, sourceWithBug("is never idle"), "NothingNew")
	wantCheckFailure(t, checkCursorIsPerInput, sourceWithBug("has one cursor for all places"), "another input")
	wantCheckFailure(t, checkForgedSplits, sourceWithBug("trusts the range"), "no panic")
	wantCheckFailure(t, checkForgedSplits, sourceWithBug("trusts Private"), "only the job's own source")
	wantCheckFailure(t, checkCommitIsIdempotent, sinkWithBug("target", "commits losers"), "the winning attempts")
	wantCheckFailure(t, checkCommitIsIdempotent, sinkWithBug("target", "commits twice"), "a repeated commit adds nothing")
	wantCheckFailure(t, checkConcurrentCommits, sinkWithBug("target", "commits twice"), "two workers")
	wantCheckFailure(t, checkDiscardIsAtomic, sinkWithBug("target", "keeps its staging area"), "a delayed worker")
	wantCheckFailure(t, checkDiscardIsAtomic, sinkWithBug("target", "commits in pieces"), "all rows or none")
	wantCheckFailure(t, checkSecondJobAppends, sinkWithBug("receiver", "has the same offsets for all senders"), "a second job")
	for _, kind := range []string{"target", "receiver"} {
		wantCheckFailure(t, checkInterruptedCommit, sinkWithBug(kind, "commits in pieces"), "an interrupted commit that is repeated")
		wantCheckFailure(t, checkSecondJobAppends, sinkWithBug(kind, "erases earlier rows"), "a second job")
		wantCheckFailure(t, checkWriterFencing, sinkWithBug(kind, "doesn't fence"), "a fenced writer")
	}
}

// wantCheckFailure fails unless a check reports the wanted invariant.
func wantCheckFailure[Place any](t *testing.T, run func(testing.TB, func(testing.TB) Place), newPlace func(testing.TB) Place, want string) {
	t.Helper()
	r := &failureRecorder{TB: t}
	var running sync.WaitGroup
	running.Go(func() { run(r, newPlace) })
	running.Wait()
	if !strings.Contains(r.failure, want) {
		t.Errorf("got the failure %q, want one with %q", r.failure, want)
	}
}

// failureRecorder ends a check without failing the test.
type failureRecorder struct {
	testing.TB
	failure string
}

func (r *failureRecorder) Fatalf(format string, args ...any) {
	r.failure = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

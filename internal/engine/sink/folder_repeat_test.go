package sink

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// A planner finishes the commit of a job that has stopped after placing its first file. It may take the commit for its
// own only if that job doesn't come back in time.
func TestEndHandover_AdoptsOnlyCommitOfSilentJob(t *testing.T) {
	for store, newFolder := range racingFolders {
		for pause, wantsAdopted := range map[time.Duration]bool{time.Second: false, time.Hour: true} {
			t.Run(store+"/"+pause.String(), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					folder, to := newFolder(t), &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND}
					planned := folder.open("j", "", to, func() {}).(OutputFolder)
					planned.SetAppendDigest("abc")
					marker := must.Get(planned.CreateStaging(t.Context()))
					staged := folder.open("j", marker, to, func() {})
					list := mustPlanCommit(t, staged, writeAttemptFile(t, staged, "a", "a"))

					var hasPaused atomic.Bool
					slow := folder.open("j", marker, to, func() {
						if strings.Contains(strings.Join(folder.contents(), " "), "part-j") && !hasPaused.Swap(true) {
							time.Sleep(pause)
						}
					})
					var job sync.WaitGroup
					defer job.Wait()
					job.Go(func() {
						if err := slow.ApplyCommit(t.Context(), list); err != nil {
							t.Error(err)
						}
					})
					synctest.Wait()

					next := folder.open("k", "", to, func() {}).(OutputFolder)
					commits := must.Get(next.FinishCommits(t.Context()))
					if len(commits) != 1 || !commits[0].HasAppendDigest("abc") || commits[0].HasAppendDigest("bc") {
						t.Fatalf("the finished commits are %+v", commits)
					}
					if got := next.EndHandover(t.Context(), commits[0], true); got != wantsAdopted {
						t.Errorf("adopted: %v", got)
					}
					if got := folder.contents(); len(got) != 2 {
						t.Errorf("the folder has %v, want the file and the success mark", got)
					}
				})
			})
		}
	}
}

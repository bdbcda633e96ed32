package sink

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func (r racingFolder) openAppend(job string, delay func()) OutputFolder {
	return r.open(job, "", &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND}, delay).(OutputFolder)
}

// pauseAppend starts the commit of job j, whose digest is abc, and pauses it after its first file. Job k then finishes
// the commit. The returned function waits for job j, and returns its error.
func pauseAppend(t *testing.T, folder racingFolder, pause time.Duration, delay func()) (wait func() error) {
	to := &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND}
	planned := folder.openAppend("j", func() {})
	planned.SetAppendDigest("abc")
	marker := must.Get(planned.CreateStaging(t.Context()))
	staged := folder.open("j", marker, to, func() {})
	list := mustPlanCommit(t, staged, writeAttemptFile(t, staged, "a", "a"))

	var hasPaused atomic.Bool
	slow := folder.open("j", marker, to, func() {
		if hasPaused.Load() {
			delay()
		} else if strings.Contains(strings.Join(folder.contents(), " "), "part-j") {
			hasPaused.Store(true)
			time.Sleep(pause)
		}
	})
	result := make(chan error, 1)
	go func() { result <- slow.ApplyCommit(t.Context(), list) }()
	synctest.Wait()

	commits := must.Get(folder.openAppend("k", func() {}).FinishCommits(t.Context()))
	if len(commits) != 1 || commits[0].AppendDigest != "abc" {
		t.Errorf("the finished commits are %+v", commits)
	}
	return func() error { return <-result }
}

func forEachRacingFolder(t *testing.T, test func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder)) {
	for store, newFolder := range racingFolders {
		t.Run(store, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, newFolder) }) })
	}
}

func TestAdoptCommit_LeavesCommitToLiveJob(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		folder := newFolder(t)
		wait := pauseAppend(t, folder, time.Second, func() {})
		adopted := must.Get(folder.openAppend("k", func() {}).AdoptCommit(t.Context(), "abc"))
		if err, files := wait(), folder.contents(); adopted != "" || err != nil || len(files) != 2 {
			t.Errorf("adopted %q, the job returns %v, and the folder has %v", adopted, err, files)
		}
	})
}

func TestAdoptCommit_SurvivesInterruptionAndFailsFirstJob(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		folder := newFolder(t)
		wait := pauseAppend(t, folder, time.Hour, func() {})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if adopted, err := folder.openAppend("k", func() {}).AdoptCommit(ctx, "abc"); adopted != "" || err == nil {
			t.Errorf("the interrupted job returns %q, %v", adopted, err)
		}

		// Job m is planned twice.
		for _, c := range []struct{ job, digest, want string }{{"l", "ab", ""}, {"m", "abc", "j"}, {"m", "abc", "j"}, {"n", "abc", ""}} {
			if got := must.Get(folder.openAppend(c.job, func() {}).AdoptCommit(t.Context(), c.digest)); got != c.want {
				t.Errorf("job %s adopts %q, want %q", c.job, got, c.want)
			}
		}
		if err := wait(); !hasOutcomeClass(err, fatal) || !strings.Contains(err.Error(), "job m,") {
			t.Errorf("the first job returns %v", err)
		}
	})
}

// The first job comes back just as two others stop waiting for it.
func TestAdoptCommit_HasExactlyOneWinner(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		for seed := range uint64(longtest.Size(40, 400)) {
			newDelay := func(stream uint64) func() {
				var mu sync.Mutex
				random := rand.New(rand.NewPCG(seed, stream))
				return func() {
					mu.Lock()
					pause := time.Duration(random.IntN(1000)) * time.Microsecond
					mu.Unlock()
					time.Sleep(pause)
				}
			}
			folder := newFolder(t)
			wait := pauseAppend(t, folder, handoverTimeout+time.Duration(seed%40)*time.Millisecond, newDelay(0))

			var winners atomic.Int32
			var adopters sync.WaitGroup
			for i := range uint64(2) {
				adopters.Go(func() {
					if must.Get(folder.openAppend(fmt.Sprint("k", i), newDelay(i+1)).AdoptCommit(t.Context(), "abc")) != "" {
						winners.Add(1)
					}
				})
			}
			adopters.Wait()
			if wait() == nil {
				winners.Add(1)
			}
			if winners.Load() != 1 {
				t.Errorf("seed %d: %d jobs count the commit as their own, and the folder has %v", seed, winners.Load(), folder.contents())
			}
		}
	})
}

func TestAdoptCommit_IgnoresCommitThatMayHaveBeenReplaced(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		folder := newFolder(t, "_SUCCESS-append-abc-j")
		to := &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS}
		folder.open("k", "", to, func() {}).(OutputFolder).EndHandover(t.Context(), nil)
		if got := must.Get(folder.openAppend("l", func() {}).AdoptCommit(t.Context(), "abc")); got != "" {
			t.Errorf("adopted %q", got)
		}
	})
}

func TestAdoptionMarker_CountsAsEmptyFolder(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		job := &racingJob{id: "l", mode: modeRequireEmpty, targets: []string{"k=1"}}
		rows := race(t, newFolder(t, "_SUCCESS-append-abc-j.adopted-by-k"), rand.New(rand.NewPCG(0, 0)), []*racingJob{job})
		if job.err != nil || !slices.Equal(rows, []string{"k=1:l"}) {
			t.Errorf("the job returns %v, and the folder has %v", job.err, rows)
		}
	})
}

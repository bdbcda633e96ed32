package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/tests/must"
)

func withIncremental(s *pb.JobSpec) {
	s.Incremental, s.Bookmark, s.Source = true, "daily", &pb.Source{Files: []string{"/in"}}
}

// runJobWithBookmarkChange runs the first job of the bookmark "daily". The job's first stage adds an object to the
// bookmark's part "totals".
func (w *testCoordinator) runJobWithBookmarkChange(f *fakeWorker, owner string) *pb.Job {
	job, p := w.submitKept("", withIncremental), newPlan(1)
	p.Stages, p.LeavesInput = append(p.Stages, p.Stages[0]), true
	p.Bookmark = &workpb.BookmarkDraft{Owner: owner, Name: "daily", ChangeStages: []uint32{1}}
	bookmark.NewDraft(w.store, bookmark.NamedID(owner, "daily"), nil, p.Bookmark)
	object, err := bookmark.PutObject(w.ctx, w.store, p.Bookmark, strings.NewReader("15"))
	must.OK(w, err)
	var change strings.Builder
	must.OK(w, bookmark.WriteChange(&change, &workpb.BookmarkChange{Part: "totals", Objects: []*workpb.BookmarkObject{object}}))
	f.sendCredit(3)
	f.reportPlan(p)
	f.report(f.storedOutcome(f.nextGrant(), change.String()))
	f.nextAck()
	f.completeLease(f.nextGrant(), "row")
	return w.waitForState(job.GetId(), pb.JobState_JOB_STATE_PARTIAL)
}

func TestListBookmarks_ReturnsPages(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		worker := w.attach("w1", 1)
		for _, name := range []string{"a", "b", "c"} {
			job := w.submitKept("", withIncremental, func(s *pb.JobSpec) { s.Bookmark = name })
			plan := newPlan(1)
			plan.Bookmark = &workpb.BookmarkDraft{Name: name}
			bookmark.NewDraft(w.store, bookmark.NamedID("", name), nil, plan.Bookmark)
			worker.sendCredit(2)
			worker.reportPlan(plan)
			worker.completeLease(worker.nextGrant(), "row")
			must.OK(w, w.client.Confirm(w.ctx, w.waitForState(job.Id, pb.JobState_JOB_STATE_DONE), nil))
		}

		jobs := pb.NewJobServiceClient(w.conn)
		first := must.Get(jobs.ListBookmarks(w.ctx, &pb.ListBookmarksRequest{PageSize: 2}))
		last := must.Get(jobs.ListBookmarks(w.ctx, &pb.ListBookmarksRequest{PageSize: 2, PageToken: first.NextPageToken}))
		if len(first.Bookmarks) != 2 || len(last.Bookmarks) != 1 || last.Bookmarks[0].Id <= first.Bookmarks[1].Id || last.NextPageToken != "" {
			t.Errorf("got the pages %v and %v", first, last)
		}
		_, err := jobs.ListBookmarks(w.ctx, &pb.ListBookmarksRequest{PageToken: first.Bookmarks[0].Id})
		w.wantError("an ID as the token", err, api.Invalid)
	})
}

func TestConfirmResult_CommitsBookmarkOnlyIfValid(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		late, job, forged := w.runJobWithBookmarkChange(f, ""), w.runJobWithBookmarkChange(f, ""), w.runJobWithBookmarkChange(f, "ben")
		synctest.Wait() // wait for the deletions that follow the jobs' ends
		id := job.Bookmark.Id
		w.wantError("removal before a commit", w.client.RemoveBookmark(w.ctx, id), api.NotFound)
		w.wantError("another user's bookmark", w.client.Confirm(w.ctx, forged, nil), api.Forbidden)
		w.wantError("another commit", w.client.Confirm(w.ctx, &pb.Job{Id: job.Id, Bookmark: late.Bookmark}, nil), api.Conflict)
		w.wantError("a long receipt", w.client.Confirm(w.ctx, job, make([]byte, maxReceiptBytes+1)), api.Invalid)
		for range 2 {
			must.OK(w, w.client.Confirm(w.ctx, job, []byte("7 bytes")))
		}
		w.wantError("an overtaken job", w.client.Confirm(w.ctx, late, nil), api.Conflict)
		s, err := bookmark.Load(w.ctx, w.store, id)
		must.OK(w, err)
		if string(s.Done.Receipt) != "7 bytes" || len(s.Done.Parts["totals"].GetObjects()) != 1 {
			t.Errorf("got the commit %v, want the receipt and one object", s.Done)
		}
		must.OK(w, w.client.RemoveBookmark(w.ctx, id))
		if all, err := w.client.Bookmarks(w.ctx); err != nil || len(all) > 0 {
			t.Errorf("after the removal: got %v, %v", all, err)
		}
	})
}

func TestListBookmarks_ClientFollowsPageTokens(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for i := range bookmarksPerPage + 1 {
			d := bookmark.NewDraft(w.store, bookmark.NamedID("", fmt.Sprint(i)), nil, &workpb.BookmarkDraft{})
			must.OK(w, bookmark.CommitInOneStep(w.ctx, w.store, d.BookmarkDraft, bookmark.JobResult{}))
		}
		if all, err := w.client.Bookmarks(w.ctx); err != nil || len(all) != bookmarksPerPage+1 {
			t.Errorf("got %d bookmarks, %v", len(all), err)
		}
	})
}

func TestIncremental_ContinuesUnfinishedJobWithNewEnv(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f, first := w.attach("w1", 1), w.submitKept("", withIncremental, withTokenProgram("old-token"))
		f.sendCredit(2)
		f.reportPlan(newPlan(2))
		f.completeLease(f.nextGrant(), "x")
		_, err := w.client.Submit(w.ctx, newSpec(withIncremental, withTokenProgram("new-token")), "")
		if n := w.wantError("a second job", err, api.Conflict).Note; !note.BookmarkBusy.Is(n) || n.Values["job"] != first.Id {
			t.Errorf("got the refusal %v", n)
		}
		w.cancelJob(first)
		second := w.submitKept("", withIncremental, withTokenProgram("new-token"), func(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.NewBadRecordCountLimit(1)} })
		f.sendCredit(3)
		rest := f.nextGrant()
		token := f.contexts[rest.ContextDigest].Spec.Stages[0].CommandOptions.Env["TOKEN"]
		if second.EarlierJob != first.Id || rest.Range.From != 1 || token != "new-token" {
			t.Fatalf("the job waits for %q, and %v runs with %s", second.EarlierJob, rest.Range, token)
		}
		o := newOutcome(rest, "y")
		o.Class, o.Counters.RecordsSkipped = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS, 1
		f.report(o)
		f.nextAck()
		f.reportPlan(newPlan(1))
		f.completeLease(f.nextGrant(), "z")
		notes := w.waitForState(second.Id, pb.JobState_JOB_STATE_DONE).Notes
		if note.ContinuedJob.FindIn(notes) == nil || note.EarlierDeadLetters.FindIn(notes) == nil {
			t.Errorf("the notes don't report the earlier job and its bad record: %v", notes)
		}
	})
}

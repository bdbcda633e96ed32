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

func incremental(s *pb.JobSpec) {
	s.Incremental, s.Bookmark, s.Source = true, "daily", &pb.Source{Files: []string{"/in"}}
}

// runWithChange runs the first job of the bookmark "daily". The job's first stage adds an object to the bookmark's
// part "totals".
func (w *world) runWithChange(f *fakeWorker, owner string) *pb.Job {
	job, p := w.kept("", incremental), planOf(1)
	p.Stages, p.LeavesInput = append(p.Stages, p.Stages[0]), true
	p.Bookmark = &workpb.BookmarkDraft{Owner: owner, Name: "daily", ChangeStages: []uint32{1}}
	bookmark.NewDraft(w.store, bookmark.NamedID(owner, "daily"), nil, p.Bookmark)
	object, err := bookmark.Put(w.ctx, w.store, p.Bookmark, strings.NewReader("15"))
	must.OK(w, err)
	var change strings.Builder
	must.OK(w, bookmark.WriteChange(&change, &workpb.BookmarkChange{Part: "totals", Objects: []*workpb.BookmarkObject{object}}))
	f.credit(3)
	f.plan(p)
	f.report(f.stored(f.grant(), change.String()))
	f.ack()
	f.done(f.grant(), "row")
	return w.waitForState(job.GetId(), pb.JobState_JOB_STATE_PARTIAL)
}

func TestListBookmarks_ReturnsPages(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		worker := w.attach("w1", 1)
		for _, name := range []string{"a", "b", "c"} {
			job := w.kept("", incremental, func(s *pb.JobSpec) { s.Bookmark = name })
			plan := planOf(1)
			plan.Bookmark = &workpb.BookmarkDraft{Name: name}
			bookmark.NewDraft(w.store, bookmark.NamedID("", name), nil, plan.Bookmark)
			worker.credit(2)
			worker.plan(plan)
			worker.done(worker.grant(), "row")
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

func TestOnlyAConfirmedResultCounts(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w1", 1)
		late, job, forged := w.runWithChange(f, ""), w.runWithChange(f, ""), w.runWithChange(f, "ben")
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

func TestBookmarksAreListedInPages(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		for i := range bookmarksPerPage + 1 {
			d := bookmark.NewDraft(w.store, bookmark.NamedID("", fmt.Sprint(i)), nil, &workpb.BookmarkDraft{})
			must.OK(w, bookmark.Confirm(w.ctx, w.store, d.BookmarkDraft, bookmark.Result{}))
		}
		if all, err := w.client.Bookmarks(w.ctx); err != nil || len(all) != bookmarksPerPage+1 {
			t.Errorf("got %d bookmarks, %v", len(all), err)
		}
	})
}

func TestARunContinuesAnUnfinishedJobWithNewVariables(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f, first := w.attach("w1", 1), w.kept("", incremental, program("old-token"))
		f.credit(2)
		f.plan(planOf(2))
		f.done(f.grant(), "x")
		_, err := w.client.Submit(w.ctx, spec(incremental, program("new-token")), "")
		if n := w.wantError("a second job", err, api.Conflict).Note; !note.BookmarkBusy.Is(n) || n.Values["job"] != first.Id {
			t.Errorf("got the refusal %v", n)
		}
		w.cancelled(first)
		second := w.kept("", incremental, program("new-token"), func(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.BadRecords(1)} })
		f.credit(3)
		rest := f.grant()
		token := f.contexts[rest.Context].Spec.Stages[0].CommandOptions.Env["TOKEN"]
		if second.EarlierJob != first.Id || rest.Range.From != 1 || token != "new-token" {
			t.Fatalf("the job waits for %q, and %v runs with %s", second.EarlierJob, rest.Range, token)
		}
		o := outcome(rest, "y")
		o.Class, o.Counters.RecordsSkipped = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS, 1
		f.report(o)
		f.ack()
		f.plan(planOf(1))
		f.done(f.grant(), "z")
		notes := w.waitForState(second.Id, pb.JobState_JOB_STATE_DONE).Notes
		if note.ContinuedJob.In(notes) == nil || note.EarlierDeadLetters.In(notes) == nil {
			t.Errorf("the notes don't report the earlier job and its bad record: %v", notes)
		}
	})
}

package lakehouse

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// tableFixture is a test fixture with one Delta table, which has the text column v.
type tableFixture struct {
	*testing.T
	folder string
}

// runLocallyAndInBucket runs a test on a file system. If long tests are enabled, it also runs the test in a bucket.
func runLocallyAndInBucket(t *testing.T, test func(tableFixture)) {
	t.Run("disk", func(t *testing.T) { test(tableFixture{t, filepath.Join(t.TempDir(), "t")}) })
	t.Run("bucket", func(t *testing.T) {
		b := storetest.NewBucket(t, "gs")
		b.Setenv()
		test(tableFixture{t, b.URL("t")})
	})
}

func (l tableFixture) wantError(err error, text string) {
	l.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		l.Fatalf("got %v, want an error with %q", err, text)
	}
}

func (l tableFixture) sinkSpec(mode pb.IfExists) *pb.Sink {
	return &pb.Sink{Format: pb.Format_FORMAT_DELTA, Files: &pb.FileSink{Folder: l.folder, IfExists: mode}}
}

func (l tableFixture) newJob(id string, mode pb.IfExists) *workpb.JobContext {
	return &workpb.JobContext{JobId: id, Spec: &pb.JobSpec{Sink: l.sinkSpec(mode)}, Plan: &workpb.Plan{}}
}

func newTestSink(job *workpb.JobContext) *TableSink { return NewTableSink(nil, nil, job) }

// planJob prepares a job in the same way as the planner.
func (l tableFixture) planJob(job *workpb.JobContext) *workpb.JobContext {
	l.Helper()
	var err error
	job.Plan.FileEncoding = &workpb.EncodeStep{Format: pb.Format_FORMAT_PARQUET}
	job.Plan.OutputTable, _, err = newTestSink(job).Describe(l.Context())
	must.OK(l, err)
	job.Plan.OutputTable.Columns = []*workpb.LakeField{{Name: "v", Type: "VARCHAR"}}
	if job.GetSpec().GetFollow() == nil {
		job.Plan.SinkMarker, err = newTestSink(job).CreateStaging(l.Context())
		must.OK(l, err)
	}
	return job
}

// writeAttempts runs a winning attempt that writes the given number of rows, and a losing attempt. It returns the
// commit list.
func (l tableFixture) writeAttempts(job *workpb.JobContext, rows int) *workpb.CommitList {
	l.Helper()
	file := &workpb.OutputFile{}
	for _, attempt := range []string{"loser", "winner"} {
		w, err := newTestSink(job).Begin(l.Context(), "w", attempt, nil)
		must.OK(l, err)
		must.OK(l, w.WriteRecords(sinktest.TextResults(make([]string, rows)...).Records[0]))
		out, err := w.Finish()
		must.OK(l, err)
		frames, err := jobdata.Open(l.Context(), nil, out)
		must.OK(l, err)
		must.OK(l, protodelim.UnmarshalFrom(bufio.NewReader(frames.ContentReader()), file))
	}
	list, err := newTestSink(job).PlanCommit(l.Context(), []*workpb.OutputFile{file})
	must.OK(l, err)
	return list
}

func (l tableFixture) runJob(job *workpb.JobContext, rows int) {
	l.Helper()
	list := l.writeAttempts(l.planJob(job), rows)
	must.OK(l, newTestSink(job).ApplyCommit(l.Context(), list))
}

// wantFileRowCounts checks the number of rows in each of the table's files. It also checks that the folder has no
// staged files. The argument others is the expected number of data files that the table doesn't use.
func (l tableFixture) wantFileRowCounts(others int, rows ...int64) {
	l.Helper()
	t := newTestSink(l.newJob("reader", 0))
	s, err := t.loadCurrentSnapshot(l.Context())
	must.OK(l, err)
	_, files, err := t.splitFilesByOwner(l.Context(), s, nil)
	must.OK(l, err)
	var got []int64
	for _, file := range files {
		opened, err := lake.NewStorage(nil).Open(l.Context(), file.Path)
		must.OK(l, err)
		must.OK(l, opened.Close())
		got = append(got, file.RowCount)
	}
	all := 0
	must.OK(l, t.dataFolder().Walk(l.Context(), func(name string, _ time.Time) {
		if strings.HasSuffix(name, sink.TableFileExtension) {
			all++
		}
	}))
	if slices.Sort(got); !slices.Equal(got, rows) || all-len(files) != others || sink.HasStagedFiles(l.Context(), l.folder) {
		l.Fatalf("the files have %v rows, beside %d others (staged: %v), want %v and %d", got, all-len(files), sink.HasStagedFiles(l.Context(), l.folder), rows, others)
	}
}

// interceptingLog wraps a table's log, and calls a function instead of committing.
type interceptingLog struct {
	lake.WritableTable
	commit func(do func() error) error
}

func (i interceptingLog) Commit(ctx context.Context, c *lake.Change) error {
	return i.commit(func() error { return i.WritableTable.Commit(ctx, c) })
}

func (l tableFixture) interceptCommit(job *workpb.JobContext, commit func(do func() error) error) *TableSink {
	t := newTestSink(job)
	must.OK(l, t.openTableLog())
	t.tableLog = interceptingLog{t.tableLog, commit}
	return t
}

// discardWithoutPlan calls Discard without a plan, as happens when the journal of an expired run is cleaned up.
func (l tableFixture) discardWithoutPlan(job *workpb.JobContext) {
	l.Helper()
	must.OK(l, newTestSink(&workpb.JobContext{JobId: job.GetJobId(), RetryNumber: job.GetRetryNumber(), Spec: job.GetSpec()}).Discard(l.Context()))
}

const (
	appends    = pb.IfExists_IF_EXISTS_APPEND
	overwrites = pb.IfExists_IF_EXISTS_OVERWRITE
)

func TestDiscard_RemovesOnlyUncommittedFiles(t *testing.T) {
	runLocallyAndInBucket(t, func(l tableFixture) {
		ctx := l.Context()
		first := l.planJob(l.newJob("first", 0))
		list := l.writeAttempts(first, 1)
		for range 2 {
			must.OK(l, newTestSink(first).ApplyCommit(ctx, list))
			l.wantFileRowCounts(0, 1)
		}

		early := l.planJob(l.newJob("early", appends))
		list = l.writeAttempts(early, 2)
		l.discardWithoutPlan(early)
		l.wantError(newTestSink(early).ApplyCommit(ctx, list), "does not see the marker")
		l.discardWithoutPlan(early)
		l.wantFileRowCounts(0, 1)

		slow := l.planJob(l.newJob("slow", appends))
		l.wantError(l.interceptCommit(slow, func(commit func() error) error { l.discardWithoutPlan(slow); return commit() }).ApplyCommit(ctx, l.writeAttempts(slow, 3)), "given up")
		l.wantFileRowCounts(0, 1)

		fast := l.planJob(l.newJob("fast", appends))
		must.OK(l, l.interceptCommit(fast, func(commit func() error) error { defer l.discardWithoutPlan(fast); return commit() }).ApplyCommit(ctx, l.writeAttempts(fast, 4)))
		l.wantFileRowCounts(0, 1, 4)

		unanswered := l.planJob(l.newJob("unanswered", appends))
		must.OK(l, l.interceptCommit(unanswered, func(commit func() error) error { return errors.Join(commit(), fs.ErrClosed) }).ApplyCommit(ctx, l.writeAttempts(unanswered, 5)))
		l.wantFileRowCounts(0, 1, 4, 5)
		l.wantError(newTestSink(l.newJob("unanswered", appends)).Check(ctx), "would double them")
	})
}

func TestDiscard_JobAddsNothingToLaterTable(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	frozen := l.planJob(l.newJob("frozen", appends))
	to := l.interceptCommit(frozen, func(commit func() error) error {
		l.discardWithoutPlan(frozen)
		l.runJob(l.newJob("again", appends), 2)
		return commit()
	})
	l.wantError(to.ApplyCommit(l.Context(), l.writeAttempts(frozen, 1)), "does not see the marker")
	l.wantFileRowCounts(1, 2)
}

// unreachableLog wraps a table's log. It makes one commit, and then stops responding.
type unreachableLog struct{ lake.WritableTable }

func (unreachableLog) LastCommittedEpoch(context.Context, string) (int64, error) {
	return 0, fs.ErrClosed
}

func TestCommit_ReportsUnknownOutcome(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	job := l.planJob(l.newJob("job", 0))
	to := newTestSink(job)
	must.OK(l, to.openTableLog())
	to.tableLog = unreachableLog{to.tableLog}
	l.wantError(to.ApplyCommit(l.Context(), l.writeAttempts(job, 1)), "may have the job's rows")
}

func TestCommit_OverwriteFailsAfterConcurrentCommit(t *testing.T) {
	runLocallyAndInBucket(t, func(l tableFixture) {
		l.runJob(l.newJob("first", 0), 1)
		refused, _ := errors.AsType[*processor.Failure](newTestSink(l.newJob("second", 0)).Check(l.Context()))
		if refused == nil || !note.DeltaNotEmpty.Caused(refused.Detail) {
			l.Errorf("a table with rows: %v", refused)
		}
		late := l.planJob(l.newJob("late", overwrites))
		l.runJob(l.newJob("between", appends), 2)
		l.wantError(newTestSink(late).ApplyCommit(l.Context(), l.writeAttempts(late, 3)), "another writer")
		l.discardWithoutPlan(late)
		l.wantFileRowCounts(0, 1, 2)
		l.runJob(l.newJob("again", overwrites), 4)
		l.wantFileRowCounts(2, 4)
	})
}

func TestCommit_RetryReplacesOnlyItsOwnFiles(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	retry := func(number uint32) *workpb.JobContext {
		job := l.newJob("job", appends)
		job.RetryNumber, job.RepairMode, job.EarlierCommits = number, workpb.RepairMode_REPAIR_MODE_REPLACE, []*workpb.Commit{{RetryNumber: number - 1, FileCount: 1}}
		return job
	}
	l.runJob(l.newJob("job", appends), 1)
	l.runJob(l.newJob("job-other", appends), 2)
	l.runJob(retry(1), 3)
	l.wantFileRowCounts(1, 2, 3)
	l.runJob(l.newJob("compaction", overwrites), 5)
	l.wantError(newTestSink(retry(2)).Check(l.Context()), "has 0 of the job's 1 files")
}

func TestBookmarks_MarkerIsValidOnlyIfLogged(t *testing.T) {
	runLocallyAndInBucket(t, func(l tableFixture) {
		ctx, to := l.Context(), l.sinkSpec(0)
		sinkOf := func(job *workpb.JobContext) sink.Sink { return newTestSink(job) }
		own, other := sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: sinkOf}, sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: sinkOf}
		begin := func(b sink.BookmarkCommitter, rows int) (*workpb.JobContext, []byte) {
			job, err := sinktest.PlanIncrementalJob(ctx, b, to)
			must.OK(l, err)
			list, err := proto.Marshal(l.writeAttempts(l.planJob(job), rows))
			must.OK(l, err)
			return job, list
		}
		wantNext := func(b sink.BookmarkCommitter, want string) {
			l.Helper()
			if got := sinktest.NextCommitOrNoteKind(ctx, b, to); got != want {
				l.Fatalf("the next commit is %s, want %s", got, want)
			}
		}
		job, list := begin(own, 1)
		conflictingJob, conflictingList := begin(other, 2)
		must.OK(l, sinktest.ApplyCommit(ctx, own, job, list))
		l.wantError(sinktest.ApplyCommit(ctx, other, conflictingJob, conflictingList), "")
		l.wantFileRowCounts(0, 1)
		wantNext(own, "2")
		wantNext(other, "bookmark_lost")

		// The next job is planned just before this job commits to the table's log, and so preempts the commit.
		job, list = begin(own, 3)
		slow := own
		slow.NewSink = func(job *workpb.JobContext) sink.Sink {
			return l.interceptCommit(job, func(commit func() error) error { wantNext(own, "2"); return commit() })
		}
		l.wantError(sinktest.ApplyCommit(ctx, slow, job, list), "")
		l.wantFileRowCounts(0, 1)

		// The next job's planner finds a commit that is in the table's log, but is not yet recorded as done in the
		// store.
		job, list = begin(own, 4)
		slow.NewSink = func(job *workpb.JobContext) sink.Sink {
			return l.interceptCommit(job, func(commit func() error) error { defer wantNext(own, "3"); return commit() })
		}
		must.OK(l, sinktest.ApplyCommit(ctx, slow, job, list))
		l.wantFileRowCounts(0, 1, 4)

		l.runJob(l.newJob("plain", overwrites), 5)
		wantNext(own, "output_unmarked")
	})
}

// wantPlanWarns plans an incremental job that copies another table, and expects a note.
func (l tableFixture) wantPlanWarns(bookmarks store.Store, kind *note.Kind) {
	input := tableFixture{l.T, l.TempDir()}
	input.runJob(input.newJob("input", 0), 1)
	spec := &pb.JobSpec{
		Source: &pb.Source{Files: []string{input.folder}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}},
		Sink: l.sinkSpec(0), Incremental: true,
	}
	plan, err := planner.Plan(l.Context(), &workpb.JobContext{JobId: "next", Spec: spec}, planner.Deps{BookmarkStore: bookmarks, Threads: 1})
	must.OK(l, err)
	if !slices.ContainsFunc(plan.GetNotes(), kind.Is) {
		l.Errorf("the plan has the notes %v, want %s", plan.GetNotes(), kind.Name)
	}
}

// In each case, another program commits after an incremental job. OWN stands for the job's only file.
func TestBookmarks_DetectEmptiedOrRefilledTable(t *testing.T) {
	const (
		remove  = `{"remove":{"path":"OWN"}}`
		add     = `{"add":{"path":"other.parquet","size":1}}`
		compact = `{"remove":{"path":"OWN","dataChange":false}}{"add":{"path":"other.parquet","size":1,"dataChange":false}}`
	)
	restore := func(version int) string {
		return fmt.Sprintf(`{"commitInfo":{"operation":"RESTORE","operationParameters":{"version":%d}}}`, version)
	}
	for _, c := range []struct {
		commits []string
		want    string
	}{
		{[]string{remove}, "table_emptied"},
		{[]string{remove, add}, "table_refilled"},
		{[]string{`{"commitInfo":{"operation":"WRITE"}}` + remove + add}, "table_refilled"},
		{[]string{`{"commitInfo":{"operation":"UPDATE"}}` + remove + add}, "2"},
		{[]string{add, `{"remove":{"path":"other.parquet"}}`}, "2"},
		{[]string{compact}, "2"},
		{[]string{remove + add, restore(0) + `{"remove":{"path":"other.parquet"}}{"add":{"path":"OWN","size":1}}`}, "2"},
		{[]string{restore(0), remove + add}, "table_refilled"},
		{[]string{remove + add, restore(1)}, "table_refilled"},
	} {
		l := tableFixture{t, t.TempDir()}
		b := sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: func(job *workpb.JobContext) sink.Sink { return newTestSink(job) }}
		job, err := sinktest.PlanIncrementalJob(t.Context(), b, l.sinkSpec(0))
		must.OK(l, err)
		list := l.writeAttempts(l.planJob(job), 1)
		encoded, err := proto.Marshal(list)
		must.OK(l, errors.Join(err, sinktest.ApplyCommit(t.Context(), b, job, encoded)))
		for i, text := range c.commits {
			text = strings.ReplaceAll(text, "OWN", list.GetFiles()[0].GetName())
			must.OK(l, os.WriteFile(filepath.Join(l.folder, "_delta_log", fmt.Sprintf("%020d.json", i+1)), []byte(text), 0o644))
		}
		if got := sinktest.NextCommitOrNoteKind(t.Context(), b, l.sinkSpec(0)); got != c.want {
			t.Errorf("after %s: got %s, want %s", c.commits, got, c.want)
		}
		if c.want == "table_refilled" && drivers.DuckDB.IsLinked() {
			l.wantPlanWarns(b.Store, note.TableRefilled)
		}
	}
}

func TestStream_CommitsEachEpochOnce(t *testing.T) {
	runLocallyAndInBucket(t, func(l tableFixture) {
		ctx, job := l.Context(), l.newJob("stream", 0)
		job.Spec.Follow = &pb.Follow{}
		l.planJob(job)
		wantOffsets := func(s sink.Sink, want string) {
			l.Helper()
			if offsets, err := s.Fence(ctx); err != nil || string(offsets) != want {
				l.Fatalf("the offsets are %q, want %q: %v", offsets, want, err)
			}
		}
		for i, stop := range []func(commit func() error) error{
			func(func() error) error { return fs.ErrClosed },
			func(commit func() error) error { return errors.Join(commit(), fs.ErrClosed) },
		} {
			dying := l.interceptCommit(job, stop)
			_, err := dying.Fence(ctx)
			must.OK(l, err)
			l.wantError(dying.Commit(ctx, sinktest.TextResults(make([]string, i+1)...), fmt.Append(nil, i)), "closed")
			wantOffsets(newTestSink(job), fmt.Sprint(i))
		}
		frozen, next := newTestSink(job), newTestSink(job)
		wantOffsets(frozen, "1")
		wantOffsets(next, "1")
		l.wantError(frozen.Commit(ctx, sinktest.TextResults("frozen"), []byte("2")), "taken over")
		must.OK(l, next.Commit(ctx, &sink.EpochResults{}, []byte("2")))
		l.wantFileRowCounts(0, 1, 2)
		if s, err := next.loadCurrentSnapshot(ctx); err != nil || s.Version != 1 {
			l.Errorf("two epochs with rows have made the version %v: %v", s, err)
		}
		sinktest.CheckLargeOffsets(l.T, func() sink.Sink { return newTestSink(job) })
	})
}

func TestStream_PendingEpochMustMatchTableColumns(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	job := l.newJob("stream", 0)
	job.Spec.Follow = &pb.Follow{}
	dying := l.interceptCommit(l.planJob(job), func(func() error) error { return fs.ErrClosed })
	_, err := dying.Fence(l.Context())
	must.OK(l, err)
	l.wantError(dying.Commit(l.Context(), sinktest.TextResults("a"), []byte("1")), "closed")
	for _, other := range []*workpb.LakeField{{Name: "renamed", Type: "VARCHAR"}, {Name: "v", Type: "BIGINT"}} {
		job.Plan.OutputTable.Columns = []*workpb.LakeField{other}
		_, err = newTestSink(job).Fence(l.Context())
		l.wantError(err, "has changed the columns")
	}
	job.Plan.OutputTable.Columns = []*workpb.LakeField{{Name: "v", Type: "VARCHAR"}, {Name: "added", Type: "BIGINT"}}
	_, err = newTestSink(job).Fence(l.Context())
	must.OK(l, err)
	l.wantFileRowCounts(0, 1)
}

func TestStream_IsRefusedAfterTableRestore(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	l.runJob(l.newJob("first", 0), 1)
	job := l.newJob("stream", appends)
	job.Spec.Follow = &pb.Follow{}
	s := newTestSink(l.planJob(job))
	_, err := s.Fence(l.Context())
	must.OK(l, errors.Join(err, s.Commit(l.Context(), sinktest.TextResults("a"), []byte("1"))))
	restore := `{"commitInfo":{"operation":"RESTORE","operationParameters":{"version":0}}}`
	must.OK(l, os.WriteFile(filepath.Join(l.folder, "_delta_log", fmt.Sprintf("%020d.json", 2)), []byte(restore), 0o644))
	_, err = newTestSink(job).Fence(l.Context())
	l.wantError(err, "was set back")
}

func TestStream_IsRefusedIfProgressIsMissing(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	job := l.newJob("stream", 0)
	job.Spec.Follow = &pb.Follow{}
	s := newTestSink(l.planJob(job))
	_, err := s.Fence(l.Context())
	must.OK(l, errors.Join(err, s.Commit(l.Context(), sinktest.TextResults("a"), []byte("1")), os.RemoveAll(filepath.Join(l.folder, "_progress-stream"))))
	_, err = newTestSink(job).Fence(l.Context())
	l.wantError(err, "lacks the stream's last commits")
}

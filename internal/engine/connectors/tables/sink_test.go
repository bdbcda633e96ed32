package tables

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
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// lab is a test fixture with one Delta table, which has the text column v.
type lab struct {
	*testing.T
	folder string
}

// everywhere runs a test on a file system. If long tests are enabled, it also runs the test in a bucket.
func everywhere(t *testing.T, test func(lab)) {
	t.Run("disk", func(t *testing.T) { test(lab{t, filepath.Join(t.TempDir(), "t")}) })
	t.Run("bucket", func(t *testing.T) {
		b := storetest.NewBucket(t, "gs")
		b.Setenv()
		test(lab{t, b.URL("t")})
	})
}

func (l lab) fails(err error, text string) {
	l.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		l.Fatalf("got %v, want an error with %q", err, text)
	}
}

func (l lab) sink(mode pb.IfExists) *pb.Sink {
	return &pb.Sink{Format: pb.Format_FORMAT_DELTA, Files: &pb.FileSink{Folder: l.folder, IfExists: mode}}
}

func (l lab) job(id string, mode pb.IfExists) *workpb.JobContext {
	return &workpb.JobContext{JobId: id, Spec: &pb.JobSpec{Sink: l.sink(mode)}, Plan: &workpb.Plan{}}
}

func tableOf(job *workpb.JobContext) *Table { return New(nil, nil, job) }

// plan prepares a job in the same way as the planner.
func (l lab) plan(job *workpb.JobContext) *workpb.JobContext {
	l.Helper()
	var err error
	job.Plan.FileEncoding = &workpb.EncodeStep{Format: pb.Format_FORMAT_PARQUET}
	job.Plan.OutputTable, _, err = tableOf(job).Describe(l.Context())
	must.OK(l, err)
	job.Plan.OutputTable.Columns = []*workpb.LakeField{{Name: "v", Type: "VARCHAR"}}
	if job.GetSpec().GetFollow() == nil {
		job.Plan.SinkMarker, err = tableOf(job).Mark(l.Context())
		must.OK(l, err)
	}
	return job
}

// write runs a winning attempt that writes the given number of rows, and a losing attempt. It returns the commit
// list.
func (l lab) write(job *workpb.JobContext, rows int) *workpb.CommitList {
	l.Helper()
	file := &workpb.OutputFile{}
	for _, attempt := range []string{"loser", "winner"} {
		w, err := tableOf(job).Begin(l.Context(), "w", attempt, nil)
		must.OK(l, err)
		must.OK(l, w.WriteRecords(sinktest.Texts(make([]string, rows)...).Records[0]))
		out, err := w.Finish()
		must.OK(l, err)
		frames, err := output.Open(l.Context(), nil, out)
		must.OK(l, err)
		must.OK(l, protodelim.UnmarshalFrom(bufio.NewReader(frames.Bytes()), file))
	}
	list, err := tableOf(job).List(l.Context(), []*workpb.OutputFile{file})
	must.OK(l, err)
	return list
}

func (l lab) run(job *workpb.JobContext, rows int) {
	l.Helper()
	list := l.write(l.plan(job), rows)
	must.OK(l, tableOf(job).Place(l.Context(), list))
}

// want checks the number of rows in each of the table's files. It also checks that the folder has no staged files.
// The argument others is the expected number of data files that the table doesn't use.
func (l lab) want(others int, rows ...int64) {
	l.Helper()
	t := tableOf(l.job("reader", 0))
	s, err := t.current(l.Context())
	must.OK(l, err)
	_, files, err := t.split(l.Context(), s, nil)
	must.OK(l, err)
	var got []int64
	for _, file := range files {
		opened, err := lake.In(nil).Open(l.Context(), file.Path)
		must.OK(l, err)
		must.OK(l, opened.Close())
		got = append(got, file.Rows)
	}
	all := 0
	must.OK(l, t.data().Walk(l.Context(), func(name string, _ time.Time) {
		if strings.HasSuffix(name, sink.TableExtension) {
			all++
		}
	}))
	if slices.Sort(got); !slices.Equal(got, rows) || all-len(files) != others || sink.HasStaging(l.Context(), l.folder) {
		l.Fatalf("the files have %v rows, beside %d others (staged: %v), want %v and %d", got, all-len(files), sink.HasStaging(l.Context(), l.folder), rows, others)
	}
}

// interrupted wraps a table's log, and calls a function instead of committing.
type interrupted struct {
	lake.Committer
	commit func(do func() error) error
}

func (i interrupted) Commit(ctx context.Context, c *lake.Change) error {
	return i.commit(func() error { return i.Committer.Commit(ctx, c) })
}

func (l lab) interrupt(job *workpb.JobContext, commit func(do func() error) error) *Table {
	t := tableOf(job)
	must.OK(l, t.open())
	t.log = interrupted{t.log, commit}
	return t
}

// discard calls Discard without a plan, as happens when the journal of an expired run is cleaned up.
func (l lab) discard(job *workpb.JobContext) {
	l.Helper()
	must.OK(l, tableOf(&workpb.JobContext{JobId: job.GetJobId(), RetryNumber: job.GetRetryNumber(), Spec: job.GetSpec()}).Discard(l.Context()))
}

const (
	appends    = pb.IfExists_IF_EXISTS_APPEND
	overwrites = pb.IfExists_IF_EXISTS_OVERWRITE
)

func TestDiscardRemovesOnlyFilesThatNoCommitNames(t *testing.T) {
	everywhere(t, func(l lab) {
		ctx := l.Context()
		first := l.plan(l.job("first", 0))
		list := l.write(first, 1)
		for range 2 {
			must.OK(l, tableOf(first).Place(ctx, list))
			l.want(0, 1)
		}

		early := l.plan(l.job("early", appends))
		list = l.write(early, 2)
		l.discard(early)
		l.fails(tableOf(early).Place(ctx, list), "does not see the marker")
		l.discard(early)
		l.want(0, 1)

		slow := l.plan(l.job("slow", appends))
		l.fails(l.interrupt(slow, func(commit func() error) error { l.discard(slow); return commit() }).Place(ctx, l.write(slow, 3)), "given up")
		l.want(0, 1)

		fast := l.plan(l.job("fast", appends))
		must.OK(l, l.interrupt(fast, func(commit func() error) error { defer l.discard(fast); return commit() }).Place(ctx, l.write(fast, 4)))
		l.want(0, 1, 4)

		unanswered := l.plan(l.job("unanswered", appends))
		must.OK(l, l.interrupt(unanswered, func(commit func() error) error { return errors.Join(commit(), fs.ErrClosed) }).Place(ctx, l.write(unanswered, 5)))
		l.want(0, 1, 4, 5)
		l.fails(tableOf(l.job("unanswered", appends)).Check(ctx), "would double them")
	})
}

func TestADiscardedJobAddsNothingToALaterTable(t *testing.T) {
	l := lab{t, t.TempDir()}
	frozen := l.plan(l.job("frozen", appends))
	to := l.interrupt(frozen, func(commit func() error) error {
		l.discard(frozen)
		l.run(l.job("again", appends), 2)
		return commit()
	})
	l.fails(to.Place(l.Context(), l.write(frozen, 1)), "does not see the marker")
	l.want(1, 2)
}

// unreachable wraps a table's log. It makes one commit, and then stops answering.
type unreachable struct{ lake.Committer }

func (unreachable) Committed(context.Context, string) (int64, error) { return 0, fs.ErrClosed }

func TestACommitInDoubtSaysSo(t *testing.T) {
	l := lab{t, t.TempDir()}
	job := l.plan(l.job("job", 0))
	to := tableOf(job)
	must.OK(l, to.open())
	to.log = unreachable{to.log}
	l.fails(to.Place(l.Context(), l.write(job, 1)), "may have the job's rows")
}

func TestAnOverwriteFailsAfterAnotherWritersCommit(t *testing.T) {
	everywhere(t, func(l lab) {
		l.run(l.job("first", 0), 1)
		refused, _ := errors.AsType[*processor.Failure](tableOf(l.job("second", 0)).Check(l.Context()))
		if refused == nil || !note.DeltaNotEmpty.Caused(refused.Detail) {
			l.Errorf("a table with rows: %v", refused)
		}
		late := l.plan(l.job("late", overwrites))
		l.run(l.job("between", appends), 2)
		l.fails(tableOf(late).Place(l.Context(), l.write(late, 3)), "another writer")
		l.discard(late)
		l.want(0, 1, 2)
		l.run(l.job("again", overwrites), 4)
		l.want(2, 4)
	})
}

func TestARetryReplacesOnlyItsOwnFiles(t *testing.T) {
	l := lab{t, t.TempDir()}
	retry := func(number uint32) *workpb.JobContext {
		job := l.job("job", appends)
		job.RetryNumber, job.RepairMode, job.EarlierCommits = number, workpb.RepairMode_REPAIR_MODE_REPLACE, []*workpb.Commit{{RetryNumber: number - 1, FileCount: 1}}
		return job
	}
	l.run(l.job("job", appends), 1)
	l.run(l.job("job-other", appends), 2)
	l.run(retry(1), 3)
	l.want(1, 2, 3)
	l.run(l.job("compaction", overwrites), 5)
	l.fails(tableOf(retry(2)).Check(l.Context()), "has 0 of the job's 1 files")
}

func TestTheLogDecidesOnBookmarks(t *testing.T) {
	everywhere(t, func(l lab) {
		ctx, to := l.Context(), l.sink(0)
		sinkOf := func(job *workpb.JobContext) sink.Sink { return tableOf(job) }
		own, other := sink.Bookmarks{Store: store.NewMemory(), SinkOf: sinkOf}, sink.Bookmarks{Store: store.NewMemory(), SinkOf: sinkOf}
		begin := func(b sink.Bookmarks, rows int) (*workpb.JobContext, []byte) {
			job, err := sinktest.Incremental(ctx, b, to)
			must.OK(l, err)
			list, err := proto.Marshal(l.write(l.plan(job), rows))
			must.OK(l, err)
			return job, list
		}
		wantNext := func(b sink.Bookmarks, want string) {
			l.Helper()
			if got := sinktest.Next(ctx, b, to); got != want {
				l.Fatalf("the next commit is %s, want %s", got, want)
			}
		}
		job, list := begin(own, 1)
		conflictingJob, conflictingList := begin(other, 2)
		must.OK(l, sinktest.Commit(ctx, own, job, list))
		l.fails(sinktest.Commit(ctx, other, conflictingJob, conflictingList), "")
		l.want(0, 1)
		wantNext(own, "2")
		wantNext(other, "bookmark_lost")

		// The next job is planned just before this job commits to the table's log, and so preempts the commit.
		job, list = begin(own, 3)
		slow := own
		slow.SinkOf = func(job *workpb.JobContext) sink.Sink {
			return l.interrupt(job, func(commit func() error) error { wantNext(own, "2"); return commit() })
		}
		l.fails(sinktest.Commit(ctx, slow, job, list), "")
		l.want(0, 1)

		// The next job's planner finds a commit that is in the table's log, but is not yet recorded as done in the
		// store.
		job, list = begin(own, 4)
		slow.SinkOf = func(job *workpb.JobContext) sink.Sink {
			return l.interrupt(job, func(commit func() error) error { defer wantNext(own, "3"); return commit() })
		}
		must.OK(l, sinktest.Commit(ctx, slow, job, list))
		l.want(0, 1, 4)

		l.run(l.job("plain", overwrites), 5)
		wantNext(own, "output_unmarked")
	})
}

// wantPlanWarns plans an incremental job that copies another table, and expects a note.
func (l lab) wantPlanWarns(bookmarks store.Store, kind *note.Kind) {
	input := lab{l.T, l.TempDir()}
	input.run(input.job("input", 0), 1)
	spec := &pb.JobSpec{
		Source: &pb.Source{Files: []string{input.folder}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}},
		Sink: l.sink(0), Incremental: true,
	}
	plan, err := planner.Plan(l.Context(), &workpb.JobContext{JobId: "next", Spec: spec}, planner.Deps{Store: bookmarks, Threads: 1})
	must.OK(l, err)
	if !slices.ContainsFunc(plan.GetNotes(), kind.Is) {
		l.Errorf("the plan has the notes %v, want %s", plan.GetNotes(), kind.Name)
	}
}

// In each case, another program commits after an incremental job. OWN stands for the job's only file.
func TestARefilledTableIsNoticed(t *testing.T) {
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
		l := lab{t, t.TempDir()}
		b := sink.Bookmarks{Store: store.NewMemory(), SinkOf: func(job *workpb.JobContext) sink.Sink { return tableOf(job) }}
		job, err := sinktest.Incremental(t.Context(), b, l.sink(0))
		must.OK(l, err)
		list := l.write(l.plan(job), 1)
		encoded, err := proto.Marshal(list)
		must.OK(l, errors.Join(err, sinktest.Commit(t.Context(), b, job, encoded)))
		for i, text := range c.commits {
			text = strings.ReplaceAll(text, "OWN", list.GetFiles()[0].GetName())
			must.OK(l, os.WriteFile(filepath.Join(l.folder, "_delta_log", fmt.Sprintf("%020d.json", i+1)), []byte(text), 0o644))
		}
		if got := sinktest.Next(t.Context(), b, l.sink(0)); got != c.want {
			t.Errorf("after %s: got %s, want %s", c.commits, got, c.want)
		}
		if c.want == "table_refilled" && duckdb.Built {
			l.wantPlanWarns(b.Store, note.TableRefilled)
		}
	}
}

func TestAStreamLogsEachEpochOnce(t *testing.T) {
	everywhere(t, func(l lab) {
		ctx, job := l.Context(), l.job("stream", 0)
		job.Spec.Follow = &pb.Follow{}
		l.plan(job)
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
			dying := l.interrupt(job, stop)
			_, err := dying.Fence(ctx)
			must.OK(l, err)
			l.fails(dying.Commit(ctx, sinktest.Texts(make([]string, i+1)...), fmt.Append(nil, i)), "closed")
			wantOffsets(tableOf(job), fmt.Sprint(i))
		}
		frozen, next := tableOf(job), tableOf(job)
		wantOffsets(frozen, "1")
		wantOffsets(next, "1")
		l.fails(frozen.Commit(ctx, sinktest.Texts("frozen"), []byte("2")), "taken over")
		must.OK(l, next.Commit(ctx, &sink.Results{}, []byte("2")))
		l.want(0, 1, 2)
		if s, err := next.current(ctx); err != nil || s.Version != 1 {
			l.Errorf("two epochs with rows have made the version %v: %v", s, err)
		}
		sinktest.LargeOffsets(l.T, func() sink.Sink { return tableOf(job) })
	})
}

func TestAStreamsLastEpochMustFitTheTable(t *testing.T) {
	l := lab{t, t.TempDir()}
	job := l.job("stream", 0)
	job.Spec.Follow = &pb.Follow{}
	dying := l.interrupt(l.plan(job), func(func() error) error { return fs.ErrClosed })
	_, err := dying.Fence(l.Context())
	must.OK(l, err)
	l.fails(dying.Commit(l.Context(), sinktest.Texts("a"), []byte("1")), "closed")
	for _, other := range []*workpb.LakeField{{Name: "renamed", Type: "VARCHAR"}, {Name: "v", Type: "BIGINT"}} {
		job.Plan.OutputTable.Columns = []*workpb.LakeField{other}
		_, err = tableOf(job).Fence(l.Context())
		l.fails(err, "has changed the columns")
	}
	job.Plan.OutputTable.Columns = []*workpb.LakeField{{Name: "v", Type: "VARCHAR"}, {Name: "added", Type: "BIGINT"}}
	_, err = tableOf(job).Fence(l.Context())
	must.OK(l, err)
	l.want(0, 1)
}

func TestAStreamIsRefusedAfterARestore(t *testing.T) {
	l := lab{t, t.TempDir()}
	l.run(l.job("first", 0), 1)
	job := l.job("stream", appends)
	job.Spec.Follow = &pb.Follow{}
	s := tableOf(l.plan(job))
	_, err := s.Fence(l.Context())
	must.OK(l, errors.Join(err, s.Commit(l.Context(), sinktest.Texts("a"), []byte("1"))))
	restore := `{"commitInfo":{"operation":"RESTORE","operationParameters":{"version":0}}}`
	must.OK(l, os.WriteFile(filepath.Join(l.folder, "_delta_log", fmt.Sprintf("%020d.json", 2)), []byte(restore), 0o644))
	_, err = tableOf(job).Fence(l.Context())
	l.fails(err, "was set back")
}

func TestAStreamWithoutItsProgressIsRefused(t *testing.T) {
	l := lab{t, t.TempDir()}
	job := l.job("stream", 0)
	job.Spec.Follow = &pb.Follow{}
	s := tableOf(l.plan(job))
	_, err := s.Fence(l.Context())
	must.OK(l, errors.Join(err, s.Commit(l.Context(), sinktest.Texts("a"), []byte("1")), os.RemoveAll(filepath.Join(l.folder, "_progress-stream"))))
	_, err = tableOf(job).Fence(l.Context())
	l.fails(err, "lacks the stream's last commits")
}

package postgres

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
)

func newBookmarks() sink.BookmarkCommitter {
	return sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: func(job *workpb.JobContext) sink.Sink { return NewTableSink(nil, job) }}
}

// stageIncrementalJob stages a row for an incremental job, and returns a function that commits the job.
func stageIncrementalJob(t *testing.T, b sink.BookmarkCommitter, db *TableSink, value string) func() error {
	job, err := sinktest.PlanIncrementalJob(t.Context(), b, &pb.Sink{Postgres: db.spec})
	must.OK(t, err)
	job.Plan.SinkMarker, err = NewTableSink(nil, job).CreateStaging(t.Context())
	must.OK(t, err)
	list, err := stageRows(t, NewTableSink(nil, job), value)
	must.OK(t, err)
	encoded, err := proto.Marshal(list)
	must.OK(t, err)
	return func() error { return sinktest.ApplyCommit(t.Context(), b, job, encoded) }
}

func testBookmarkDetectsTableChanges(t *testing.T, db *TableSink) {
	for _, c := range []struct {
		sql  string
		job  pb.IfExists // the mode of an ordinary job that runs afterwards, if any
		want string
	}{
		{"VACUUM FULL t", 0, "2"},
		{"UPDATE t SET v = 'b'", pb.IfExists_IF_EXISTS_APPEND, "2"},
		{"ALTER TABLE t ALTER v TYPE char(9)", 0, "2"},
		{"DROP TABLE t", 0, "1"},
		{"DELETE FROM t", 0, "table_emptied"},
		{"DELETE FROM t", pb.IfExists_IF_EXISTS_APPEND, "table_emptied"},
		{"TRUNCATE t; INSERT INTO t VALUES ('b')", 0, "table_emptied"},
		{"DELETE FROM t; INSERT INTO t VALUES ('b'); SELECT pg_stat_force_next_flush()", 0, "table_refilled"},
		{"INSERT INTO t VALUES ('b'); DELETE FROM t WHERE v = 'b'; SELECT pg_stat_force_next_flush()", 0, "2"},
		{"DROP TABLE t; CREATE TABLE t AS SELECT 'b' AS v", 0, "table_emptied"},
		{"SELECT", pb.IfExists_IF_EXISTS_OVERWRITE, "output_unmarked"},
	} {
		queryStrings(t, db, "DROP TABLE IF EXISTS t")
		b := newBookmarks()
		must.OK(t, stageIncrementalJob(t, b, db, "a")())
		must.OK(t, db.execf(t.Context(), "%s", c.sql))
		if c.job != 0 {
			other := newPlannedSink(t, &pb.PostgresSink{Url: db.spec.Url, Table: "t", IfExists: c.job}, "ordinary")
			list, err := stageRows(t, other, "c")
			must.OK(t, err)
			must.OK(t, other.ApplyCommit(t.Context(), list))
		}
		if got := sinktest.NextCommitOrNoteKind(t.Context(), b, &pb.Sink{Postgres: &pb.PostgresSink{Url: db.spec.Url, Table: "public.T"}}); got != c.want {
			t.Errorf("%v: got %s", c, got)
		}
	}
}

// If the table refuses a commit's rows, later jobs are not blocked. Once a later job has begun, the refused job
// can no longer commit. Neither can a job that uses another store, once the later job has committed.
func testRejectsStaleBookmarkCommits(t *testing.T, db *TableSink) {
	queryStrings(t, db, "DROP TABLE IF EXISTS "+bookmarkMarkersTable)
	queryStrings(t, db, "CREATE TABLE t (v text CONSTRAINT good CHECK (v <> 'bad'))")
	b := newBookmarks()
	refused, conflictingJob := stageIncrementalJob(t, b, db, "bad"), stageIncrementalJob(t, newBookmarks(), db, "rival")
	wantError(t, refused(), "good")
	queryStrings(t, db, "ALTER TABLE t DROP CONSTRAINT good")
	first := stageIncrementalJob(t, b, db, "a")
	wantError(t, refused(), "another job")
	must.OK(t, first())
	wantError(t, conflictingJob(), "another job")
	must.OK(t, stageIncrementalJob(t, b, db, "b")())
	must.OK(t, first())
	if got := fmt.Sprint(queryStrings(t, db, "TABLE t ORDER BY v")); got != "[a b]" {
		t.Errorf("got %s", got)
	}
}

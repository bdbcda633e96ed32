package postgres

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// newPlannedSink returns the sink of a job that has been planned.
func newPlannedSink(t *testing.T, to *pb.PostgresSink, id string) *TableSink {
	return planJob(t, newJobContext(to, id))
}

func newJobContext(to *pb.PostgresSink, id string) *workpb.JobContext {
	return &workpb.JobContext{JobId: id, Spec: &pb.JobSpec{TimeZone: "Europe/Vienna", Sink: &pb.Sink{Postgres: to}}}
}

func newTestSink(to *pb.PostgresSink, id string) *TableSink {
	return NewTableSink(nil, newJobContext(to, id))
}

func planJob(t *testing.T, job *workpb.JobContext) *TableSink {
	marker, err := NewTableSink(nil, job).CreateStaging(t.Context())
	must.OK(t, err)
	job.Plan = &workpb.Plan{SinkMarker: marker}
	return NewTableSink(nil, job)
}

// stageRows runs an attempt, and returns the commit list for a job in which that attempt is the only accepted one.
func stageRows(t *testing.T, table *TableSink, values ...string) (*workpb.CommitList, error) {
	w, err := table.Begin(t.Context(), "w", "", nil)
	must.OK(t, err)
	defer w.Abandon()
	if err = w.WriteRecords(textResults(values...).Records[0]); err == nil {
		_, err = w.Finish()
	}
	return &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: fmt.Sprintf(attemptAndRowCountFormat, w.(*stagingWriter).attemptID, len(values))}}}, err
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

// This test covers races within and between jobs. Attempts lose, freeze or arrive late, and commits run
// concurrently or after a later job's commit.
func testRacingCommitsWriteOnce(t *testing.T, db *TableSink) {
	db.spec.IfExists = pb.IfExists_IF_EXISTS_OVERWRITE
	table := newPlannedSink(t, db.spec, "job-1")
	_, err := stageRows(t, table, "lost")
	must.OK(t, err)
	list, err := stageRows(t, table, "a", "b")
	must.OK(t, err)
	frozen, err := table.openSession(t.Context(), 0)
	must.OK(t, err)
	defer frozen.Close()
	must.OK(t, frozen.execf(t.Context(), "BEGIN; INSERT INTO %s DEFAULT VALUES", table.stagingTable))
	var commits errgroup.Group
	for range 3 {
		commits.Go(func() error { return table.ApplyCommit(t.Context(), list) })
	}
	must.OK(t, commits.Wait())
	_, err = stageRows(t, table, "late")
	wantError(t, err, "is gone")

	db.spec.IfExists = pb.IfExists_IF_EXISTS_APPEND
	next := newPlannedSink(t, db.spec, "job-1") // reuse the ID, because different clusters can assign the same job ID
	nextList, err := stageRows(t, next, "c")
	must.OK(t, err)
	must.OK(t, next.ApplyCommit(t.Context(), nextList))
	must.OK(t, table.ApplyCommit(t.Context(), list))
	if got := fmt.Sprint(queryStrings(t, db, "TABLE t ORDER BY v")); got != "[a b c]" {
		t.Errorf("got %s", got)
	}
}

// A commit fails if rows were added to the table meanwhile, or if staged rows are gone.
func testCommitFailsIfTablesChanged(t *testing.T, db *TableSink) {
	table := newPlannedSink(t, db.spec, "job-2")
	list, err := stageRows(t, table, "a", "b")
	must.OK(t, err)
	queryStrings(t, db, "CREATE TABLE t AS SELECT 'other' AS v")
	if failed, ok := errors.AsType[*processor.Failure](table.ApplyCommit(t.Context(), list)); !ok || !note.TableNotEmpty.Caused(failed.Detail) {
		t.Errorf("a commit to a table with rows: %v", failed)
	}
	queryStrings(t, db, "ALTER TABLE t ALTER v TYPE char(9)")
	wantError(t, table.ApplyCommit(t.Context(), list), "has changed while the job ran")
	queryStrings(t, db, "DELETE FROM "+table.stagingTable+" WHERE v = 'a'")
	wantError(t, table.ApplyCommit(t.Context(), list), "workers wrote 2")
	must.OK(t, table.Discard(t.Context()))
	wantError(t, table.ApplyCommit(t.Context(), list), "is gone")
}

// A row with NULL in its key is refused if the table has an ordinary unique index. Such an index treats NULLs as
// distinct, so each job or epoch would add the row again.
func testRejectsNullKeys(t *testing.T, db *TableSink) {
	db.spec.Key = []string{"v"}
	queryStrings(t, db, "CREATE TABLE t (v text UNIQUE)")
	null, _, err := array.RecordFromJSON(memory.DefaultAllocator, textResults().Records[0].Schema(), strings.NewReader(`[{"v": null}]`))
	must.OK(t, err)
	w, err := newPlannedSink(t, db.spec, "job-3").Begin(t.Context(), "w", "", nil)
	must.OK(t, err)
	must.OK(t, w.WriteRecords(null))
	_, err = w.Finish()
	wantError(t, err, "NULL in its key")
	queryStrings(t, db, "INSERT INTO t VALUES (NULL)")
	if found, err := db.mayUpdateOtherWritersRows(t.Context(), &db.sinkSession, []column{{Name: "v"}}, "t", commitReceipt{}); !found {
		t.Errorf("another writer's row with a NULL in its key is not found: %v", err)
	}
	queryStrings(t, db, "TRUNCATE t")

	rejected := collectRejects(db)
	for range 2 {
		must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: append(textResults("a").Records, null)}, nil))
	}
	if got := fmt.Sprint(queryStrings(t, db, "SELECT coalesce(v, 'null') FROM t"), len(*rejected)); got != "[a] 2" {
		t.Errorf("the stream's rows and dead letters: %s", got)
	}
}

// Jobs and streams write lists to array columns.
func testWritesListsAsArrays(t *testing.T, db *TableSink) {
	queryStrings(t, db, "CREATE TABLE t (grid int[], words text[], j jsonb)")
	words := arrow.ListOf(arrow.BinaryTypes.String)
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "words", Type: words}, {Name: "j", Type: words},
		{Name: "grid", Type: arrow.ListOf(arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Int64))},
	}, nil)
	const rows = `{"grid":[[1,2],[3,null]],"words":["a\"\\,{\t\n","","NULL",null],"j":["x"]},{"grid":null,"words":[],"j":null}`
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"words":["cut"],"grid":[[0,0]]},`+rows+"]"))
	must.OK(t, err)
	batch = batch.NewSlice(1, 3)
	table, list := newPlannedSink(t, db.spec, "job-6"), &workpb.CommitList{}
	for range 2 { // only the first attempt adds the staging table's columns
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		must.OK(t, w.WriteRecords(batch))
		_, err = w.Finish()
		must.OK(t, err)
		list.Files = []*workpb.OutputFile{{Aside: fmt.Sprintf(attemptAndRowCountFormat, w.(*stagingWriter).attemptID, 2)}}
	}
	must.OK(t, table.ApplyCommit(t.Context(), list))
	must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{batch}}, nil))
	if got := strings.Join(queryStrings(t, db, "SELECT to_json(t)::text FROM t ORDER BY ctid"), ","); got != rows+","+rows {
		t.Errorf("got %s", got)
	}
}

func testHidesStagedRowsFromOthers(t *testing.T, db *TableSink) {
	must.OK(t, db.execf(t.Context(), "CREATE ROLE guest; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO guest"))
	table := newPlannedSink(t, db.spec, "job-4")
	_, err := stageRows(t, table, "secret")
	must.OK(t, err)
	queryStrings(t, db, "SET ROLE guest")
	if got := queryStrings(t, db, "SELECT v FROM "+table.stagingTable); len(got) > 0 {
		t.Errorf("another user reads %s", got)
	}
}

// Names and values arrive intact even if the database connection would default to an encoding other than UTF-8.
func testOverridesClientEncoding(t *testing.T, db *TableSink) {
	t.Setenv("PGOPTIONS", "-c client_encoding=LATIN1")
	table := newPlannedSink(t, &pb.PostgresSink{Url: db.spec.GetUrl(), Table: "größe"}, "job-5")
	list, err := stageRows(t, table, "ü")
	must.OK(t, err)
	must.OK(t, table.ApplyCommit(t.Context(), list))
	if got := fmt.Sprint(queryStrings(t, db, `TABLE "größe"`)); got != "[ü]" {
		t.Errorf("got %s", got)
	}
}

// Names of tables, columns and keys can't break out of their quotes.
func testQuotesHostileNames(t *testing.T, db *TableSink) {
	for i, name := range []string{`x"; DROP TABLE t; --`, `x'); DROP TABLE t; --`, `x\"; $1 %s %[2]d $$`, "x\n/* \\"} {
		table := newPlannedSink(t, &pb.PostgresSink{Url: db.spec.GetUrl(), Table: name, Key: []string{name}}, fmt.Sprint("hostile-", i))
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		schema := arrow.NewSchema([]arrow.Field{{Name: name, Type: arrow.BinaryTypes.String}}, nil)
		must.OK(t, w.WriteRecords(array.NewRecordBatch(schema, textResults(name).Records[0].Columns(), 1)))
		_, err = w.Finish()
		must.OK(t, err)
		must.OK(t, table.ApplyCommit(t.Context(), &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: fmt.Sprintf(attemptAndRowCountFormat, w.(*stagingWriter).attemptID, 1)}}}))
		if got := queryStrings(t, db, "SELECT "+quoteIdentifier(name)+" FROM "+quoteIdentifier(name)); fmt.Sprint(got) != "["+name+"]" {
			t.Errorf("%q has %q", name, got)
		}
	}
}

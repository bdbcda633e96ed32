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

// planned returns the table of a job that has been planned.
func planned(t *testing.T, to *pb.PostgresSink, id string) *Table { return plan(t, jobOf(to, id)) }

func jobOf(to *pb.PostgresSink, id string) *workpb.JobContext {
	return &workpb.JobContext{JobId: id, Spec: &pb.JobSpec{TimeZone: "Europe/Vienna", Sink: &pb.Sink{Postgres: to}}}
}

func tableOf(to *pb.PostgresSink, id string) *Table { return NewTable(nil, jobOf(to, id)) }

func plan(t *testing.T, job *workpb.JobContext) *Table {
	marker, err := NewTable(nil, job).Mark(t.Context())
	must.OK(t, err)
	job.Plan = &workpb.Plan{SinkMarker: marker}
	return NewTable(nil, job)
}

// stage runs an attempt, and returns the commit list for a job in which that attempt is the only winner.
func stage(t *testing.T, table *Table, values ...string) (*workpb.CommitList, error) {
	w, err := table.Begin(t.Context(), "w", "", nil)
	must.OK(t, err)
	defer w.Abandon()
	if err = w.WriteRecords(texts(values...).Records[0]); err == nil {
		_, err = w.Finish()
	}
	return &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: fmt.Sprintf(stagedName, w.(*writer).attempt, len(values))}}}, err
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

// This test covers races within and between jobs. Attempts lose, freeze or arrive late, and commits run
// concurrently or after a later job's commit.
func racesOfJobs(t *testing.T, db *Table) {
	db.to.IfExists = pb.IfExists_IF_EXISTS_OVERWRITE
	table := planned(t, db.to, "job-1")
	_, err := stage(t, table, "lost")
	must.OK(t, err)
	list, err := stage(t, table, "a", "b")
	must.OK(t, err)
	frozen, err := table.open(t.Context(), 0)
	must.OK(t, err)
	defer frozen.Close()
	must.OK(t, frozen.exec(t.Context(), "BEGIN; INSERT INTO %s DEFAULT VALUES", table.staging))
	var commits errgroup.Group
	for range 3 {
		commits.Go(func() error { return table.Place(t.Context(), list) })
	}
	must.OK(t, commits.Wait())
	_, err = stage(t, table, "late")
	wantError(t, err, "is gone")

	db.to.IfExists = pb.IfExists_IF_EXISTS_APPEND
	next := planned(t, db.to, "job-1") // reuse the ID, because different clusters can assign the same job ID
	nextList, err := stage(t, next, "c")
	must.OK(t, err)
	must.OK(t, next.Place(t.Context(), nextList))
	must.OK(t, table.Place(t.Context(), list))
	if got := fmt.Sprint(query(t, db, "TABLE t ORDER BY v")); got != "[a b c]" {
		t.Errorf("got %s", got)
	}
}

// A commit fails if rows were added to the table meanwhile, or if staged rows are gone.
func refusedCommits(t *testing.T, db *Table) {
	table := planned(t, db.to, "job-2")
	list, err := stage(t, table, "a", "b")
	must.OK(t, err)
	query(t, db, "CREATE TABLE t AS SELECT 'other' AS v")
	if failed, ok := errors.AsType[*processor.Failure](table.Place(t.Context(), list)); !ok || !note.TableNotEmpty.Caused(failed.Detail) {
		t.Errorf("a commit to a table with rows: %v", failed)
	}
	query(t, db, "ALTER TABLE t ALTER v TYPE char(9)")
	wantError(t, table.Place(t.Context(), list), "has changed while the job ran")
	query(t, db, "DELETE FROM "+table.staging+" WHERE v = 'a'")
	wantError(t, table.Place(t.Context(), list), "workers wrote 2")
	must.OK(t, table.Discard(t.Context()))
	wantError(t, table.Place(t.Context(), list), "is gone")
}

// A row with NULL in its key is refused if the table has an ordinary unique index. Such an index treats NULLs as
// distinct, so each job or epoch would add the row again.
func nullKeys(t *testing.T, db *Table) {
	db.to.Key = []string{"v"}
	query(t, db, "CREATE TABLE t (v text UNIQUE)")
	null, _, err := array.RecordFromJSON(memory.DefaultAllocator, texts().Records[0].Schema(), strings.NewReader(`[{"v": null}]`))
	must.OK(t, err)
	w, err := planned(t, db.to, "job-3").Begin(t.Context(), "w", "", nil)
	must.OK(t, err)
	must.OK(t, w.WriteRecords(null))
	_, err = w.Finish()
	wantError(t, err, "NULL in its key")
	query(t, db, "INSERT INTO t VALUES (NULL)")
	if found, err := db.mayUpdateOthers(t.Context(), &db.session, []column{{Name: "v"}}, "t", receipt{}); !found {
		t.Errorf("another writer's row with a NULL in its key is not found: %v", err)
	}
	query(t, db, "TRUNCATE t")

	rejected := collectRejects(db)
	for range 2 {
		must.OK(t, db.Commit(t.Context(), &sink.Results{Records: append(texts("a").Records, null)}, nil))
	}
	if got := fmt.Sprint(query(t, db, "SELECT coalesce(v, 'null') FROM t"), len(*rejected)); got != "[a] 2" {
		t.Errorf("the stream's rows and dead letters: %s", got)
	}
}

// Jobs and streams write lists to array columns.
func arrays(t *testing.T, db *Table) {
	query(t, db, "CREATE TABLE t (grid int[], words text[], j jsonb)")
	words := arrow.ListOf(arrow.BinaryTypes.String)
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "words", Type: words}, {Name: "j", Type: words},
		{Name: "grid", Type: arrow.ListOf(arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Int64))},
	}, nil)
	const rows = `{"grid":[[1,2],[3,null]],"words":["a\"\\,{\t\n","","NULL",null],"j":["x"]},{"grid":null,"words":[],"j":null}`
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"words":["cut"],"grid":[[0,0]]},`+rows+"]"))
	must.OK(t, err)
	batch = batch.NewSlice(1, 3)
	table, list := planned(t, db.to, "job-6"), &workpb.CommitList{}
	for range 2 { // only the first attempt adds the staging table's columns
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		must.OK(t, w.WriteRecords(batch))
		_, err = w.Finish()
		must.OK(t, err)
		list.Files = []*workpb.OutputFile{{Aside: fmt.Sprintf(stagedName, w.(*writer).attempt, 2)}}
	}
	must.OK(t, table.Place(t.Context(), list))
	must.OK(t, db.Commit(t.Context(), &sink.Results{Records: []arrow.RecordBatch{batch}}, nil))
	if got := strings.Join(query(t, db, "SELECT to_json(t)::text FROM t ORDER BY ctid"), ","); got != rows+","+rows {
		t.Errorf("got %s", got)
	}
}

func privateStaging(t *testing.T, db *Table) {
	must.OK(t, db.exec(t.Context(), "CREATE ROLE guest; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO guest"))
	table := planned(t, db.to, "job-4")
	_, err := stage(t, table, "secret")
	must.OK(t, err)
	query(t, db, "SET ROLE guest")
	if got := query(t, db, "SELECT v FROM "+table.staging); len(got) > 0 {
		t.Errorf("another user reads %s", got)
	}
}

// Names and values arrive intact even if the database connection would default to an encoding other than UTF-8.
func otherEncoding(t *testing.T, db *Table) {
	t.Setenv("PGOPTIONS", "-c client_encoding=LATIN1")
	table := planned(t, &pb.PostgresSink{Url: db.to.GetUrl(), Table: "größe"}, "job-5")
	list, err := stage(t, table, "ü")
	must.OK(t, err)
	must.OK(t, table.Place(t.Context(), list))
	if got := fmt.Sprint(query(t, db, `TABLE "größe"`)); got != "[ü]" {
		t.Errorf("got %s", got)
	}
}

// Names of tables, columns and keys can't break out of their quotes.
func hostileNames(t *testing.T, db *Table) {
	for i, name := range []string{`x"; DROP TABLE t; --`, `x'); DROP TABLE t; --`, `x\"; $1 %s %[2]d $$`, "x\n/* \\"} {
		table := planned(t, &pb.PostgresSink{Url: db.to.GetUrl(), Table: name, Key: []string{name}}, fmt.Sprint("hostile-", i))
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		schema := arrow.NewSchema([]arrow.Field{{Name: name, Type: arrow.BinaryTypes.String}}, nil)
		must.OK(t, w.WriteRecords(array.NewRecordBatch(schema, texts(name).Records[0].Columns(), 1)))
		_, err = w.Finish()
		must.OK(t, err)
		must.OK(t, table.Place(t.Context(), &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: fmt.Sprintf(stagedName, w.(*writer).attempt, 1)}}}))
		if got := query(t, db, "SELECT "+quote(name)+" FROM "+quote(name)); fmt.Sprint(got) != "["+name+"]" {
			t.Errorf("%q has %q", name, got)
		}
	}
}

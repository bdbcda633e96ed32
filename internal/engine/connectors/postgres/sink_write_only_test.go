package postgres

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// singleRowBatch returns a batch with the given columns and one row, which is written as a JSON object.
func singleRowBatch(t *testing.T, row string, fields ...arrow.Field) arrow.RecordBatch {
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, arrow.NewSchema(fields, nil), strings.NewReader("["+row+"]"))
	must.OK(t, err)
	return batch
}

// runJob plans a job whose result is one batch, writes that batch and commits it.
func runJob(t *testing.T, rules *netpolicy.Rules, job *workpb.JobContext, batch arrow.RecordBatch) error {
	table := planJob(t, job)
	table.networkRules = rules
	defer func() { must.OK(t, table.Discard(t.Context())) }()
	w, err := table.Begin(t.Context(), "w", "", nil)
	must.OK(t, err)
	defer w.Abandon()
	must.OK(t, w.WriteRecords(batch))
	if _, err := w.Finish(); err != nil {
		return err
	}
	staged := &workpb.OutputFile{Aside: fmt.Sprintf(attemptAndRowCountFormat, w.(*stagingWriter).attemptID, batch.NumRows())}
	return table.ApplyCommit(t.Context(), &workpb.CommitList{Files: []*workpb.OutputFile{staged}})
}

// runStream commits one batch as an epoch of a stream. The function reject receives the dead letters.
func runStream(t *testing.T, rules *netpolicy.Rules, job *workpb.JobContext, batch arrow.RecordBatch, reject func(*processor.BadRecord) error) error {
	table := NewTableSink(rules, job)
	defer table.Close()
	table.OnReject(reject)
	_, err := table.Fence(t.Context())
	must.OK(t, err)
	return table.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{batch}}, nil)
}

// rulesFor returns rules that allow the test's server, with a suffix such as ?read=true.
func rulesFor(t *testing.T, db *TableSink, suffix string) *netpolicy.Rules {
	rules, err := netpolicy.ParseRules([]string{fmt.Sprint("127.0.0.1:", db.conn.Config().Port, suffix), "other:5432"})
	must.OK(t, err)
	return rules
}

// A refused upsert shows the stored row only to a job that may read it.
func testWriteOnlyHidesStoredRows(t *testing.T, db *TableSink) {
	must.OK(t, db.execf(t.Context(), `CREATE TABLE acct (id int PRIMARY KEY, secret text, balance int, reserved int, CHECK (reserved <= balance));
		INSERT INTO acct VALUES (1, 'CANARY-ROW', 100, 0)`))
	number := arrow.PrimitiveTypes.Int32
	batch := singleRowBatch(t, `{"id": 1, "reserved": 2000000000}`, arrow.Field{Name: "id", Type: number}, arrow.Field{Name: "reserved", Type: number})
	url := db.spec.GetUrl()
	for _, c := range []struct {
		name  string
		rules *netpolicy.Rules
		url   string
		shows bool
	}{
		{"write only", rulesFor(t, db, ""), url, false},
		{"one host is write only", rulesFor(t, db, "?read=true"), strings.TrimSuffix(url, "/postgres") + ",other:5432/postgres", false},
		{"readable", rulesFor(t, db, "?read=true"), url, true},
		{"no worker", nil, url, true},
	} {
		err := runJob(t, c.rules, newJobContext(&pb.PostgresSink{Url: c.url, Table: "acct", Key: []string{"id"}}, "write-only"), batch)
		wantError(t, err, "acct_check")
		if strings.Contains(fmt.Sprint(err), "CANARY") != c.shows {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}

// The errors and dead letters of a write-only address have no stored value, wherever the server puts it.
func testWriteOnlyRedactsErrors(t *testing.T, db *TableSink) {
	const trigger = `CREATE TABLE t (v text); CREATE TRIGGER refuse BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION refuse();`
	rules := rulesFor(t, db, "")
	for _, c := range []struct{ table, body, want string }{
		{"CREATE TABLE t (v text, secret text DEFAULT 'CANARY', n int NOT NULL)", "", "not-null constraint"},
		{"CREATE TABLE t (v text, secret text DEFAULT 'CANARY' UNIQUE); INSERT INTO t VALUES ('b')", "", "t_secret_key"},
		{"CREATE TABLE t (v text, secret text DEFAULT 'CANARY', EXCLUDE (secret WITH =)); INSERT INTO t VALUES ('b')", "", "t_secret_excl"},
		{"CREATE TABLE t (v text, secret text DEFAULT 'CANARY') PARTITION BY LIST (secret)", "", "no partition"},
		{"CREATE TABLE t (v int)", "", "invalid input syntax"},
		{trigger, "RAISE NOTICE 'CANARY'; RAISE 'refused' USING DETAIL = 'CANARY', HINT = 'CANARY';", "refused"},
		// A stream fails on an error of this class, instead of dead-lettering the row.
		{trigger, "RAISE insufficient_privilege USING MESSAGE = 'refused', DETAIL = 'CANARY';", "refused"},
		// The error's context quotes the statement, in which a client's value imitates the context of a COPY.
		{trigger, "EXECUTE format('SELECT %L, %L::text, 1 / 0', NEW.v, 'CANARY');", "division by zero"},
	} {
		const function = "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN %s RETURN NEW; END $$"
		must.OK(t, db.execf(t.Context(), "DROP TABLE IF EXISTS t; "+function+"; %s", c.body, c.table))
		job := newJobContext(&pb.PostgresSink{Url: db.spec.GetUrl(), Table: "t", IfExists: pb.IfExists_IF_EXISTS_APPEND}, "write-only")
		batch := textResults("\nCOPY t, line 1, column v").Records[0]
		ofJob := runJob(t, rules, job, batch)
		ofStream := runStream(t, rules, job, batch, func(bad *processor.BadRecord) error { return fmt.Errorf("dead letter: %+v", *bad) })
		for _, err := range []error{ofJob, ofStream} {
			if text := fmt.Sprint(err); !strings.Contains(text, c.want) || strings.Contains(text, "CANARY") {
				t.Errorf("got %s, want %q and no stored value", text, c.want)
			}
		}
	}
	must.OK(t, db.execf(t.Context(), "DROP TABLE t; CREATE TABLE t (v int)"))
	wantError(t, runJob(t, rules, newJobContext(db.spec, "write-only"), textResults("a").Records[0]), "column v: invalid input syntax")
}

// The connection itself drops the details, so a caller can't show them by mistake. The test logs in with a
// password, because the login messages pass through the same filter.
func testWriteOnlyConnDropsDetails(t *testing.T, db *TableSink) {
	queryStrings(t, db, "CREATE USER writer PASSWORD 'granted'")
	t.Setenv("DB", "granted")
	conn, err := pg.Connect(t.Context(), rulesFor(t, db, "=DB"), db.spec.GetUrl()+"?user=writer", "UTC")
	must.OK(t, err)
	defer conn.Close(t.Context())
	_, err = conn.Exec(t.Context(), `DO $$ BEGIN EXECUTE 'DO $CANARY$ BEGIN
		RAISE ''refused'' USING CONSTRAINT = ''rule'', DETAIL = ''CANARY'', HINT = ''CANARY'', COLUMN = ''CANARY''; END $CANARY$'; END $$`)
	refusal, _ := errors.AsType[*pgconn.PgError](err)
	if all := fmt.Sprintf("%#v", refusal); !strings.Contains(all, `"rule"`) || strings.Contains(all, "CANARY") {
		t.Errorf("got %s", all)
	}
}

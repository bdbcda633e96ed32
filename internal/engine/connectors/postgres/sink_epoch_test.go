package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

func TestPostgres(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.Postgres()
	if errors.Is(err, testservers.ErrMissing) {
		t.Skipf("SKIPPED: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	for name, test := range map[string]func(*testing.T, *Table){
		"arrays": arrays, "nested_values": nestedValues, "end_marker": endMarker, "refused_rows": refusedRows, "wrong_table": wrongTable, "large_offsets": largePostgresOffsets,
		"races_of_jobs": racesOfJobs, "refused_commits": refusedCommits, "null_keys": nullKeys, "private_staging": privateStaging, "encoding": otherEncoding,
		"hostile_names": hostileNames, "conversions": conversions, "spellings": spellings, "restart": restart, "repairs": repairs,
		"changed_tables": changedTables, "stopped_bookmarks": stoppedBookmarks, "promoted_fields": promotedFields,
		"null_key_note": nullKeyNote, "new_columns": newColumns, "quoted_names": quotedNames, "slow_writes": slowWrites,
		"deletes": deletes, "rows_of_many_sizes": rowsOfManySizes,
		"wrong_deletes": wrongDeletes, "frozen_driver": frozenDriver, "steady_catalog": steadyCatalog, "without_tls": withoutTLS,
		"write_only_rows": writeOnlyRows, "write_only_errors": writeOnlyErrors, "write_only_connection": writeOnlyConnection,
		"pooler_keeps_nothing": poolerKeepsNothing, "pooler_changes_connections": poolerChangesConnections,
	} {
		t.Run(name, func(t *testing.T) {
			to := tableOf(&pb.PostgresSink{Url: "postgres://postgres@" + server.Address + "/postgres", Table: "t"}, name)
			defer to.Close()
			_, err := to.Fence(t.Context())
			must.OK(t, err)
			query(t, to, "DROP TABLE IF EXISTS t")
			test(t, to)
		})
	}
}

func query(t *testing.T, to *Table, sql string) []string {
	t.Helper()
	rows, err := to.conn.Query(t.Context(), sql)
	must.OK(t, err)
	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	must.OK(t, err)
	return values
}

func endMarker(t *testing.T, to *Table) {
	want := []string{"a", `\.`, "b\n\\.\nc", "", `\N`, "\t\r\",", `\`, "ü"}
	must.OK(t, to.Commit(t.Context(), texts(want...), nil))
	if got := query(t, to, "SELECT v FROM t ORDER BY ctid"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func refusedRows(t *testing.T, to *Table) {
	query(t, to, "CREATE TABLE t (v text PRIMARY KEY CHECK (v <> 'bad'))")
	for _, to.to.Key = range [][]string{nil, {"v"}} {
		query(t, to, "DELETE FROM t")
		rejected := collectRejects(to)
		must.OK(t, to.Commit(t.Context(), texts("x\x00", "a", "b", "bad", "c"), nil))
		if got := fmt.Sprint(query(t, to, "SELECT v FROM t ORDER BY v"), *rejected); got != `[a b c] [{"v":"x\u0000"} {"v":"bad"}]` {
			t.Errorf("key %v: %s", to.to.Key, got)
		}
	}
	tooMany := processor.Fatal("too many")
	to.OnReject(func(*processor.BadRecord) error { return tooMany })
	if err := to.Commit(t.Context(), texts("d", "bad"), nil); !errors.Is(err, tooMany) || len(query(t, to, "SELECT v FROM t")) != 3 {
		t.Errorf("above the limit, Commit must fail and write nothing: %v", err)
	}
}

func wrongTable(t *testing.T, to *Table) {
	query(t, to, "CREATE TABLE t (v integer)")
	collectRejects(to)
	err := to.Commit(t.Context(), texts(slices.Repeat([]string{"text"}, 2*maxFirstRefusals)...), nil)
	if _, fatal := errors.AsType[*processor.Failure](err); !fatal {
		t.Errorf("got %v, want the job to fail", err)
	}
	if _, err := tableOf(&pb.PostgresSink{Table: "public.millrace_progress"}, "").Fence(t.Context()); !strings.Contains(fmt.Sprint(err), "progress of all jobs") {
		t.Errorf("writing to the progress table: %v", err)
	}
}

// A stream adds columns only to a table that Millrace has created. For any other table, the error suggests an
// ALTER TABLE statement.
func newColumns(t *testing.T, to *Table) {
	wider := &sink.Results{Records: []arrow.RecordBatch{changeRecords(t, []change{{A: 3}})}}
	to.to.Key, to.to.Delete = []string{"v"}, "gone"
	query(t, to, "CREATE TABLE t (v bigint UNIQUE)")
	wantError(t, to.Commit(t.Context(), wider, nil), `run ALTER TABLE "t" ADD COLUMN IF NOT EXISTS "a" bigint, ADD COLUMN IF NOT EXISTS "b" bigint;`)
	query(t, to, "COMMENT ON TABLE t IS '"+ownComment+"'")
	must.OK(t, to.Commit(t.Context(), wider, nil))
	if got := query(t, to, "SELECT t::text FROM t"); !slices.Equal(got, []string{"(0,3,)"}) {
		t.Errorf("got %q", got)
	}
}

// texts returns results that have a single column, v, with the given values.
func texts(values ...string) *sink.Results {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "v", Type: arrow.BinaryTypes.String}}, nil))
	b.Field(0).(*array.StringBuilder).AppendValues(values, nil)
	return &sink.Results{Records: []arrow.RecordBatch{b.NewRecordBatch()}}
}

// collectRejects makes a sink append the records that it refuses to a list, and returns that list.
func collectRejects(sink sink.Rejecter) *[]string {
	var rejected []string
	sink.OnReject(func(bad *processor.BadRecord) error {
		rejected = append(rejected, string(bad.Record))
		return nil
	})
	return &rejected
}

// Large committed offsets have a base in addition to their head. They must be read back correctly as the base appears,
// stays the same, shrinks and disappears.
func largePostgresOffsets(t *testing.T, to *Table) {
	for i, size := range []int{1_200_000, 1_200_000, 300_000, 0} {
		want := sink.JoinOffsets(fmt.Append(nil, i), []byte(strings.Repeat("1", size)))
		must.OK(t, to.Commit(t.Context(), texts("a"), want))
		reader := tableOf(to.to, to.job)
		got, err := reader.Last(t.Context())
		must.OK(t, reader.Close())
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("the offsets of commit %d have %d bytes, want %d: %v", i, len(got), len(want), err)
		}
	}
}

// Nested values become JSON, and bytes stay bytes.
func nestedValues(t *testing.T, to *Table) {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "list", Type: arrow.ListOf(arrow.BinaryTypes.String), Nullable: true},
		{Name: "struct", Type: arrow.StructOf(arrow.Field{Name: "a", Type: arrow.PrimitiveTypes.Int64, Nullable: true}), Nullable: true},
		{Name: "bytes", Type: arrow.BinaryTypes.Binary, Nullable: true},
	}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"list": ["a'b\"", null], "struct": {"a": 1}, "bytes": "AP8="}, {}]`))
	if err != nil {
		t.Fatal(err)
	}
	defer batch.Release()
	if err := to.Commit(t.Context(), &sink.Results{Records: []arrow.RecordBatch{batch}}, nil); err != nil {
		t.Fatal(err)
	}
	var quote string
	var a, bytes, empty int
	const query = `SELECT max(list->>0), max((struct->>'a')::int), max(length(bytes)), count(*) FILTER (WHERE list IS NULL AND struct IS NULL AND bytes IS NULL) FROM t`
	if err := to.conn.QueryRow(t.Context(), query).Scan(&quote, &a, &bytes, &empty); err != nil || quote != `a'b"` || a != 1 || bytes != 2 || empty != 1 {
		t.Errorf("%q, %d, %d bytes, %d rows of nulls, %v", quote, a, bytes, empty, err)
	}
}

// A driver freezes during a COPY, which no server timeout ends. Its successor must still be able to take over.
func frozenDriver(t *testing.T, old *Table) {
	must.OK(t, old.Commit(t.Context(), texts("a"), []byte("1")))
	must.OK(t, old.exec(t.Context(), "BEGIN; UPDATE millrace_progress SET committed_offsets = '2' WHERE job = '%s'", old.job))
	wire := old.conn.PgConn().Frontend()
	wire.Send(&pgproto3.Query{String: "COPY t FROM STDIN"})
	must.OK(t, wire.Flush())
	next := tableOf(old.to, old.job)
	defer next.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if offsets, err := next.Fence(ctx); err != nil || string(offsets) != "1" {
		t.Fatalf("the successor gets the offsets %q: %v", offsets, err)
	}
	must.OK(t, next.Commit(t.Context(), texts("b"), []byte("2")))
}

func steadyCatalog(t *testing.T, to *Table) {
	to.to.Key = []string{"v"}
	versions := func(value string) string {
		must.OK(t, to.Commit(t.Context(), texts(value), nil))
		return fmt.Sprint(query(t, to, "SELECT concat(oid, '/', xmin) FROM pg_class WHERE relnamespace = pg_my_temp_schema() ORDER BY 1"))
	}
	if first, second := versions("a"), versions("b"); first != second || first == "[]" {
		t.Errorf("a commit has changed the temporary tables from %s to %s", first, second)
	}
}

// Connecting without TLS needs ?tls=false, except on loopback. The test uses the address 0.0.0.0, which reaches
// this machine but doesn't count as loopback.
func withoutTLS(t *testing.T, db *Table) {
	t.Setenv("DB", "granted")
	address := fmt.Sprint("0.0.0.0:", db.conn.Config().Port)
	for parameters, want := range map[string]string{"": "?tls=false", "?tls=false": "<nil>"} {
		rules, err := network.Parse([]string{address + "=DB" + parameters})
		must.OK(t, err)
		wantError(t, NewTable(rules, jobOf(&pb.PostgresSink{Url: "postgres://postgres@" + address + "/postgres", Table: "t"}, "")).Check(t.Context()), want)
	}
}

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
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

func TestTableSink_WritesToRealServer(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	for name, test := range map[string]func(*testing.T, *TableSink){
		"arrays": testWritesListsAsArrays, "nested_values": testWritesNestedValuesAsJSON, "end_marker": testEscapesCopyEndMarker, "refused_rows": testDeadLettersRejectedRows, "wrong_table": testFailsOnUnsuitableTable, "large_offsets": testStoresLargeOffsets,
		"races_of_jobs": testRacingCommitsWriteOnce, "refused_commits": testCommitFailsIfTablesChanged, "null_keys": testRejectsNullKeys, "private_staging": testHidesStagedRowsFromOthers, "encoding": testOverridesClientEncoding,
		"hostile_names": testQuotesHostileNames, "conversions": testDetectsLossyCasts, "spellings": testMatchesNamesIgnoringCase, "restart": testRestartGetsNewStagingTable, "repairs": testRetryAddsOrReplacesRows,
		"changed_tables": testBookmarkDetectsTableChanges, "stopped_bookmarks": testRejectsStaleBookmarkCommits, "promoted_fields": testWidensPromotedFields,
		"null_key_note": testWarnsOnceOfNullKey, "new_columns": testAddsColumnsOnlyToOwnTable, "quoted_names": testWritesQuotedNames, "slow_writes": testExplainsStatementTimeout,
		"changed_columns": testChecksChangedColumns,
		"deletes":         testDeletesMatchModel, "empty_text": testRefusesNumbersInEmptyText, "rows_of_many_sizes": testLastRowPerKeyWins,
		"wrong_deletes": testRejectsInvalidDeletes, "frozen_driver": testFencesFrozenDriver, "steady_catalog": testReusesTempTable, "without_tls": testPlaintextRequiresOptIn,
		"write_only_rows": testWriteOnlyHidesStoredRows, "write_only_errors": testWriteOnlyRedactsErrors, "write_only_connection": testWriteOnlyConnDropsDetails,
		"needs_insert": testInsertsWhereCopyDiffers, "other_rules": testCopiesDespiteOtherRules, "quoted_types": testIgnoresQuotesAroundTypes,
		"pooler_keeps_nothing": testLeavesNoStateInPooler, "pooler_changes_connections": testSurvivesPoolerReconnects,
	} {
		t.Run(name, func(t *testing.T) {
			to := newTestSink(&pb.PostgresSink{Url: "postgres://postgres@" + server.Address + "/postgres", Table: "t"}, name)
			defer to.Close()
			_, err := to.Fence(t.Context())
			must.OK(t, err)
			queryStrings(t, to, "DROP TABLE IF EXISTS t")
			test(t, to)
		})
	}
}

func queryStrings(t *testing.T, to *TableSink, sql string) []string {
	t.Helper()
	rows, err := to.conn.Query(t.Context(), sql)
	must.OK(t, err)
	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	must.OK(t, err)
	return values
}

func testEscapesCopyEndMarker(t *testing.T, to *TableSink) {
	want := []string{"a", `\.`, "b\n\\.\nc", "", `\N`, "\t\r\",", `\`, "ü"}
	must.OK(t, to.Commit(t.Context(), textResults(want...), nil))
	if got := queryStrings(t, to, "SELECT v FROM t ORDER BY ctid"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// COPY refuses views and tables with row-level security, and ignores rules.
func testInsertsWhereCopyDiffers(t *testing.T, db *TableSink) {
	must.OK(t, db.execf(t.Context(), `CREATE TABLE t (v text CHECK (v <> 'bad'));
		CREATE VIEW viewed AS TABLE t;
		CREATE TABLE ruled (v text); CREATE RULE redirect AS ON INSERT TO ruled DO INSTEAD INSERT INTO t VALUES (new.v);
		ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY everything ON t USING (true);
		CREATE ROLE tenant; GRANT ALL ON millrace_progress TO tenant; GRANT INSERT ON t, viewed, ruled TO tenant`))
	defer queryStrings(t, db, "DROP TABLE t, ruled CASCADE")

	for _, table := range []string{"t", "viewed", "ruled"} {
		to := newTestSink(&pb.PostgresSink{Url: db.spec.GetUrl(), Table: table}, table)
		defer to.Close()
		must.Get(to.Fence(t.Context()))
		queryStrings(t, to, "SET ROLE tenant")
		rejected := collectRejects(to)
		err := to.Commit(t.Context(), textResults("b", "bad", "a", "a"), nil)
		if got := fmt.Sprint(queryStrings(t, db, "DELETE FROM t RETURNING v"), *rejected); err != nil || got != `[b a a] [{"v":"bad"}]` {
			t.Errorf("%s: got %s: %v", table, got, err)
		}
	}
}

// The detour through a temporary table would be slower, and would need the right TEMPORARY.
func testCopiesDespiteOtherRules(t *testing.T, to *TableSink) {
	must.OK(t, to.execf(t.Context(), "CREATE TABLE t (v text); CREATE RULE keep AS ON DELETE TO t DO INSTEAD NOTHING"))
	must.OK(t, to.Commit(t.Context(), textResults("a"), nil))
	if to.upsertTempTable != "" {
		t.Error("the rows passed through a temporary table")
	}
}

func testIgnoresQuotesAroundTypes(t *testing.T, to *TableSink) {
	queryStrings(t, to, `CREATE TABLE t (a text, b bytea[], c date, d jsonb, e json, f uuid, g money, h "char", i integer)`)
	want := must.Get(to.queryColumns(t.Context(), "t"))
	queryStrings(t, to, "SET quote_all_identifiers = on")
	if got := must.Get(to.queryColumns(t.Context(), "t")); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func testDeadLettersRejectedRows(t *testing.T, to *TableSink) {
	queryStrings(t, to, "CREATE TABLE t (v text PRIMARY KEY CHECK (v <> 'bad'))")
	for _, to.spec.Key = range [][]string{nil, {"v"}} {
		queryStrings(t, to, "DELETE FROM t")
		rejected := collectRejects(to)
		must.OK(t, to.Commit(t.Context(), textResults("x\x00", "a", "b", "bad", "c"), nil))
		if got := fmt.Sprint(queryStrings(t, to, "SELECT v FROM t ORDER BY v"), *rejected); got != `[a b c] [{"v":"x\u0000"} {"v":"bad"}]` {
			t.Errorf("key %v: %s", to.spec.Key, got)
		}
	}
	tooMany := processor.Fatal("too many")
	to.OnReject(func(*processor.BadRecord) error { return tooMany })
	if err := to.Commit(t.Context(), textResults("d", "bad"), nil); !errors.Is(err, tooMany) || len(queryStrings(t, to, "SELECT v FROM t")) != 3 {
		t.Errorf("above the limit, Commit must fail and write nothing: %v", err)
	}
}

func testFailsOnUnsuitableTable(t *testing.T, to *TableSink) {
	queryStrings(t, to, "CREATE TABLE t (v integer)")
	collectRejects(to)
	err := to.Commit(t.Context(), textResults(slices.Repeat([]string{"text"}, 2*maxRejectsBeforeFirstWrite)...), nil)
	if _, fatal := errors.AsType[*processor.Failure](err); !fatal {
		t.Errorf("got %v, want the job to fail", err)
	}
	if _, err := newTestSink(&pb.PostgresSink{Table: "public.millrace_progress"}, "").Fence(t.Context()); !strings.Contains(fmt.Sprint(err), "progress of all jobs") {
		t.Errorf("writing to the progress table: %v", err)
	}
}

// A stream adds columns only to a table that Millrace has created. For any other table, the error suggests an
// ALTER TABLE statement.
func testAddsColumnsOnlyToOwnTable(t *testing.T, to *TableSink) {
	wider := &sink.EpochResults{Records: []arrow.RecordBatch{changesToBatch(t, []rowChange{{A: 3}})}}
	to.spec.Key, to.spec.Delete = []string{"v"}, "gone"
	queryStrings(t, to, "CREATE TABLE t (v bigint UNIQUE)")
	wantError(t, to.Commit(t.Context(), wider, nil), `run ALTER TABLE "t" ADD COLUMN IF NOT EXISTS "a" bigint, ADD COLUMN IF NOT EXISTS "b" bigint;`)
	queryStrings(t, to, "COMMENT ON TABLE t IS '"+createdByMillraceComment+"'")
	must.OK(t, to.Commit(t.Context(), wider, nil))
	if got := queryStrings(t, to, "SELECT t::text FROM t"); !slices.Equal(got, []string{"(0,3,)"}) {
		t.Errorf("got %q", got)
	}
}

// textResults returns results that have a single column, v, with the given values.
func textResults(values ...string) *sink.EpochResults {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "v", Type: arrow.BinaryTypes.String}}, nil))
	b.Field(0).(*array.StringBuilder).AppendValues(values, nil)
	return &sink.EpochResults{Records: []arrow.RecordBatch{b.NewRecordBatch()}}
}

// collectRejects makes a sink append the records that it refuses to a list, and returns that list.
func collectRejects(sink sink.RecordRejecter) *[]string {
	var rejected []string
	sink.OnReject(func(bad *processor.BadRecord) error {
		rejected = append(rejected, string(bad.Record))
		return nil
	})
	return &rejected
}

// Large committed offsets have a base in addition to their head. They must be read back correctly as the base appears,
// stays the same, shrinks and disappears, even if they are revised during the commit.
func testStoresLargeOffsets(t *testing.T, to *TableSink) {
	for i, size := range []int{1_200_000, 1_200_000, 300_000, 0} {
		want := sink.JoinOffsets(fmt.Append(nil, i), []byte(strings.Repeat("1", size)))
		results, given := textResults("a"), want
		if i%2 == 0 {
			given = []byte("-1")
			results.ReviseOffsets = func() ([]byte, error) { return want, nil }
		}
		must.OK(t, to.Commit(t.Context(), results, given))
		reader := newTestSink(to.spec, to.writerID)
		got, err := reader.LastOffsets(t.Context())
		must.OK(t, reader.Close())
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("the offsets of commit %d have %d bytes, want %d: %v", i, len(got), len(want), err)
		}
	}
}

// Nested values become JSON, and bytes stay bytes.
func testWritesNestedValuesAsJSON(t *testing.T, to *TableSink) {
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
	if err := to.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{batch}}, nil); err != nil {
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
func testFencesFrozenDriver(t *testing.T, old *TableSink) {
	must.OK(t, old.Commit(t.Context(), textResults("a"), []byte("1")))
	must.OK(t, old.execf(t.Context(), "BEGIN; UPDATE millrace_progress SET committed_offsets = '2' WHERE job = '%s'", old.writerID))
	wire := old.conn.PgConn().Frontend()
	wire.Send(&pgproto3.Query{String: "COPY t FROM STDIN"})
	must.OK(t, wire.Flush())
	next := newTestSink(old.spec, old.writerID)
	defer next.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if offsets, err := next.Fence(ctx); err != nil || string(offsets) != "1" {
		t.Fatalf("the successor gets the offsets %q: %v", offsets, err)
	}
	must.OK(t, next.Commit(t.Context(), textResults("b"), []byte("2")))
}

func testReusesTempTable(t *testing.T, to *TableSink) {
	to.spec.Key = []string{"v"}
	versions := func(value string) string {
		must.OK(t, to.Commit(t.Context(), textResults(value), nil))
		return fmt.Sprint(queryStrings(t, to, "SELECT concat(oid, '/', xmin) FROM pg_class WHERE relnamespace = pg_my_temp_schema() ORDER BY 1"))
	}
	if first, second := versions("a"), versions("b"); first != second || first == "[]" {
		t.Errorf("a commit has changed the temporary tables from %s to %s", first, second)
	}
}

// Connecting without TLS needs ?tls=false, except on loopback. The test uses the address 0.0.0.0, which reaches
// this machine but doesn't count as loopback.
func testPlaintextRequiresOptIn(t *testing.T, db *TableSink) {
	t.Setenv("DB", "granted")
	address := fmt.Sprint("0.0.0.0:", db.conn.Config().Port)
	for parameters, want := range map[string]string{"": "?tls=false", "?tls=false": "<nil>"} {
		rules, err := netpolicy.ParseRules([]string{address + "=DB" + parameters})
		must.OK(t, err)
		wantError(t, NewTableSink(rules, newJobContext(&pb.PostgresSink{Url: "postgres://postgres@" + address + "/postgres", Table: "t"}, "")).Check(t.Context()), want)
	}
}

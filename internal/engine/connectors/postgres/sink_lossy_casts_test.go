package postgres

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
)

func testDetectsLossyCasts(t *testing.T, db *TableSink) {
	text, integer, double := arrow.BinaryTypes.String, arrow.PrimitiveTypes.Int64, arrow.PrimitiveTypes.Float64
	local, zoned := &arrow.TimestampType{Unit: arrow.Nanosecond}, arrow.FixedWidthTypes.Timestamp_us
	cents := &arrow.Decimal128Type{Precision: 9, Scale: 2}
	queryStrings(t, db, "CREATE DOMAIN price AS numeric(5,2)")
	for _, c := range []struct {
		from                arrow.DataType
		value, column, want string
	}{
		{text, `"01234"`, "bigint", "refused"}, {text, `"+43"`, "numeric", "refused"}, {text, `"1.10"`, "float8", "refused"},
		{text, `"1234"`, "bigint", "1234"}, {text, `"1.5"`, "price", "1.50"}, {text, `"1.555"`, "price", "refused"},
		{text, `"ab"`, "char(3)", "ab  noted"}, {text, `"abc"`, "char(3)", "abc"}, {text, `"ab  "`, "varchar(2)", "ab noted"},
		{text, `"abc"`, "varchar(2)", "refused"}, {text, `"ab"`, `"char"`, "a noted"}, {text, `"yes"`, "boolean", "t noted"},
		{text, `"true"`, "boolean", "t"}, {text, `"10.0.0.1"`, "inet", "10.0.0.1"}, {text, `"{1, 2}"`, "int[]", "{1,2}"},
		{text, `"2026-01-06 10:00"`, "date", "2026-01-06 noted"}, {arrow.BinaryTypes.Binary, `"QQ=="`, "text", `\x41 noted`},
		{integer, "16777217", "real", "refused"}, {integer, "150", "price", "150.00"}, {integer, "100", "smallint", "100"},
		{cents, `"1.25"`, "numeric(5,1)", "1.3 noted"}, {cents, `"1.25"`, "numeric(5,2)", "1.25"}, {cents, `"1.25"`, "numeric(2,2)", "refused"},
		{integer, "1", "boolean", "t noted"}, {integer, "7", "json", "7"},
		{double, "100", "int", "100"}, {double, "1.5", "int", "refused"}, {double, "0.1", "real", "0.1"},
		{double, "0.123456789", "real", "0.12345679 noted"}, {double, "1.234", "price", "1.23 noted"},
		{double, "1.234", "price UNIQUE", "refused"}, {double, "1.5", "money", "$1.50"}, {double, `"NaN"`, "real", "NaN"},
		{local, `"2026-01-06 10:00:00"`, "timestamptz", "2026-01-06 10:00:00+01"},
		{local, `"2026-03-29 02:30:00"`, "timestamptz", "2026-03-29 03:30:00+02 noted"},
		{local, `"2026-01-06 10:00:00.6"`, "timestamp(0)", "2026-01-06 10:00:01 noted"},
		{local, `"2026-01-06 10:00:00.0000001"`, "timestamp", "2026-01-06 10:00:00 noted"},
		{local, `"2026-01-06 10:00:00"`, "date", "refused"}, {local, `"2026-01-06 10:00:00"`, "time", "refused"},
		{local, `"2026-01-06 00:00:00"`, "date", "2026-01-06"}, {zoned, `"2026-01-06 10:00:00Z"`, "timestamp", "2026-01-06 11:00:00"},
		{arrow.FixedWidthTypes.MonthDayNanoInterval, `{"months": 14}`, "interval year", "1 year noted"},
		{arrow.ListOf(text), `["01"]`, "int[]", "refused"}, {arrow.ListOf(double), `[1.5, null]`, "price[]", "{1.50,NULL}"},
		{arrow.ListOf(double), `[1.234]`, "price[]", "{1.23} noted"}, {arrow.ListOf(double), `["NaN"]`, "jsonb", "[null] noted"},
		{arrow.ListOf(double), `["NaN"]`, "float8[]", "{NaN}"},
	} {
		must.OK(t, db.execf(t.Context(), "DROP TABLE IF EXISTS t; CREATE TABLE t (v %s)", c.column))
		if db.existingColumns, db.spec.Key = nil, nil; strings.HasSuffix(c.column, "UNIQUE") {
			db.spec.Key = []string{"v"}
		}
		schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: c.from, Nullable: true}}, nil)
		batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"v": `+c.value+"}]"))
		must.OK(t, err)
		rejected, noted := collectRejects(db), ""
		note := func(*pb.Note) { noted = " noted" }
		must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{batch}, OnNote: note}, nil))
		if got := strings.Join(queryStrings(t, db, "SELECT concat(v) FROM t"), "") + noted + strings.Repeat("refused", len(*rejected)); got != c.want {
			t.Errorf("%s in %s: got %q, want %q", c.value, c.column, got, c.want)
		}
	}
}

func testMatchesNamesIgnoringCase(t *testing.T, db *TableSink) {
	queryStrings(t, db, `CREATE TABLE t ("V" text UNIQUE, "aB" int, "Ab" int)`)
	table := newPlannedSink(t, &pb.PostgresSink{Url: db.spec.GetUrl(), Table: "Public.T", Key: []string{"v"}}, "spellings")
	must.OK(t, stageAndCommit(t, table, "a", "a"))
	if got := fmt.Sprint(queryStrings(t, db, `SELECT "V" FROM t`)); got != "[a]" {
		t.Errorf("got %s", got)
	}
	long := strings.Repeat("ü", 32)
	must.OK(t, table.CheckColumns(t.Context(), []string{"v", "aB"}))
	wantError(t, table.CheckColumns(t.Context(), []string{"v", "ab"}), "could mean")
	wantError(t, table.CheckColumns(t.Context(), []string{"aB"}), "for the key")
	wantError(t, table.CheckColumns(t.Context(), []string{"v", long}), "would cut")
	for name, said := range map[string]string{long: "would cut", long + ".t": "would cut", "t\x00": "zero byte", "Millrace_Commits": "reserved", `public."millrace_commits"`: "reserved"} {
		wantError(t, newTestSink(&pb.PostgresSink{Url: db.spec.GetUrl(), Table: name}, "").Check(t.Context()), said)
	}
}

// testWritesQuotedNames creates a table beside one whose name differs only in case. A job and a stream then write to
// it.
func testWritesQuotedNames(t *testing.T, db *TableSink) {
	queryStrings(t, db, "CREATE TABLE t (other int)")
	to := &pb.PostgresSink{Url: db.spec.GetUrl() + `?table=public."T"&key="a,b","C"&delete="Is gone"`}
	fields := []arrow.Field{
		{Name: "a,b", Type: arrow.BinaryTypes.String}, {Name: "C", Type: arrow.BinaryTypes.String}, {Name: "Is gone", Type: arrow.FixedWidthTypes.Boolean},
	}
	must.OK(t, runJob(t, nil, newJobContext(to, "quoted-1"), singleRowBatch(t, `{"a,b": "x", "C": "1"}`, fields...)))
	must.OK(t, runJob(t, nil, newJobContext(to, "quoted-2"), singleRowBatch(t, `{"a,b": "x", "C": "2"}`, fields...)))
	must.OK(t, runStream(t, nil, newJobContext(to, "quoted-3"), singleRowBatch(t, `{"a,b": "x", "C": "1", "Is gone": true}`, fields...), nil))
	if got := fmt.Sprint(queryStrings(t, db, `SELECT "T"::text FROM "T"`)); got != "[(x,2)]" {
		t.Errorf("got %s", got)
	}
	queryStrings(t, db, `DROP TABLE "T"`)
	wantError(t, newTestSink(&pb.PostgresSink{Url: db.spec.GetUrl() + `?table=t&key="Other"`}, "").Check(t.Context()), `no column "Other"`)
}

// testExplainsStatementTimeout lets a constraint outlast the session's statement_timeout, in a job and in a stream.
func testExplainsStatementTimeout(t *testing.T, db *TableSink) {
	queryStrings(t, db, "CREATE TABLE t (v text CHECK (pg_sleep(600)::text = ''))")
	to := &pb.PostgresSink{Url: db.spec.GetUrl() + "?table=t&statement_timeout=2s", IfExists: pb.IfExists_IF_EXISTS_APPEND}
	row := textResults("a").Records[0]
	for _, err := range []error{runJob(t, nil, newJobContext(to, "slow-job"), row), runStream(t, nil, newJobContext(to, "slow-stream"), row, nil)} {
		wantError(t, err, "&statement_timeout=0")
	}
}

func TestHasDuplicateJSONKey(t *testing.T) {
	for text, want := range map[string]bool{
		`{"a": 1, "b": {"c": 2}, "a" : 3}`: true, `[{"b": {"\"": "}", "\"": 2}}]`: true,
		`[{"a": "a"}, {"a": {"a": "\\", "b": "\"a\":"}}]`: false, `}"\"`: false, `"`: false,
	} {
		if hasDuplicateJSONKey([]byte(text)) != want {
			t.Errorf("%s: want %t", text, want)
		}
	}
}

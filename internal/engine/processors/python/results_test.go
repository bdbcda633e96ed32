package python

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"

	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// evaluatorModule is a module that evaluates each line as a Python expression, and returns the value in the column v.
const evaluatorModule = `
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal as D
from uuid import UUID
EAST = timezone(timedelta(hours=2))
def parse(line):
    return eval(line[4:]) if line.startswith("row ") else {"v": eval(line)}
`

// jsonRowCollector keeps the schema of records, and their rows as JSON.
type jsonRowCollector struct {
	bytes.Buffer
	schema *arrow.Schema
}

func (c *jsonRowCollector) WriteRecords(batch arrow.RecordBatch) error {
	if c.schema != nil && !c.schema.Equal(batch.Schema()) {
		return fmt.Errorf("the schema changed from %v to %v", c.schema, batch.Schema())
	}
	c.schema = batch.Schema()
	for i := range int(batch.NumRows()) {
		fmt.Fprintf(c, "%s ", format.FormatRowAsJSON(batch, i))
	}
	return nil
}

// values returns the rows as text, without the column name v.
func (c *jsonRowCollector) values() string {
	rows := strings.Split(strings.TrimSuffix(c.String(), "} "), `} {"v":`)
	return strings.TrimPrefix(strings.Join(rows, "; "), `{"v":`)
}

// duckDBTypeName is DuckDB's name of a field's type.
func duckDBTypeName(f arrow.Field) string {
	switch t := f.Type.(type) {
	case *arrow.ListType:
		return duckDBTypeName(t.ElemField()) + "[]"
	case *arrow.StructType:
		var fields []string
		for _, f := range t.Fields() {
			fields = append(fields, f.Name+" "+duckDBTypeName(f))
		}
		return "STRUCT(" + strings.Join(fields, ", ") + ")"
	}
	return format.FieldSQLType(f)
}

// runAndUnify runs each group of lines as a batch, and unifies the outputs.
func (f *testFunction) runAndUnify(batches ...[]string) *jsonRowCollector {
	f.t.Helper()
	var parts []processor.Part
	for _, batch := range batches {
		w := exchange.NewWriter(f.t.Context(), nil, "", workpb.OutputKind_OUTPUT_KIND_ARROW)
		if err := f.Run(f.t.Context(), f.newAttempt(), linesInput(strings.Join(batch, "\n")), w); err != nil {
			f.t.Fatal(err, failureDetail(err))
		}
		o, err := w.Finish()
		if err != nil {
			f.t.Fatal(err)
		}
		if o != nil {
			parts = append(parts, exchange.ToInputParts(nil, []*workpb.Output{o})...)
		}
	}
	out := &jsonRowCollector{}
	if err := UnifySchemas(f.t.Context(), f.newAttempt(), processor.Input{Parts: parts}, out); err != nil {
		f.t.Fatal(err)
	}
	return out
}

// runChainedWithUnify runs one batch, and unifies its results through a pipe.
func (f *testFunction) runChainedWithUnify(in processor.Input, out processor.Output) error {
	return chain.Run(f.t.Context(), f.newAttempt(), []chain.PreparedStep{{Step: f.Step}, {Step: processor.StepFunc(UnifySchemas)}}, in, out)
}

func undeclaredEvaluator(t *testing.T) *testFunction {
	return newTestFunctionFromStep(t, evaluatorModule, &workpb.PythonStep{Options: &pb.PythonOptions{}})
}

// A column's type and values don't depend on how the input is split into batches.
func TestUnifySchemas_IsIndependentOfBatching(t *testing.T) {
	f := undeclaredEvaluator(t)
	for _, c := range []struct{ python, typ, want string }{
		{`None; 1; -2**63`, "BIGINT", `null; 1; -9223372036854775808`},
		{`None; None`, "VARCHAR", `null; null`},
		{`True; None; False`, "BOOLEAN", `true; null; false`},
		{`1; 2**64; -2**100`, "HUGEINT", `1; 18446744073709551616; -1267650600228229401496703205376`},
		{`2**64; 10**38`, "JSON", `18446744073709551616; 1` + strings.Repeat("0", 38)},
		{`1; 2.5; float("nan"); 2**53`, "DOUBLE", `1.0; 2.5; null; 9007199254740992.0`},
		{`2**53+1; 1; 2.5`, "JSON", `9007199254740993; 1; 2.5`},
		{`D("1.5"); D("-0.025"); 7; D("1E+3")`, "DECIMAL(38,3)", `1.500; -0.025; 7.000; 1000.000`},
		{`D("0.1"); 0.5`, "DOUBLE", `0.1; 0.5`},
		{`D("0.12345678901234567891"); 0.5`, "JSON", `0.12345678901234567891; 0.5`},
		{`D("1E-40"); 1`, "JSON", `1E-40; 1`},
		{`"007"; "2026-01-02"; UUID(int=1)`, "VARCHAR", `"007"; "2026-01-02"; "00000000-0000-0000-0000-000000000001"`},
		{`b"a\0"; bytearray()`, "BLOB", `"a\\x00"; ""`},
		{`date(1, 1, 1); date(1969, 12, 31)`, "DATE", `"0001-01-01"; "1969-12-31"`},
		{`date(2026, 1, 2); datetime(1969, 1, 2, 3, 4, 5, 6)`, "TIMESTAMP", `"2026-01-02T00:00:00"; "1969-01-02T03:04:05.000006"`},
		{`datetime(2026, 1, 2, tzinfo=EAST); None`, "TIMESTAMP WITH TIME ZONE", `"2026-01-02T00:00:00+02:00"; null`},
		{`time(1, 2, 3, 4); None`, "TIME", `"01:02:03.000004"; null`},
		{`timedelta(days=1, hours=1); None`, "INTERVAL", `"1 day 01:00:00"; null`},
		{`datetime(2026, 1, 2); time(1, 2, 3, 40); timedelta(1, 2, 3); ""`, "VARCHAR", `"2026-01-02 00:00:00"; "01:02:03.000040"; "1 days 2 seconds 3 microseconds"; ""`},
		{`1; 2.5; "x"; [1, 2]; True; b"a"; date(2026, 1, 2)`, "JSON", `1; 2.5; "x"; [1,2]; true; "a"; "2026-01-02"`},
		{`[]; [1, None]; [0.5]`, "DOUBLE[]", `[]; [1.0,null]; [0.5]`},
		{`[1]; ["a"]`, "JSON[]", `[1]; ["a"]`},
		{`{"a": 1}; None; {"b": [date(2026, 1, 2)], "a": 0.5}`, "STRUCT(a DOUBLE, b DATE[])", `{"a":1.0,"b":null}; null; {"a":0.5,"b":["2026-01-02"]}`},
		{`{"a": 1}; {"b": None}; 3`, "JSON", `{"a":1}; {"b":null}; 3`},
		{`{"a": 1}; {"A": 2}`, "MAP(VARCHAR, BIGINT)", `{"a":1}; {"A":2}`},
		{`{'a"[,': 1}; {'b)': b"x"}`, `STRUCT(a"[, BIGINT, b) BLOB)`, `{"a\"[,":1,"b)":null}; {"a\"[,":null,"b)":"x"}`},
		{`[2**53+1]; [0.5]`, "JSON[]", `[9007199254740993]; [0.5]`},
		{`{}; {}`, "MAP(VARCHAR, VARCHAR)", `{}; {}`},
	} {
		values := strings.Split(c.python, "; ")
		for size := 1; size <= len(values); size++ {
			got := f.runAndUnify(slices.Collect(slices.Chunk(values, size))...)
			if typ := duckDBTypeName(got.schema.Field(0)); typ != c.typ || got.values() != c.want {
				t.Errorf("%s in batches of %d:\ngot  %s %s\nwant %s %s", c.python, size, typ, got.values(), c.typ, c.want)
			}
		}
	}
}

func TestUnifySchemas_MatchesColumnsByName(t *testing.T) {
	got := undeclaredEvaluator(t).runAndUnify([]string{`row {"a": 1}`, `row {"b": "x", "a": 2}`}, []string{`row None`}, []string{`row "text"`, `row {"A": 3}`}, []string{`row {}`})
	want := `{"a":1,"b":null,"line":null,"A_1":null} {"a":2,"b":"x","line":null,"A_1":null} {"a":null,"b":null,"line":"text","A_1":null} ` +
		`{"a":null,"b":null,"line":null,"A_1":3} {"a":null,"b":null,"line":null,"A_1":null} `
	if got.String() != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestUnifySchemas_LimitsKeysAndNesting(t *testing.T) {
	f := undeclaredEvaluator(t)
	keys := func(from, to int) string { return fmt.Sprintf("{str(i): 0 for i in range(%d, %d)}", from, to) }
	if got := f.runAndUnify([]string{keys(0, 1)}, []string{keys(1, maxStructFields+1)}); duckDBTypeName(got.schema.Field(0)) != "MAP(VARCHAR, BIGINT)" || !strings.HasPrefix(got.values(), `{"0":0}; {"1":0,`) {
		t.Errorf("many keys: %.200s", got)
	}
	deep := strings.Repeat("[", 90) + strings.Repeat("]", 90)
	if got := f.runAndUnify([]string{deep}); got.values() != deep {
		t.Errorf("deep lists: %s", got)
	}
	f.expectFailure(linesInput("row "+keys(0, maxUndeclaredColumns+1)), fatal, "more than 4096 different keys")
}

// Results that spill from memory to a file keep their order. Even the very last result can still change the
// column's type.
func TestUnifySchemas_SpillPreservesOrder(t *testing.T) {
	f := undeclaredEvaluator(t)
	const rows = spillThresholdBytes>>20 + 3
	in := linesInput(fmt.Sprintf(`row ({"n": i, "pad": "x" * (1 << 20)} for i in range(%d))`+"\n"+`row {"n": 0.5}`, rows))
	out, want := &jsonRowCollector{}, ""
	err := f.runChainedWithUnify(in, out)
	for i := range rows {
		want += fmt.Sprintf(`{"n":%d.0,"pad":"X"} `, i)
	}
	if got := strings.ReplaceAll(out.String(), strings.Repeat("x", 1<<20), "X"); err != nil || got != want+`{"n":0.5,"pad":null} ` {
		t.Errorf("%.1000s, %v", got, err)
	}
}

// batchRetainer keeps record batches.
type batchRetainer struct{ batches *[]arrow.RecordBatch }

func (batchRetainer) Write([]byte) (int, error) { return 0, fmt.Errorf("text instead of records") }

func (r batchRetainer) WriteRecords(batch arrow.RecordBatch) error {
	batch.Retain()
	*r.batches = append(*r.batches, batch)
	return nil
}

func TestDeclaredColumns_ValidateRecordResults(t *testing.T) {
	cases := []struct{ typ, fit, want, misfits string }{
		{"INTEGER", `1; 2.0; " 3"; D("4.00"); True; None`, `1; 2; 3; 4; 1; null`, `9.99; 2**31; "x"; "0x1F"; [1]; date(2026, 1, 2)`},
		{"UBIGINT", `2**64-1`, `18446744073709551615`, `-1; 2**64`},
		{"BIGINT", `-2**63; 1.7e12`, `-9223372036854775808; 1700000000000`, `2**63; D("1E+999999999")`},
		{"HUGEINT", `10**37`, "1" + strings.Repeat("0", 37), `0.5; 10**39`},
		{"BOOLEAN", `True; 0; "false"`, `true; false; false`, `2; "maybe"`},
		{"FLOAT", `1; 0.5; "2.5"; D("1.25"); b"1"`, `1.0; 0.5; 2.5; 1.25; 1.0`, `1e300; "x"; b"x"`},
		{"DECIMAL(10,2)", `D("9.990"); 0.1+0.2; 7; "-1.5"`, `9.99; 0.30; 7.00; -1.50`, `9.999; D("1.005"); 10**8; D("1.00000000000000000001"); "0.30000000000000004"`},
		{"DATE", `date(1969, 12, 31); "2026-01-02"; datetime(2026, 1, 2)`, `"1969-12-31"; "2026-01-02"; "2026-01-02"`, `datetime(2026, 1, 2, 5); "2026-01-01x"; 5`},
		{"TIME", `time(1, 2); "03:04"`, `"01:02:00"; "03:04:00"`, `time(1, tzinfo=EAST); "25:00"`},
		{"TIMESTAMP", `datetime(2026, 1, 2, 3, tzinfo=EAST); "2026-01-02T03:04:05.5Z"`, `"2026-01-02T02:00:00"; "2026-01-02T04:04:05.5"`, `"soon"; 5`},
		{"TIMESTAMP_NS", `date(2026, 1, 2)`, `"2026-01-02T00:00:00"`, `date(9999, 1, 1)`},
		{"TIMESTAMP WITH TIME ZONE", `datetime(2026, 1, 2, 3); "2026-01-02 03:00:00-0100"`, `"2026-01-02T03:00:00+01:00"; "2026-01-02T05:00:00+01:00"`, `1.5`},
		{"VARCHAR", `"a"; 5; [1, "b"]; date(2026, 1, 2); datetime(2026, 1, 2)`, `"a"; "5"; "[1,\"b\"]"; "2026-01-02"; "2026-01-02 00:00:00"`, ``},
		{"JSON", `"a"; {"b": 1}; {datetime(2026, 1, 2): datetime(2026, 1, 2, tzinfo=EAST)}`, `"a"; {"b":1}; {"2026-01-02T00:00:00":"2026-01-02T00:00:00+02:00"}`, ``},
		{"BLOB[]", `[b"\xff\\x41", "é"]`, `["\\xFF\\x5Cx41","\\xC3\\xA9"]`, `[1]; b"a"`},
		{"INTEGER[2]", `(1, None); None`, `[1,null]; null`, `[1]; [1, 0.5]`},
		{`STRUCT("a,(" BIGINT, b DATE)`, `{"A,(": 1, "c": 2}; None`, `{"a,(":1,"b":null}; null`, `{"a,(": 1, "b": 2}; [1]`},
		{"MAP(INTEGER, DECIMAL(4,1)[])", `{1: [1.5]}`, `{"1":[1.5]}`, `{1: [1.55]}; {"x": []}`},
	}
	var columns []*workpb.Column
	for i, c := range cases {
		columns = append(columns, &workpb.Column{Name: fmt.Sprint("c", i), Type: c.typ})
	}
	f := newTestFunctionFromStep(t, evaluatorModule, &workpb.PythonStep{Options: &pb.PythonOptions{}, Columns: columns})
	for i, c := range cases {
		misfits := slices.DeleteFunc(strings.Split(c.misfits, "; "), func(s string) bool { return s == "" })
		var text strings.Builder
		for _, python := range slices.Concat(misfits, strings.Split(c.fit, "; ")) {
			fmt.Fprintf(&text, "row {'C%d': %s, 'other': 1}\n", i, python)
		}
		var batches []arrow.RecordBatch
		a, got := f.newAttempt(), &jsonRowCollector{}
		f.badRecords, f.maxBadRecords, a.TimeZone = nil, len(misfits), "Europe/Vienna"
		err := f.Run(t.Context(), a, linesInput(text.String()), batchRetainer{&batches})
		for _, b := range batches {
			field := b.Schema().Field(i)
			field.Name = "v"
			got.WriteRecords(array.NewRecordBatch(arrow.NewSchema([]arrow.Field{field}, nil), b.Columns()[i:i+1], b.NumRows()))
		}
		if err != nil || got.values() != c.want || len(f.badRecords) != len(misfits) {
			t.Errorf("%s: got %s, want %s; %d of %d misfits; %v", c.typ, got.values(), c.want, len(f.badRecords), len(misfits), err)
		}
	}
	f.badRecords, f.maxBadRecords = nil, 0
	f.expectFailure(linesInput(`row {"c0": 9.99}`), fatal, "parse of clean.py: the column \"c0\" has \"9.99\", which doesn't fit the type INTEGER")
	if !CanConvertResultsTo(slices.Delete(columns, 15, 16)) || CanConvertResultsTo([]*workpb.Column{{Type: "UUID[2]"}}) || CanConvertResultsTo([]*workpb.Column{{Type: "STRUCT(a UUID)[]"}}) {
		t.Error("only rare types are left to DuckDB")
	}
}

func TestArguments_JSONColumnsAreParsed(t *testing.T) {
	text := arrow.Field{Name: "v", Type: arrow.BinaryTypes.String, Nullable: true, Metadata: textreader.JSONTypeTag}
	in := tableInput(t, `[{"v": "1", "l": ["\"x\""]}, {"v": "[1, {\"a\": 18446744073709551617}]"}]`, text, nullableField("l", arrow.ListOfField(text)))
	newTestFunction(t, "def parse(r): return r", nil).expectOutput(in, `{"v":1,"l":["x"]}`+"\n"+`{"v":[1,{"a":18446744073709551617}],"l":null}`+"\n")
}

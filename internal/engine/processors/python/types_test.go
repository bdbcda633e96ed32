package python

import (
	"context"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// tableInput returns an input with one record batch, whose rows are given as JSON.
func tableInput(t *testing.T, rows string, fields ...arrow.Field) processor.Input {
	t.Helper()
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, arrow.NewSchema(fields, nil), strings.NewReader(rows))
	if err != nil {
		t.Fatal(err)
	}
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) }
	}}}}
}

func nullableField(name string, t arrow.DataType) arrow.Field {
	return arrow.Field{Name: name, Type: t, Nullable: true}
}

func TestArguments_HaveNativePythonTypes(t *testing.T) {
	in := tableInput(t, `[{"i": -5000000000, "u": 18446744073709551615, "s": 300, "f": 1.5, "b": true, "t": "é", "x": "AAH/", "n": null,
		"d": "2026-02-28", "at": "2026-02-28 23:59:59.000001", "old": "1969-12-31 23:59:59.5", "tz": "2026-02-28 01:02:03Z", "c": "23:59:59.999999",
		"m": "-12.50", "h": "99999999999999999999999999999999999999",
		"l": [1, null], "r": {"a": "x", "b": [2.5]}, "k": [{"key": "a", "value": 1}]}]`,
		nullableField("i", arrow.PrimitiveTypes.Int64), nullableField("u", arrow.PrimitiveTypes.Uint64), nullableField("s", arrow.PrimitiveTypes.Int16),
		nullableField("f", arrow.PrimitiveTypes.Float64), nullableField("b", arrow.FixedWidthTypes.Boolean), nullableField("t", arrow.BinaryTypes.String),
		nullableField("x", arrow.BinaryTypes.Binary), nullableField("n", arrow.BinaryTypes.String), nullableField("d", arrow.FixedWidthTypes.Date32),
		nullableField("at", &arrow.TimestampType{Unit: arrow.Microsecond}), nullableField("old", &arrow.TimestampType{Unit: arrow.Nanosecond}),
		nullableField("tz", &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: "+01:00"}),
		nullableField("c", arrow.FixedWidthTypes.Time64us), nullableField("m", &arrow.Decimal128Type{Precision: 10, Scale: 2}),
		nullableField("h", &arrow.Decimal128Type{Precision: 38}), nullableField("l", arrow.ListOf(arrow.PrimitiveTypes.Int64)),
		nullableField("r", arrow.StructOf(nullableField("a", arrow.BinaryTypes.String), nullableField("b", arrow.ListOf(arrow.PrimitiveTypes.Float64)))),
		nullableField("k", arrow.MapOf(arrow.BinaryTypes.String, arrow.PrimitiveTypes.Int64)))
	f := newTestFunction(t, `
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
want = dict(i=-5000000000, u=18446744073709551615, s=300, f=1.5, b=True, t="é", x=b"\x00\x01\xff", n=None,
    d=date(2026, 2, 28), at=datetime(2026, 2, 28, 23, 59, 59, 1), old=datetime(1969, 12, 31, 23, 59, 59, 500000),
    tz=datetime(2026, 2, 28, 2, 2, 3, tzinfo=timezone(timedelta(hours=1))), c=time(23, 59, 59, 999999),
    m=Decimal("-12.50"), h=99999999999999999999999999999999999999,
    l=[1, None], r={"a": "x", "b": [2.5]}, k={"a": 1})
def parse(record):
    for name, value in want.items():
        if repr(record[name]) != repr(value) or type(record[name]) is not type(value):
            yield f"{name} is {record[name]!r}, not {value!r}"
    if list(record) != list(want) or record["tz"].tzinfo is None:
        yield repr(record)
    yield "done"
`, nil)
	f.expectOutput(in, "{\"line\":\"done\"}\n")
}

func TestResults_EncodePythonTypesAsJSON(t *testing.T) {
	cases := map[string]string{
		`None`: `null`, `True`: `true`, `-1`: `-1`, `200`: `200`, `70000`: `70000`, `2**40`: `1099511627776`,
		`2**64-1`: `18446744073709551615`, `-2**63`: `-9223372036854775808`, `2**64`: `18446744073709551616`, `-2**100`: `-1267650600228229401496703205376`,
		`1.5`: `1.5`, `1e300`: `1e+300`, `float("nan")`: `null`, `-float("inf")`: `null`,
		`"a\"\n\x00é😀"`: `"a\"\n\u0000é😀"`, `"x"*300`: `"` + strings.Repeat("x", 300) + `"`,
		`b"a\x00'"`: `"a\\x00\\x27"`, `bytearray(b"ab")`: `"ab"`, `[bytearray()]`: `[""]`,
		`[]`: `[]`, `{}`: `{}`, `()`: `[]`, `(1, "a")`: `[1,"a"]`, `(1, 2, 3, 4)`: `[1,2,3,4]`, `[[1], {"a": [{}]}]`: `[[1],{"a":[{}]}]`,
		`{"b", "a"}`: `["a","b"]`, `frozenset([2])`: `[2]`, `{1: 2, None: 3, "x": 4}`: `{"1":2,"null":3,"x":4}`,
		`datetime(2026, 1, 2, 3, 4, 5, 6)`: `"2026-01-02T03:04:05.000006"`, `datetime(2026, 1, 2, tzinfo=timezone.utc)`: `"2026-01-02T00:00:00Z"`,
		`date(2026, 1, 2)`: `"2026-01-02"`, `time(1, 2)`: `"01:02:00"`, `timedelta(days=1, hours=1)`: `"1 days 3600 seconds 0 microseconds"`,
		`Decimal("1.10")`: `1.10`, `Decimal("1E+5")`: `1E+5`, `[Decimal("0.1")]`: `[0.1]`, `Decimal("NaN")`: `null`, `Decimal("1234567890.123456789")`: `1234567890.123456789`,
		`Point(1, "b")`: `{"x":1,"y":"b"}`, `Pair(1, [Pair(2, 3)])`: `{"a":1,"b":[{"a":2,"b":3}]}`, `OrderedDict(a=1)`: `{"a":1}`,
		`Color.RED`: `"red"`, `Shape.DOT`: `[1,2]`, `Level.LOW`: `1`, `UUID(int=1)`: `"00000000-0000-0000-0000-000000000001"`, `Path("/a/b")`: `"/a/b"`,
		`[{"i": i} for i in range(1500)][1499]`: `{"i":1499}`, `len(list(range(1500)))`: `1500`,
	}
	f := newTestFunction(t, `
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from uuid import UUID
class Color(str, Enum):
    RED = "red"
class Shape(Enum):
    DOT = (1, 2)
class Level(IntEnum):
    LOW = 1
@dataclass
class Point:
    x: int
    y: str
Pair = namedtuple("Pair", "a b")
def parse(line):
    return {"v": eval(line)}
`, nil)
	for python, want := range cases {
		f.expectOutput(linesInput(python), `{"v":`+want+"}\n")
	}
}

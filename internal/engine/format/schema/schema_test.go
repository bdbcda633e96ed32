package schema

import (
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/twmb/avro"
	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// avroRecordSchema returns the schema of a record. The arguments alternate between field names and types.
func avroRecordSchema(fields ...string) string {
	var list []string
	for i := 0; i < len(fields); i += 2 {
		list = append(list, fmt.Sprintf(`{"name": %q, "type": %s}`, fields[i], fields[i+1]))
	}
	return `{"type": "record", "name": "R", "fields": [` + strings.Join(list, ", ") + "]}"
}

func mustAvro(t testing.TB, text string) *Schema {
	t.Helper()
	s, err := ParseAvro(text, nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func formatColumns(columns []*workpb.Column) string {
	var parts []string
	for _, c := range columns {
		parts = append(parts, c.GetName()+" "+c.GetType())
	}
	return strings.Join(parts, ", ")
}

func avroDecimalSchema(precision, scale int) string {
	return fmt.Sprintf(`{"type": "bytes", "logicalType": "decimal", "precision": %d, "scale": %d}`, precision, scale)
}

func TestExtendColumns_UnifiesSchemaVersions(t *testing.T) {
	inner := func(fields ...string) string {
		return strings.Replace(avroRecordSchema(fields...), `"R"`, `"Inner"`, 1)
	}
	for _, c := range [][3]string{
		{avroRecordSchema("a", `"int"`), avroRecordSchema("b", `"string"`, "a", `"long"`), "a BIGINT, b VARCHAR"},
		{avroRecordSchema("a", `"long"`), avroRecordSchema("a", `["null", "int"]`), "a BIGINT"},
		{avroRecordSchema("a", `"int"`), avroRecordSchema("a", `"float"`), "a DOUBLE"},
		{avroRecordSchema("a", `"int"`), avroRecordSchema("a", `"string"`, "A", `"int"`), "a VARCHAR, A_1 INTEGER"},
		{avroRecordSchema("a", avroDecimalSchema(10, 2)), avroRecordSchema("a", avroDecimalSchema(6, 4)), "a DECIMAL(12,4)"},
		{avroRecordSchema("a", avroDecimalSchema(38, 0)), avroRecordSchema("a", avroDecimalSchema(6, 4)), "a VARCHAR"},
		{avroRecordSchema("a", inner("x", `"int"`)), avroRecordSchema("a", inner("y", `"int"`, "x", `"long"`)), "a STRUCT(x BIGINT, y INTEGER)"},
		{avroRecordSchema("a", inner("x", `"int"`)), avroRecordSchema("a", inner("X", `"int"`)), "a JSON"},
		{avroRecordSchema("a", `"int"`), avroRecordSchema("a", `["int", "string"]`), "a JSON"},
		{`"string"`, avroRecordSchema("declared", `"int"`), "value VARCHAR"},
	} {
		columns := []*workpb.Column{{Name: "Declared", Type: "DATE"}}
		versions := []*Schema{mustAvro(t, c[0]), mustAvro(t, c[1])}
		for round := range 2 { // a second round must add nothing, or a stream would grow forever
			for _, s := range versions {
				var changed bool
				if columns, changed = s.ExtendColumns(columns); changed && round > 0 {
					t.Errorf("%s changes again", formatColumns(columns))
				}
			}
		}
		if got, want := formatColumns(columns), "Declared DATE, "+c[2]; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// If the user has declared a column for a field, ExtendColumns must not add a second column for that field. Otherwise a
// stream would stop in order to add the column.
func TestExtendColumns_DoesNotDuplicateDeclaredColumn(t *testing.T) {
	s := mustAvro(t, avroRecordSchema("a", `"int"`, "A", `"int"`))
	columns, _ := s.ExtendColumns(nil)
	columns[1].Type, columns[1].OfSchema = "BIGINT", false
	if columns, changed := s.ExtendColumns(columns); changed {
		t.Errorf("got %s", formatColumns(columns))
	}
}

// readBack parses a record's JSON text using the columns of a schema. It returns the parsed record, or the reason
// why the record is bad.
func readBack(t *testing.T, s *Schema, text []byte) string {
	columns, _ := s.ExtendColumns(nil)
	decoder, err := format.ReadRequest{Columns: columns}.NewDecoder(processor.Input{Format: pb.Format_FORMAT_JSON, Columns: columns})
	if err != nil {
		t.Fatal(err)
	}
	decoder.AddBlock(textreader.Block{Text: append(text, '\n')}, &textreader.File{})
	batch := decoder.TakeBatch()
	if len(batch.BadRecords) > 0 {
		return batch.BadRecords[0].Err.Error()
	}
	return string(format.FormatRowAsJSON(batch, 0))
}

// Each value is encoded by the Avro library, and read into a column of the same type or of an earlier schema
// version's type. The value must either stay exact or be refused.
func TestAvro_ValuesStayExactOrAreRejected(t *testing.T) {
	fixed := func(size int, logical string) string {
		return fmt.Sprintf(`{"type": "fixed", "name": "F", "size": %d, "logicalType": %q}`, size, logical)
	}
	long := func(logical string) string { return `{"type": "long", "logicalType": "` + logical + `"}` }
	for _, c := range []struct {
		written, column string
		value           any
		want            string
	}{
		{long("timestamp-nanos"), "", time.Unix(-1, 1), `"1969-12-31T23:59:59.000000001"`},
		{long("timestamp-millis"), "", int64(math.MaxInt64), "doesn't fit"},
		{long("time-micros"), "", int64(1), `"00:00:00.000001"`},
		{long("unknown"), "", int64(-5), `-5`},
		{fixed(16, "uuid"), "", [16]byte{0: 0xab, 15: 1}, `"ab000000-0000-0000-0000-000000000001"`},
		{fixed(12, "duration"), "", [12]byte{0: 1, 4: 2, 8: 3}, `"1 months 2 days 3 milliseconds"`},
		{`{"type": "bytes", "logicalType": "big-decimal"}`, "", big.NewRat(-5, 4), `"-1.25"`},
		{`"double"`, `"float"`, 0.1, "doesn't fit"},
		{`"double"`, `"float"`, 0.5, "0.5"},
		{`"float"`, `"double"`, float32(0.1), "0.10000000149011612"},
		{`"long"`, `"double"`, int64(1<<53 + 1), "doesn't fit"},
		{`"long"`, `"int"`, int64(1 << 31), "doesn't fit"},
		{`"double"`, "", 9007199254740992.0, "9007199254740992.0"},
		{avroDecimalSchema(9, 3), avroDecimalSchema(9, 2), big.NewRat(1, 1000), "doesn't fit"},
	} {
		data, err := avro.MustParse(avroRecordSchema("v", c.written)).Encode(map[string]any{"v": c.value})
		if err != nil {
			t.Fatal(err)
		}
		s := mustAvro(t, avroRecordSchema("v", c.written))
		text, rest, err := s.AppendJSONRecord(nil, data, 1000)
		if c.column != "" {
			s = mustAvro(t, avroRecordSchema("v", c.column))
		}
		if got := readBack(t, s, text); err != nil || len(rest) > 0 || got != `{"v":`+c.want+"}" && !strings.Contains(got, ", which "+c.want) {
			t.Errorf("%s: %v gives %s, want %s: %v", c.written, c.value, got, c.want, err)
		}
	}
}

func TestJSONEncoding_DecimalsMatchMathBig(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		high, low, scale := rapid.Int64().Draw(t, "high"), rapid.Uint64().Draw(t, "low"), rapid.Int64Range(0, 45).Draw(t, "scale")
		want := new(big.Int).Lsh(big.NewInt(high), 64)
		if rapid.Bool().Draw(t, "small") {
			high, low, want = high>>63, uint64(high), big.NewInt(high)
		} else {
			want.Add(want, new(big.Int).SetUint64(low))
		}
		text, err := appendDecimal(nil, appendUnscaledDecimal(nil, high, low)[1:], scale)
		exact := new(big.Rat).SetFrac(want, new(big.Int).Exp(big.NewInt(10), big.NewInt(scale), nil))
		if err != nil || string(text) != exact.FloatString(int(scale)) {
			t.Fatalf("got %s, want %s: %v", text, exact.FloatString(int(scale)), err)
		}
	})
}

func TestJSONEncoding_FloatsAndTimesRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var back float64
		cents := rapid.Map(rapid.Int64(), func(n int64) float64 { return float64(n) / 100 })
		f := rapid.OneOf(rapid.Float64(), cents).Draw(t, "f")
		if text := appendJSONFloat(nil, f); json.Unmarshal(text, &back) != nil || math.Float64bits(back) != math.Float64bits(f) {
			t.Fatalf("%v becomes %s", f, text)
		}
		var read time.Time
		at := time.Unix(rapid.Int64Range(-62e9, 253e9).Draw(t, "seconds"), rapid.Int64Range(0, 1e9-1).Draw(t, "nanos"))
		if text := appendJSONTimestamp(nil, at, true); json.Unmarshal(text, &read) != nil || !read.Equal(at) {
			t.Fatalf("%v becomes %s", at, text)
		}
	})
}

// Decoding arbitrary bytes must give valid JSON or an error, and must take little time and memory.
func TestLimits_RejectMalformedAvroValues(t *testing.T) {
	s := mustAvro(t, avroRecordSchema("nulls", `{"type": "array", "items": "null"}`, "m", `{"type": "map", "values": ["null", "R", "boolean", "double"]}`,
		"e", `{"type": "enum", "name": "E", "symbols": ["A"]}`, "d", avroDecimalSchema(5, 2), "s", `"string"`))
	for data, want := range map[string]error{
		"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01":  ErrValueTooLong,
		strings.Repeat("\x00\x02\x00\x02", 100_000): errValueTooDeep,
		"\x00\x00\x00\x00\x02\xff":                  errNotUTF8,
		"\x00\x00\x00\x00\x01":                      errTruncatedValue,
	} {
		if _, _, err := s.AppendJSONRecord(nil, []byte(data), 1<<20); err != want {
			t.Errorf("%.20q: %v, want %v", data, err, want)
		}
	}
	rapid.Check(t, func(t *rapid.T) {
		data := rapid.SliceOf(rapid.OneOf(rapid.ByteMax(6), rapid.Byte())).Draw(t, "data")
		if text, _, err := s.AppendJSONRecord(nil, data, 1000); err == nil && !json.Valid(text) {
			t.Fatalf("%s is no JSON", text)
		}
	})
}

// In these schemas each type uses the next type twice, so the fully expanded columns would have a billion fields.
func TestLimits_RejectExponentialSchemas(t *testing.T) {
	inAvro, inProto, inJSON := `"int"`, `syntax = "proto3"; message M0 { int32 a = 1; }`, `"t0": {"type": "string"}`
	for i, name := 1, `"int"`; i <= 30; i++ {
		inAvro = strings.Replace(avroRecordSchema("a", inAvro, "b", name), `"R"`, fmt.Sprintf(`"R%d"`, i), 1)
		name = fmt.Sprintf(`"R%d"`, i)
		inProto += fmt.Sprintf("message M%d { M%d a = 1; M%[2]d b = 2; }", i, i-1)
		inJSON += fmt.Sprintf(`, "t%d": {"properties": {"a": {"$ref": "#/d/t%d"}, "b": {"$ref": "#/d/t%[2]d"}}}`, i, i-1)
	}
	_, avroErr := ParseAvro(inAvro, nil)
	_, jsonErr := ParseJSONSchema(`{"$ref": "#/d/t30", "d": {`+inJSON+"}}", nil)
	file, protoErr := ParseProtobuf(t.Context(), inProto, nil)
	if protoErr == nil {
		_, protoErr = file.MessageSchema(file.RootMessageName())
	}
	if avroErr != errSchemaTooLarge || jsonErr != errSchemaTooLarge || protoErr != errSchemaTooLarge {
		t.Errorf("Avro: %v; JSON: %v; Protobuf: %v", avroErr, jsonErr, protoErr)
	}
}

// A schema may use a long name many times. Expanding all uses, in an SQL type or in a value's JSON, would take
// gigabytes.
func TestLimits_RejectRepeatedLongNames(t *testing.T) {
	long := strings.Repeat("x", 20_000)
	uses := func(first, use string) string {
		for i := range 100 {
			first += fmt.Sprintf(use, i+1)
		}
		return first
	}
	inAvro := func(named string) string {
		return uses(`{"type": "record", "name": "Outer", "fields": [{"name": "a", "type": `+named+"}", `, {"name": "a%d", "type": "R"}`) + "]}"
	}
	inProto := func(named string) (*Schema, error) {
		file, err := ParseProtobuf(t.Context(), uses(`syntax = "proto3"; message Outer {`, "R a%d = %[1]d;")+"}"+named, nil)
		if err != nil {
			t.Fatal(err)
		}
		return file.MessageSchema("Outer")
	}
	_, avroErr := ParseAvro(inAvro(avroRecordSchema(long, `"int"`)), nil)
	_, protoErr := inProto("message R { int32 " + long + " = 1; }")
	_, jsonErr := ParseJSONSchema(uses(`{"R": {"properties": {"`+long+`": {}}}, "properties": {"a": {}`, `, "a%d": {"$ref": "#/R"}`)+"}}", nil)
	if avroErr != errSchemaTooLarge || jsonErr != errSchemaTooLarge || protoErr != errSchemaTooLarge {
		t.Errorf("Avro: %v; JSON: %v; Protobuf: %v", avroErr, jsonErr, protoErr)
	}
	protoEnums, _ := inProto("enum R { " + long + " = 0; }")
	avroEnums := mustAvro(t, inAvro(`{"type": "enum", "name": "R", "symbols": ["`+long+`"]}`))
	for s, data := range map[*Schema][]byte{protoEnums: nil, avroEnums: make([]byte, 101)} {
		if text, _, err := s.AppendJSONRecord(nil, data, 1000); err != ErrValueTooLong || len(text) > 2*len(long) {
			t.Errorf("%d bytes: %v", len(text), err)
		}
	}
}

// These schemas have invalid attributes. They must still work, because schema registries accept them and Java's
// Avro library reads their messages.
func TestAvro_IgnoresInvalidAttributes(t *testing.T) {
	for typ, want := range map[string]string{
		`"string", "default": null`:                                                           "a VARCHAR",
		`["null", "int"], "default": "null"`:                                                  "a INTEGER",
		`"int", "aliases": ["a"], "order": "up"`:                                              "a INTEGER",
		`{"type": "bytes", "logicalType": "decimal"}`:                                         "a BLOB",
		avroDecimalSchema(2, 5):                                                               "a BLOB",
		avroDecimalSchema(5, -2):                                                              "a BLOB",
		avroDecimalSchema(5, 0) + `, "default": 0`:                                            "a DECIMAL(5,0)",
		`{"type": "enum", "name": "E", "symbols": ["A"], "default": "B"}`:                     "a VARCHAR",
		`{"type": "fixed", "name": "F", "size": 1, "logicalType": "decimal", "precision": 2}`: "a DECIMAL(2,0)",
		`{"type": "fixed", "name": "F", "size": 1, "logicalType": "decimal", "precision": 3}`: "a BLOB",
	} {
		if got := formatColumns(mustAvro(t, avroRecordSchema("a", typ)).columns); got != want {
			t.Errorf("%s: %s, want %s", typ, got, want)
		}
	}
}

func TestProtobuf_ResolvesBuiltInImports(t *testing.T) {
	file, err := ParseProtobuf(t.Context(), `syntax = "proto3";
		import "confluent/meta.proto"; import "confluent/type/decimal.proto"; import "google/type/date.proto";
		message Order { confluent.type.Decimal price = 1 [(confluent.field_meta) = {params: [{key: "scale", value: "2"}]}]; google.type.Date day = 2; }`,
		[]Reference{{"confluent/type/decimal.proto", "another file"}})
	if err != nil {
		t.Fatal(err)
	}
	s, err := file.MessageSchema("Order")
	if err != nil {
		t.Fatal(err)
	}
	text, _, err := s.AppendJSONRecord(nil, []byte("\x0a\x05\x0a\x01\xfb\x18\x02"), 1000)
	if got, want := readBack(t, s, text), `{"price":"-0.05","day":null}`; err != nil || got != want {
		t.Errorf("got %s, want %s: %v", got, want, err)
	}
}

func TestFieldsReadAsNull_FindsRenameInReference(t *testing.T) {
	version := func(field string) *Schema {
		address := `{"type": "record", "name": "Address", "fields": [` + field + `]}`
		s, err := ParseAvro(avroRecordSchema("home", `"Address"`), []Reference{{"Address", address}})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	earlier := version(`{"name": "zip", "type": "int"}`)
	later := version(`{"name": "code", "type": "int", "aliases": ["zip"]}`)
	if got := fmt.Sprint(earlier.FieldsReadAsNull(later), later.FieldsReadAsNull(later)); got != "[Address.code (earlier zip)] []" {
		t.Errorf("got %s", got)
	}
}

package textreader

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// jsonResult is the result of reading a text: each row as JSON, with its offset.
type jsonResult struct {
	rows    []string
	offsets []int64
	bad     []BadRecord
	err     error
}

func readJSON(t testing.TB, o DecoderOptions, text string, blockSize int) (r jsonResult) {
	t.Helper()
	o.Format, o.MaxRecordBytes = JSON, 64<<20
	decoder, scanner := NewDecoder(o), NewScanner(&o.Dialect, strings.NewReader(text), 0)
	take := func() {
		batch := decoder.TakeBatch()
		var out bytes.Buffer
		if err := array.RecordToJSON(batch, &out); err != nil {
			t.Fatal(err)
		}
		for row := range strings.Lines(out.String()) {
			r.rows = append(r.rows, strings.TrimSpace(row))
		}
		r.offsets, r.bad = append(r.offsets, batch.rowOffsets...), append(r.bad, batch.BadRecords...)
	}
	for {
		block, err := scanner.Next(make([]byte, blockSize))
		if err != nil {
			if take(); err != io.EOF {
				r.err = err
			}
			return r
		}
		for block = decoder.AddBlock(block, &File{}); len(block.Text) > 0; block = decoder.AddBlock(block, &File{}) {
			take()
		}
	}
}

// String lists the rows, the bad records and the error.
func (r jsonResult) String() string {
	lines := append([]string{}, r.rows...)
	for _, bad := range r.bad {
		lines = append(lines, fmt.Sprintf("%d: %v", bad.Offset, bad.Err))
	}
	if r.err != nil {
		lines = append(lines, r.err.Error())
	}
	return strings.Join(lines, " | ")
}

// jsonOptions builds DecoderOptions from two strings: a list of columns such as "a BIGINT", and a list of settings such
// as "guessed".
func jsonOptions(columns, settings string) (o DecoderOptions) {
	has := func(word string) bool { return strings.Contains(settings, word) }
	o.MultilineJSON, o.RejectUnknownFields, o.AllowNonObjects, o.FieldNames = has("documents"), has("closed"), has("whole"), []string{"known"}
	parts, _ := SplitTypeList(columns)
	for _, part := range parts {
		name, typ := CutFieldName(part)
		c := Column{Name: name, SourceKey: name, Type: typ, IsTypeInferred: has("guessed"), RejectUnknownFields: o.RejectUnknownFields}
		if o.AllowNonObjects {
			c.Source = SourceRecord
		}
		o.Columns = append(o.Columns, c)
	}
	return o
}

func TestJSON_DecodesRowsAndBadRecords(t *testing.T) {
	for _, c := range []struct{ columns, settings, text, want string }{
		{"a BIGINT", "", "{\"a\":1}\r\n\n \nnull\n{} {\"b\":[{}],\"a\" : -2 }", `{"a":1} | {"a":null} | {"a":null} | {"a":-2}`},
		{"a BIGINT", "", "{\"a\":1} x\n{\"a\":2}\n5\n{\"a\":\n", `{"a":2} | 0: malformed JSON: expected a value at byte 8 of the record, found "x" | 18: it is not a JSON object | 20: malformed JSON: expected a value, but the record ends`},
		{"a BIGINT", "", `{"a":2,"\u0061":3}`, `0: an object has the key "a" twice`},
		{"a BIGINT", "", `{"a":2,"b":3,"b":"\ud800` + "\xff\"}", `{"a":2}`},
		{"a BIGINT", "", `{"a":1.5}`, `0: the column "a" has "1.5", which doesn't fit the type BIGINT`},
		{"a BIGINT, b BOOLEAN", "", `{"a":"7","b":"true"}`, `{"a":7,"b":true}`},
		{"a BIGINT", "guessed", `{"a":"7"}`, `0: the column "a" has "7", which doesn't fit the type BIGINT`},
		{"id BIGINT", "", "{\"ID\":1}\n{\"ID\":2,\"id\":3}\n{\"ID\":4,\"Id\":5}", `{"id":1} | {"id":3} | 25: an object has the key "id" twice`},
		{"id BIGINT", "guessed", `{"ID":1}`, `{"id":null}`},
		{"a VARCHAR", "guessed", `{"a":"\u00e9\n\ud83d\ude00"} {"a":1.50} {"a":[ 1, "\u00e9 \"" ]}`, `{"a":"é\n😀"} | {"a":"1.50"} | {"a":"[1,\"é \\\"\"]"}`},
		{"a VARCHAR", "guessed closed", `{"a":1}`, `0: the column "a" has "1", which doesn't fit the type VARCHAR`},
		{"a VARCHAR", "", `{"a":"\ud800x"}`, `0: a string has half of a UTF-16 surrogate pair`},
		{"a JSON", "", "{\"a\":[\"\xff\"]}", `0: the column "a" has invalid UTF-8`},
		{"a JSON", "", `{"a":"x"} {"a":1} {"a":null}`, `{"a":"\"x\""} | {"a":"1"} | {"a":null}`},
		{"a UUID", "guessed", `{"a":"x"}`, `0: the column "a" has "x", which doesn't fit the type UUID`},
		{"a STRUCT(x BIGINT[], y VARCHAR)[]", "", "{\"a\":[{\"x\":[1,\"no\"]}]}\n{\"a\":[{\"x\":[2,null],\"z\":0},null,{\"y\":\"t\"}]}", `{"a":[{"x":[2,null],"y":null},null,{"x":null,"y":"t"}]} | 0: the column "a" has "no", which doesn't fit the type BIGINT`},
		{"a BIGINT[2]", "", `{"a":[1]}`, `0: the column "a" has "[1]", which doesn't fit the type BIGINT[2]`},
		{"a MAP(VARCHAR, BIGINT)", "", "{\"a\":{\"k\":1,\"k\":2}}\n{\"a\":{\"\":1,\"l\":null}}", `{"a":[{"key":"","value":1},{"key":"l","value":null}]} | 0: an object has the key "k" twice`},
		{"a STRUCT(x BIGINT)", "closed", "{\"known\":1}\n{\"b\":1}\n{\"a\":{\"y\":1}}", `{"a":null} | 12: its field "b" is in no object of the sample | 20: the field "y" in the column "a" is in no object of the sample`},
		{"a BIGINT", "", `{"b":` + strings.Repeat("[", 1e5), `0: the JSON is nested more than 1000 levels deep`},
		{"json BIGINT[]", "whole", "[1,2]\n[]", `{"json":[1,2]} | {"json":[]}`},
		{"json BIGINT", "whole documents", "[1,2 ,\n03,null,]4", `{"json":1} | {"json":2} | {"json":null} | {"json":4} | 7: malformed JSON: expected the end of the value at byte 1 of the record, found "3"`},
		{"a BIGINT", "documents", "[{\"a\":1},{\"a\":\"]\"},\n{\"a\"\n:3}] {\"a\":4}{\"a\":5}", `{"a":1} | {"a":3} | {"a":4} | {"a":5} | 9: the column "a" has "]", which doesn't fit the type BIGINT`},
		{"a BIGINT", "documents", `{"a":1} {"a":2, {"a":3}`, `{"a":1} | malformed JSON: the text lacks a closing brace at byte 23`},
		{"a BIGINT", "documents", `[{"a":1},`, `{"a":1} | malformed JSON: the text lacks its closing bracket at byte 9`},
		{"a BIGINT", "documents", `[{"a":1}{"a":2}]`, `{"a":1} | malformed JSON: the text lacks a comma at byte 8`},
		{"json BIGINT", "whole documents", "0. 0", `{"json":0} | 0: malformed JSON: expected a digit, but the record ends`},
		{"a BIGINT", "documents", `[,]`, `malformed JSON: the text lacks an element at byte 1`},
		{"a BIGINT", "documents", `[]] {"a":`, `2: malformed JSON: expected a value at byte 0 of the record, found "]" | 4: malformed JSON: expected a value, but the record ends`},
	} {
		for _, size := range []int{1, 7, 4096} {
			if got := readJSON(t, jsonOptions(c.columns, c.settings), c.text, size).String(); got != c.want {
				t.Errorf("%.80q as %s (%s), blocks of %d:\n got %s\nwant %s", c.text, c.columns, c.settings, size, got, c.want)
			}
		}
	}
}

func TestJSON_MismatchSuggestsWiderType(t *testing.T) {
	o := jsonOptions(`a BIGINT, b STRUCT("x y" BIGINT[], z BIGINT), c MAP(VARCHAR, BIGINT), d BOOLEAN`, "guessed")
	got := readJSON(t, o, `{"a":1.5,"b":{"x y":[1,2.5,3.5]},"c":{"k":0.5},"d":1}`, 99)
	var wider []string
	for _, m := range got.bad[0].Err.(TypeMismatches) {
		wider = append(wider, m.WiderType)
	}
	if want := []string{"DOUBLE", `STRUCT("x y" DOUBLE[], z BIGINT)`, "MAP(VARCHAR, DOUBLE)", ""}; !slices.Equal(wider, want) {
		t.Errorf("got %q, want %q", wider, want)
	}
}

// The number of NULLs that one record may add must be limited, because each empty object needs a NULL in every
// field of its STRUCT.
func TestJSON_LimitsNullPadding(t *testing.T) {
	longtest.Skip(t)
	fields := make([]string, 1000)
	for i := range fields {
		fields[i] = fmt.Sprint("f", i, " BOOLEAN")
	}
	o := jsonOptions("a STRUCT("+strings.Join(fields, ", ")+")[]", "")
	o.Format = JSON
	line := func(objects int) string { return `{"a":[{}` + strings.Repeat(",{}", objects) + "]}\n" }
	decoder, block := NewDecoder(o), Block{Text: []byte(strings.Repeat(line(1000), 100))}
	decoder.AddBlock(block, &File{})
	if rows := decoder.TakeBatch().NumRows(); rows == 0 || rows > 10 {
		t.Errorf("the batch has %d rows of a million NULLs each", rows)
	}
	decoder.AddBlock(Block{Text: []byte(line(100_000))}, &File{})
	if bad := decoder.TakeBatch().BadRecords; len(bad) != 1 || bad[0].Err != errRecordTooLarge {
		t.Errorf("%d bad records", len(bad))
	}
}

func TestJSON_LimitsKeyPrefixCache(t *testing.T) {
	var text strings.Builder
	for i := range 20_000 {
		fmt.Fprintf(&text, `{"k%d":0,"a":%d}`+"\n", i, i)
	}
	o := jsonOptions("a BIGINT", "")
	o.Format = JSON
	decoder := NewDecoder(o)
	decoder.AddBlock(Block{Text: []byte(text.String())}, &File{})
	if a := decoder.TakeBatch().Column(0).(*array.Int64); a.NullN() > 0 || a.Value(19_999) != 19_999 {
		t.Errorf("%d NULLs", a.NullN())
	}
	if steps := len(decoder.json.rootObject.keyPrefixCache); steps > 5000 {
		t.Errorf("%d steps are cached", steps)
	}
}

func TestIsMultilineJSON(t *testing.T) {
	for want, texts := range map[bool][]string{
		true: {
			`[]`, " [1,2]\n", `[{"a":1},{"a`, "[\n{\"a\":1}\n,{\"a\":tr", "[{\"a\":1},\n{bad}]", `[{"a":1},{bad}]`,
			"{\n \"a\": 1\n}\n", "{\n \"a\": 1,\n \"b", "{\n \"a\": bad\n}", "{}\n{\n \"a\": 1\n}", `{"a":1}{"a":2}`, `{"a":1} {"a`,
		},
		false: {
			"", "\n", `{"a":1}`, `{"a":"long`, "{\"a\":1\n", "1\n2\n", "[1]\n[2]\n", "[1]\n[2", "{}{}\n", "{}{}\n{}{}\n",
			"{broken\n{}\n", "{\"a\":1,\n{}\n", "{\"a\":\n{}\n{}\n", "[INFO] start\n{}\n", "text\ntext\n", "{}\n{\"a\":\n{}",
		},
	} {
		for _, text := range texts {
			if IsMultilineJSON([]byte(text)) != want {
				t.Errorf("%q: want %t", text, want)
			}
		}
	}
}

// TestDetectJSON_InfersTypesInEdgeCases covers the cases in which detection differs from DuckDB's, or which DuckDB
// doesn't handle.
func TestDetectJSON_InfersTypesInEdgeCases(t *testing.T) {
	for text, want := range map[string]string{
		`{"a":null,"b":[],"c":{"d":null}}`:                                    "a VARCHAR, b VARCHAR[], c STRUCT(d VARCHAR)",
		`{"a":1} {"a":-1}`:                                                    "a BIGINT",
		`{"a":18446744073709551616,"b":1e400}`:                                "a HUGEINT, b JSON",
		`{"a":"123E4567-e89b-12d3-a456-426614174000"}`:                        "a VARCHAR",
		`{"a":{"b":1,"B":2},"c":{"":true}}`:                                   "a MAP(VARCHAR, BIGINT), c MAP(VARCHAR, BOOLEAN)",
		`{"a":1,"A":2,"":3,"a_1":4,"C2":5,"\u0000":6}`:                        `a BIGINT, A_2 BIGINT of "A", C2_1 BIGINT of "", a_1 BIGINT, C2 BIGINT, C5 BIGINT of "\x00"`,
		`{"t":"2026-01-06T10:00:00Z"}`:                                        "t " + TimestampTZ,
		`{"t":{"a":["2026-01-06T10:00:00+02:00"],"b":"2026-01-06 10:00"}}`:    "t STRUCT(a " + TimestampTZ + "[], b TIMESTAMP)",
		`{"t":"2026-01-06T10:00:00Z"} {"t":"2026-01-06T10:00:00"}`:            "t VARCHAR",
		`{"a":12e3,"b":NaN,"c":1.10,"d":0.12345678901234567890123} {"c":1.1}`: "a DOUBLE, b DOUBLE, c DOUBLE, d JSON",
		`{"t":"2026-01-06 10:00:00.123456789"}`:                               "t VARCHAR",
		`{"t":{"a":"30-04-2024","b":"2024-04-30"},"u":["30-04-2024"]}`:        "t STRUCT(a VARCHAR, b DATE), u VARCHAR[]",
		"[1]\n{\"a\":1,\"a\":\"x\",\"\xff\":2}\nx\n{\"a\":\"x\",\"b\":2} }":   "a BIGINT",
		`{"t":"2026-01-02"} {"t":"2026-01-02 10:00:00"}`:                      "t TIMESTAMP",
		"\nnull":  "json JSON",
		"{a}\n{]": `json JSON: malformed JSON: expected a key in quotes at byte 1 of the record, found "a"`,
		`{"a":` + strings.Repeat("[", 999) + strings.Repeat("]", 999) + "}": "a JSON" + strings.Repeat("[]", maxTypeDepth),
	} {
		columns, err := DetectJSON(false, []byte(text))
		var list []string
		for _, c := range columns {
			column := c.Name + " " + c.Type
			if c.Source == SourceField && c.SourceKey != c.Name {
				column += fmt.Sprintf(" of %q", c.SourceKey)
			}
			list = append(list, column)
		}
		got := strings.Join(list, ", ")
		if err != nil {
			got += ": " + err.Error()
		}
		if got != want {
			t.Errorf("%.80q:\n got %s\nwant %s", text, got, want)
		}
	}
}

func TestJSON_AppliesUTCOffsetsAfterSample(t *testing.T) {
	const first = `{"ts":"2026-01-06T10:00:00Z"}` + "\n"
	columns, _ := DetectJSON(false, []byte(first))
	got := readJSON(t, DecoderOptions{Columns: columns}, first+`{"ts":"2026-01-06T10:00:00+02:00"}`, 99)
	if len(got.rows) != 2 || !strings.Contains(got.rows[0], "10:00:00") || !strings.Contains(got.rows[1], "08:00:00") {
		t.Error(got)
	}
}

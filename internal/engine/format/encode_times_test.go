package format

import (
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestJSON_NestedTimestampsFollowRFC3339(t *testing.T) {
	zoned, local := arrow.FixedWidthTypes.Timestamp_us, &arrow.TimestampType{Unit: arrow.Microsecond}
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "list", Type: arrow.ListOf(zoned)},
		{Name: "struct", Type: arrow.StructOf(arrow.Field{Name: "at", Type: local})},
		{Name: "map", Type: arrow.MapOf(zoned, local)},
	}, nil)
	const row = `[{"list": [0], "struct": {"at": 0}, "map": [{"key": 0, "value": 0}]}]`
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(row))
	must.OK(t, err)

	const want = `{"list":["1970-01-01T00:00:00Z"],"struct":{"at":"1970-01-01T00:00:00"},"map":{"1970-01-01T00:00:00Z":"1970-01-01T00:00:00"}}` + "\n"
	if got := string(FormatJSONLines(batch)); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	// Stored keys and digests use this form.
	earlier := strings.NewReplacer("T", " ", "Z", "+00").Replace(want)
	if got := string(FormatIdentityLines(batch)); got != earlier {
		t.Errorf("the identity is %s, want %s", got, earlier)
	}
}

func TestJSON_BothFormsOfTimestampHaveOneType(t *testing.T) {
	for _, c := range []struct{ text, json, sqlType string }{
		{"2026-03-01 08:00:00", "2026-03-01T08:00:00", "TIMESTAMP"},
		{"2026-03-01 08:00:00.120000", "2026-03-01T08:00:00.12", "TIMESTAMP"},
		{"2026-03-01 08:00:00+00", "2026-03-01T08:00:00Z", textreader.TimestampTZ},
		{"2026-03-01 08:00:00+00:00", "2026-03-01T08:00:00Z", textreader.TimestampTZ},
		{"2026-03-01 08:00:00.5+01", "2026-03-01T08:00:00.5+01:00", textreader.TimestampTZ},
		{"2026-03-01 08:00:00-03:30", "2026-03-01T08:00:00-03:30", textreader.TimestampTZ},
		{"1880-01-02 01:05:21+01:05:21", "1880-01-02T00:00:00Z", textreader.TimestampTZ},
		{"-infinity", "-infinity", "VARCHAR"},
	} {
		if got := TimestampTextForJSON(c.text); got != c.json {
			t.Errorf("%s becomes %s, want %s", c.text, got, c.json)
		}
		before, after := []byte(`{"at":"`+c.text+`"}`), []byte(`{"at":"`+c.json+`"}`)
		for _, files := range [][][]byte{{before}, {after}, {before, after}} {
			if got := must.Get(textreader.DetectJSON(false, files...))[0].Type; got != c.sqlType {
				t.Errorf("%s has the type %s, want %s", files, got, c.sqlType)
			}
		}
	}
}

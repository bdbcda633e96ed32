package sink

import (
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestSpilledText_KeepsItsOrder(t *testing.T) {
	text := func(s string) *EpochResults { return &EpochResults{Text: []byte(s)} }
	spilled := func(s string) *EpochResults {
		r := text(s[:1])
		must.OK(t, r.SpillFrom(text(s[1:]), t.TempDir()))
		return r
	}
	for i, first := range []*EpochResults{text("abc"), spilled("abc")} {
		var all EpochResults
		all.MoveFrom(first)
		all.MoveFrom(spilled("de"))
		all.MoveFrom(text("f"))
		must.OK(t, all.SpillFrom(text("g"), t.TempDir()))
		all.MoveFrom(spilled("hi"))
		if string(all.Text) != "abcdefghi" || all.textFile == nil {
			t.Errorf("case %d: got %q in the file %v", i, all.Text, all.textFile)
		}
		all.Release()
	}
}

func TestSpilledRecords_AreEqualAndOutliveTheResults(t *testing.T) {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "s", Type: arrow.StructOf(arrow.Field{Name: "l", Type: arrow.ListOf(arrow.BinaryTypes.String), Nullable: true}), Nullable: true},
		{Name: "d", Type: &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: arrow.BinaryTypes.String}, Nullable: true},
	}, nil)
	const rows = `[{"s": {"l": ["a", null]}, "d": "x"}, {"s": null, "d": "y"}, {"s": {"l": ["", "bc"]}, "d": null}]`
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(rows))
	must.OK(t, err)

	var all EpochResults
	must.OK(t, all.SpillFrom(&EpochResults{Records: []arrow.RecordBatch{batch.NewSlice(0, 1), batch.NewSlice(1, 3)}}, t.TempDir()))
	kept := all.Records[1].NewSlice(0, 2)
	defer kept.Release()
	all.Release()
	if want := batch.NewSlice(1, 3); !array.RecordEqual(kept, want) {
		t.Errorf("got %v, want %v", kept, want)
	}
}

package sink

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// The commits form one Arrow stream. If the columns change, an ordinary reader must fail, and not end early.
func TestConsole_WritesOneArrowStream(t *testing.T) {
	var out bytes.Buffer
	console := &Console{Out: &out, Format: pb.Format_FORMAT_ARROW}
	commit := func(typ arrow.DataType, rows string) {
		schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: typ}}, nil)
		batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(rows))
		if err == nil {
			err = console.Commit(t.Context(), &EpochResults{Records: []arrow.RecordBatch{batch}}, nil)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	check := func(records processor.Records, fails bool, want ...string) {
		t.Helper()
		var got []string
		failed := false
		for batch, err := range records {
			if failed = err != nil; !failed {
				got = append(got, fmt.Sprint(batch.Column(0)))
			}
		}
		if failed != fails || !slices.Equal(got, want) {
			t.Errorf("got %q, failed = %t; want %q, %t", got, failed, want, fails)
		}
	}
	commit(arrow.PrimitiveTypes.Int64, `[{"v":1},{"v":2}]`)
	commit(arrow.BinaryTypes.String, `[]`)
	commit(arrow.PrimitiveTypes.Int64, `[{"v":3}]`)
	check(format.ReadArrowRecords(bytes.NewReader(out.Bytes())), false, "[1 2]", "[3]")

	commit(arrow.BinaryTypes.String, `[{"v":"a"}]`)
	check(format.ReadArrowRecords(bytes.NewReader(out.Bytes())), true, "[1 2]", "[3]")
	check(format.ReadMultiSchemaArrow(bytes.NewReader(out.Bytes())), false, "[1 2]", "[3]", `["a"]`)
}

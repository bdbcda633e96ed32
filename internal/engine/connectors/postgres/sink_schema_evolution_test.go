package postgres

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
)

// A new schema version promotes one field from long to double, and another from int to long. The query renames the
// second field.
func testWidensPromotedFields(t *testing.T, to *TableSink) {
	queryStrings(t, to, "CREATE TABLE t (amount bigint, order_id integer)")
	queryStrings(t, to, "COMMENT ON TABLE t IS '"+createdByMillraceComment+"'")
	queryStrings(t, to, "INSERT INTO t VALUES (9007199254740993, 1)")
	schema := arrow.NewSchema([]arrow.Field{{Name: "amount", Type: arrow.PrimitiveTypes.Float64}, {Name: "order_id", Type: arrow.PrimitiveTypes.Int64}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"amount": 1.5, "order_id": 5000000000}]`))
	must.OK(t, err)
	results := &sink.EpochResults{}
	must.OK(t, results.WriteRecords(batch))
	to.OnSchemas([]string{"amount", "id"}, nil)
	must.OK(t, to.Commit(t.Context(), results, nil))
	if got := fmt.Sprint(queryStrings(t, to, "SELECT t::text FROM t ORDER BY order_id")); got != "[(9007199254740993,1) (1.5,5000000000)]" {
		t.Errorf("got %s", got)
	}
}

func testChecksChangedColumns(t *testing.T, to *TableSink) {
	queryStrings(t, to, "CREATE TABLE t (amount bigint, empty text)")
	wantObstacle := func(name string, typ arrow.DataType, want string) {
		t.Helper()
		got := must.Get(to.CheckChangedColumns(t.Context(), arrow.NewSchema([]arrow.Field{{Name: name, Type: typ}}, nil)))
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", name, got, want)
		}
	}
	wantObstacle("coupon", arrow.BinaryTypes.String, `ADD COLUMN IF NOT EXISTS "coupon" text`)
	wantObstacle("amount", arrow.PrimitiveTypes.Float64, `ALTER COLUMN "amount" TYPE numeric`)
	wantObstacle("empty", arrow.PrimitiveTypes.Int64, "")

	queryStrings(t, to, "COMMENT ON TABLE t IS '"+createdByMillraceComment+"'")
	wantObstacle("coupon", arrow.BinaryTypes.String, "")
	wantObstacle("amount", arrow.PrimitiveTypes.Float64, "")
	wantObstacle("empty", arrow.PrimitiveTypes.Int64, `ALTER COLUMN "empty" TYPE bigint`)
}

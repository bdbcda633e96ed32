package postgres

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

func testRefusesNumbersInEmptyText(t *testing.T, db *TableSink) {
	schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: arrow.PrimitiveTypes.Int64, Nullable: true}}, nil)
	for i, c := range []struct {
		stored, comment, value string
		isRefused              bool
	}{
		{"NULL", createdByMillraceComment, "9", true},
		{"NULL", createdByMillraceComment, "null", false},
		{"'x'", createdByMillraceComment, "9", false},
		{"NULL", "declared by its user", "9", false},
	} {
		must.OK(t, db.execf(t.Context(), "DROP TABLE IF EXISTS t; CREATE TABLE t (v text); INSERT INTO t VALUES (%s); COMMENT ON TABLE t IS '%s'",
			c.stored, c.comment))
		table := newPlannedSink(t, &pb.PostgresSink{Url: db.spec.GetUrl(), Table: "t"}, fmt.Sprint("empty-text-", i))
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"v": `+c.value+"}]"))
		must.OK(t, err)
		if err := w.WriteRecords(batch); c.isRefused {
			wantError(t, err, `ALTER COLUMN "v" TYPE bigint`)
		} else {
			must.OK(t, err)
		}
		w.Abandon()
	}
}

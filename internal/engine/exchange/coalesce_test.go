package exchange

import (
	"fmt"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

func TestCoalesceBatches_KeepsSchemasSeparate(t *testing.T) {
	records := func(yield func(arrow.RecordBatch, error) bool) {
		for i, name := range "aaaba" {
			b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: string(name), Type: arrow.PrimitiveTypes.Int64}}, nil))
			b.Field(0).(*array.Int64Builder).Append(int64(i))
			yield(b.NewRecordBatch(), nil)
		}
	}
	got := ""
	for batch := range CoalesceBatches(records) {
		got += fmt.Sprint(batch.ColumnName(0), batch.Column(0))
	}
	if got != "a[0 1 2]b[3]a[4]" {
		t.Error(got)
	}
}

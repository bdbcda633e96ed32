package streaming

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
)

// texts returns results with the one column v.
func texts(values ...string) *Results {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "v", Type: arrow.BinaryTypes.String}}, nil))
	b.Field(0).(*array.StringBuilder).AppendValues(values, nil)
	return &Results{Records: []arrow.RecordBatch{b.NewRecordBatch()}}
}

func collectRejects(sink Rejecter) *[]string {
	var rejected []string
	sink.OnReject(func(bad *processor.BadRecord) error {
		rejected = append(rejected, string(bad.Record))
		return nil
	})
	return &rejected
}

// largeMarks checks that a sink returns its last mark while the base appears, stays, shrinks
// and disappears.
func largeMarks(t *testing.T, open func() Sink) {
	writer := open()
	defer writer.Close()
	_, err := writer.Begin(t.Context())
	check(t, err)
	for i, size := range []int{1_200_000, 1_200_000, 300_000, 0} {
		want := JoinMark(fmt.Append(nil, i), bytes.Repeat([]byte("1234567890"), size/10))
		check(t, writer.Commit(t.Context(), texts("a"), want))
		reader := open()
		got, err := reader.Last(t.Context())
		check(t, reader.Close())
		if err != nil || !bytes.Equal(got, want) {
			t.Fatalf("mark %d has %d bytes, want %d: %v", i, len(got), len(want), err)
		}
	}
}

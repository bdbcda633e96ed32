// Package sinktest provides the tests and fixtures that all sinks share.
package sinktest

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
)

// TextResults returns results with a single text column, v.
func TextResults(values ...string) *sink.EpochResults {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "v", Type: arrow.BinaryTypes.String}}, nil))
	b.Field(0).(*array.StringBuilder).AppendValues(values, nil)
	return &sink.EpochResults{Records: []arrow.RecordBatch{b.NewRecordBatch()}}
}

// CollectRejects returns a list to which each result is appended when the sink refuses it.
func CollectRejects(to sink.RecordRejecter) *[]string {
	var rejected []string
	to.OnReject(func(bad *processor.BadRecord) error {
		rejected = append(rejected, string(bad.Record))
		return nil
	})
	return &rejected
}

// CheckLargeOffsets checks that a sink returns its last committed offsets correctly when they are large. It commits
// four sets of offsets, whose base parts have 1.2 MB, the same 1.2 MB, 300 kB and no bytes. A sink that can reject
// results receives some of them only as revised offsets.
func CheckLargeOffsets(t *testing.T, open func() sink.Sink) {
	writer := open()
	defer writer.Close()
	_, err := writer.Fence(t.Context())
	must.OK(t, err)
	for i, size := range []int{1_200_000, 1_200_000, 300_000, 0} {
		want := sink.JoinOffsets(fmt.Append(nil, i), bytes.Repeat([]byte("1234567890"), size/10))
		results, given := TextResults("a"), want
		if _, mayReject := writer.(sink.RecordRejecter); mayReject && i%2 == 0 {
			given = []byte("-1")
			results.ReviseOffsets = func() ([]byte, error) { return want, nil }
		}
		must.OK(t, writer.Commit(t.Context(), results, given))
		reader := open()
		got, err := reader.LastOffsets(t.Context())
		must.OK(t, reader.Close())
		if err != nil || !bytes.Equal(got, want) {
			t.Fatalf("the offsets of commit %d have %d bytes, want %d: %v", i, len(got), len(want), err)
		}
	}
}

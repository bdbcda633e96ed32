package format

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

func TestReadLines_BoundsBatchesOfEmptyLines(t *testing.T) {
	const batchLines = 128 << 10
	const lines = 10*batchLines + 1
	part := processor.Part{OpenText: func(context.Context) (io.ReadCloser, error) {
		return io.NopCloser(strings.NewReader(strings.Repeat("\n", lines))), nil
	}}
	var rows int64
	for batch, err := range readPartRecords(t.Context(), newTestInput(pb.Format_FORMAT_LINES, ""), part, nil) {
		if err != nil || batch.NumRows() > batchLines {
			t.Fatalf("a batch is too large, or failed: %v", err)
		}
		rows += batch.NumRows()
	}
	if rows != lines {
		t.Errorf("%d rows, want %d", rows, lines)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var last error
	for _, last = range readPartRecords(ctx, newTestInput(pb.Format_FORMAT_LINES, ""), part, nil) {
		cancel()
	}
	if !errors.Is(last, context.Canceled) {
		t.Errorf("after a cancel: %v", last)
	}
}

package toy

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io/fs"
	"path/filepath"

	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file writes a toy table exactly once. A writer first calls Fence, which makes it the only one that may commit
// for its sender, and returns the offsets of the last commit. Each Commit then stores rows and offsets in one atomic
// update, so a writer that takes over after a crash knows exactly which rows are already in the table.

// tableWriter appends to a table. Rows can't be taken back, so it is a sink.UnstagedTarget.
type tableWriter struct {
	sink.RejectHandler
	table table
	// senderID names the committed offsets. Writers that continue each other's work have the same senderID, but each
	// has its own writerID.
	senderID, writerID string
}

// The engine finds these interfaces at run time, so let the compiler check them.
var (
	_ sink.UnstagedTarget = (*tableWriter)(nil)
	_ sink.MarkerReader   = (*tableWriter)(nil)
)

// newWriter implements connector.Connector.NewSink.
func newWriter(env connector.Env, job *workpb.JobContext) sink.Sink {
	path := pathFromURL(job.GetSpec().GetSink().GetUrl().GetUrl())
	return &tableWriter{table: table{env.Roots, path}, senderID: sink.OffsetsKey(job), writerID: rand.Text()}
}

// Check implements sink.Sink.
func (w *tableWriter) Check(context.Context) error {
	if err := w.table.dataRoots.CheckWritable(w.table.path); err != nil {
		return err
	}
	if _, err := w.table.dataRoots.Stat(filepath.Dir(w.table.path)); err != nil {
		return processor.Fatal("the table %s needs a folder: %v", w.table.path, err)
	}
	return nil
}

// Fence implements sink.Sink. It also creates the table, because a job without rows may never call Commit.
func (w *tableWriter) Fence(context.Context) (offsets []byte, err error) {
	err = w.table.update(func(c *tableContent) error {
		c.Owners[w.senderID] = w.writerID
		offsets = c.Offsets[w.senderID]
		return nil
	})
	return offsets, err
}

// LastOffsets implements sink.Sink.
func (w *tableWriter) LastOffsets(context.Context) ([]byte, error) {
	c, err := w.table.load()
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return c.Offsets[w.senderID], err
}

// Commit implements sink.Sink.
func (w *tableWriter) Commit(_ context.Context, results *sink.EpochResults, offsets []byte) error {
	rows, err := w.parseOrRejectRows(results)
	if err != nil {
		return err
	}
	offsets, err = results.FinalOffsets(offsets)
	if err != nil {
		return err
	}
	return w.table.update(func(c *tableContent) error {
		if c.Owners[w.senderID] != w.writerID {
			return errors.New("a later writer has taken over")
		}
		c.Rows = append(c.Rows, rows...)
		c.Offsets[w.senderID] = offsets
		return nil
	})
}

// parseOrRejectRows converts results to rows, and rejects those that don't fit. With OutputTraits.NeedsColumns, results
// have no Text.
func (w *tableWriter) parseOrRejectRows(results *sink.EpochResults) (rows []row, _ error) {
	for _, batch := range results.Records {
		for line := range bytes.Lines(sink.EncodeJSONLines(batch, results.OnNote)) {
			var r row
			decoder := json.NewDecoder(bytes.NewReader(line))
			decoder.DisallowUnknownFields()
			if decodeErr := decoder.Decode(&r); decodeErr == nil {
				rows = append(rows, r)
			} else if err := w.Reject(bytes.TrimSpace(line), decodeErr.Error()); err != nil {
				return nil, err
			}
		}
	}
	return rows, nil
}

// ReadMarkers implements sink.MarkerReader, which --incremental needs.
func (w *tableWriter) ReadMarkers(ctx context.Context) (sink.BookmarkMarkers, error) {
	offsets, err := w.LastOffsets(ctx)
	if err != nil {
		return sink.BookmarkMarkers{}, err
	}
	return sink.ParseOffsetMarkers(offsets)
}

// MaxEpochRecords implements sink.UnstagedTarget.
func (w *tableWriter) MaxEpochRecords() int64 { return 10_000 }

// Close implements sink.Sink.
func (w *tableWriter) Close() error { return nil }

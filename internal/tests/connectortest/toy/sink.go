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

// writer appends to a table. Rows can't be taken back, so it is a sink.Receiver.
type writer struct {
	sink.Rejects
	table table
	// sender names the committed offsets. Writers that continue each other's work have the same sender, but each has its own id.
	sender, id string
}

// The engine finds these interfaces at run time, so let the compiler check them.
var (
	_ sink.Receiver = (*writer)(nil)
	_ sink.Marked   = (*writer)(nil)
)

// newWriter implements connector.Connector.Sink.
func newWriter(env connector.Env, job *workpb.JobContext) sink.Sink {
	path := pathOf(job.GetSpec().GetSink().GetUrl().GetUrl())
	return &writer{table: table{env.Roots, path}, sender: sink.SenderOf(job), id: rand.Text()}
}

// Check implements sink.Sink.
func (w *writer) Check(context.Context) error {
	if err := w.table.roots.CheckWritable(w.table.path); err != nil {
		return err
	}
	if _, err := w.table.roots.Stat(filepath.Dir(w.table.path)); err != nil {
		return processor.Fatal("the table %s needs a folder: %v", w.table.path, err)
	}
	return nil
}

// Fence implements sink.Sink. It also creates the table, because a job without rows may never call Commit.
func (w *writer) Fence(context.Context) (offsets []byte, err error) {
	err = w.table.update(func(c *content) error {
		c.Owners[w.sender] = w.id
		offsets = c.Offsets[w.sender]
		return nil
	})
	return offsets, err
}

// Last implements sink.Sink.
func (w *writer) Last(context.Context) ([]byte, error) {
	c, err := w.table.load()
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return c.Offsets[w.sender], err
}

// Commit implements sink.Sink.
func (w *writer) Commit(_ context.Context, results *sink.Results, offsets []byte) error {
	rows, err := w.parse(results)
	if err != nil {
		return err
	}
	return w.table.update(func(c *content) error {
		if c.Owners[w.sender] != w.id {
			return errors.New("a later writer has taken over")
		}
		c.Rows = append(c.Rows, rows...)
		c.Offsets[w.sender] = offsets
		return nil
	})
}

// parse converts results to rows, and rejects those that don't fit. With Output.NeedsColumns, results have no Text.
func (w *writer) parse(results *sink.Results) (rows []row, _ error) {
	for _, batch := range results.Records {
		for line := range bytes.Lines(sink.JSONLines(batch, results.Note)) {
			var r row
			decoder := json.NewDecoder(bytes.NewReader(line))
			decoder.DisallowUnknownFields()
			if misfit := decoder.Decode(&r); misfit == nil {
				rows = append(rows, r)
			} else if err := w.Reject(bytes.TrimSpace(line), misfit.Error()); err != nil {
				return nil, err
			}
		}
	}
	return rows, nil
}

// Markers implements sink.Marked, which --incremental needs.
func (w *writer) Markers(ctx context.Context) (sink.Markers, error) {
	offsets, err := w.Last(ctx)
	if err != nil {
		return sink.Markers{}, err
	}
	return sink.MarkersInOffsets(offsets)
}

// EpochRecords implements sink.Receiver.
func (w *writer) EpochRecords() int64 { return 10_000 }

// Close implements sink.Sink.
func (w *writer) Close() error { return nil }

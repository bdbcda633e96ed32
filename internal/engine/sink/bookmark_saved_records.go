package sink

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// arrowStreamBufferBytes is the size of the buffer for the small reads and writes of an Arrow stream.
const arrowStreamBufferBytes = 256 << 10

// BookmarkRecords saves a table, such as a query's running totals, in a job's bookmark, and reads it back in the next
// run. The table is stored as an Arrow stream.
type BookmarkRecords struct {
	Store store.Store
	Draft *workpb.BookmarkDraft
}

// NewSaveStep returns the step that uploads its input to the bookmark. The step's output is a BookmarkChange, so the
// upload replaces the previous table only when the job commits.
func (s BookmarkRecords) NewSaveStep(step *workpb.SaveStep) processor.StepFunc {
	return func(ctx context.Context, _ *processor.Attempt, in processor.Input, out processor.Output) error {
		from, to := io.Pipe()
		var object *workpb.BookmarkObject
		stored := make(chan error, 1)
		go func() {
			var err error
			object, err = bookmark.PutObject(ctx, s.Store, s.Draft, from)
			from.CloseWithError(err)
			stored <- err
		}()
		defer to.CloseWithError(io.ErrUnexpectedEOF) // closes the pipe even after a panic

		err := writeArrowStream(ctx, in.Parts, bufio.NewWriterSize(to, arrowStreamBufferBytes))
		to.CloseWithError(err)
		putErr := <-stored
		if err := cmp.Or(err, putErr); err != nil {
			return err
		}

		return bookmark.WriteChange(out, &workpb.BookmarkChange{
			Part:     step.GetPart(),
			Objects:  []*workpb.BookmarkObject{object},
			Replaces: true,
		})
	}
}

// writeArrowStream writes the records of all parts as one Arrow stream, and flushes the writer.
func writeArrowStream(ctx context.Context, parts []processor.Part, to *bufio.Writer) error {
	var stream *ipc.Writer
	for _, part := range parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return err
			}
			if stream == nil {
				stream = ipc.NewWriter(to, ipc.WithSchema(batch.Schema()))
			}
			if batch.NumRows() == 0 {
				continue
			}
			if err := stream.Write(batch); err != nil {
				return err
			}
		}
	}

	// Even an empty query result has one batch, so having no batch is an error.
	if stream == nil {
		return processor.Fatal("the state for the next run is missing: run the command again")
	}
	closeErr := stream.Close()
	flushErr := to.Flush()
	return cmp.Or(closeErr, flushErr)
}

// WithSavedTable wraps a query step so that the query can read a table that an earlier run saved in the bookmark.
func (s BookmarkRecords) WithSavedTable(query processor.Step, table *workpb.SavedTable) processor.Step {
	read := processor.UpstreamInput{TableName: table.GetName()}
	for _, o := range table.GetObjects() {
		read.Parts = append(read.Parts, processor.Part{
			EstimatedBytes: o.GetBytes(),
			IsWholeFile:    true,
			Records:        func(ctx context.Context) processor.Records { return s.readObject(ctx, o) },
		})
	}
	return &savedTableStep{query, read}
}

// savedTableStep is a step with a saved table as an additional input.
type savedTableStep struct {
	processor.Step
	savedTable processor.UpstreamInput
}

// Run adds the saved table to the attempt's UpstreamInputs, and runs the wrapped step.
func (s *savedTableStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	own.UpstreamInputs = append(slices.Clip(a.UpstreamInputs), s.savedTable)
	return s.Step.Run(ctx, &own, in, out)
}

// readObject returns the records of one saved object.
func (s BookmarkRecords) readObject(ctx context.Context, o *workpb.BookmarkObject) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		id := s.Draft.GetMarker().GetId()
		from, err := bookmark.OpenObject(ctx, s.Store, id, o)
		if err != nil {
			yield(nil, ToBookmarkFailure(id, err))
			return
		}
		defer from.Close()

		readErr := readArrowStream(from, yield)
		if readErr == processor.ErrNoMoreInputNeeded {
			return
		}

		// Read to the end, because the checksum is only verified there. If the checksum is wrong, the damage is the
		// real cause of any other error.
		_, checksumErr := io.Copy(io.Discard, from)
		if err := cmp.Or(checksumErr, readErr); err != nil {
			yield(nil, ToBookmarkFailure(id, err))
		}
	}
}

// readArrowStream yields the batches of an Arrow stream. It returns processor.ErrNoMoreInputNeeded if yield wants no
// more.
func readArrowStream(from io.Reader, yield func(arrow.RecordBatch, error) bool) error {
	stream, err := format.ReadArrowStream(bufio.NewReaderSize(from, arrowStreamBufferBytes))
	if err != nil {
		return err
	}
	defer stream.Release()
	for stream.Next() {
		if err := format.CheckBufferBounds(stream.RecordBatch()); err != nil {
			return err
		}
		if !yield(stream.RecordBatch(), nil) {
			return processor.ErrNoMoreInputNeeded
		}
	}
	return stream.Err()
}

package stream

import (
	"bytes"
	"context"
	"io"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// processFiles runs the steps once for each piece, which is the new part of a file. A file that breaks the
// steps is never cut. It fails the job, unless the job itself has a limit on bad records.
func (e *execution) processFiles(pieces []sources.Piece) error {
	for i, p := range pieces {
		err := e.try(pieces[i : i+1])
		failure, isData := breaks(err, e.again)
		switch {
		case !isData || e.ctx.Err() != nil:
		case e.job.GetSpec().GetLimits().GetMaxBad() == nil:
			err = processor.Fatal("%s: %v", p.Name, failure)
		default:
			e.records++
			err = e.a.Skip(format.NewBadRecord(p.Name, p.From, []byte(p.Name), failure.Error()))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// filePart describes a piece whose bytes are still in its file.
func (e *execution) filePart(p sources.Piece) processor.Part {
	openAt := func(head []byte, from int64) func(context.Context) (io.ReadCloser, error) {
		return func(context.Context) (io.ReadCloser, error) {
			file, err := p.File.Open(from, p.To)
			if err != nil {
				return nil, err
			}
			text, err := source.Decoded(io.MultiReader(bytes.NewReader(head), file), e.job.GetSpec().GetSource())
			return struct {
				io.Reader
				io.Closer
			}{text, file}, err
		}
	}
	first := max(p.From, int64(len(p.File.Head)))
	part := processor.Part{Name: p.Name, Given: p.Name, Folders: e.foldersOf(p), Offset: first, Bytes: p.To - p.From, Fields: p.Columns, Open: openAt(nil, first)}
	part.All = openAt(nil, p.From)
	if e.dialect.Header { // the file's own header may differ from the job's columns
		part.All = openAt(p.File.Head, first)
	}
	return part
}

// bounded limits the output of a whole file to the slot's memory, where it waits for its commit.
func (e *execution) bounded(to *sink.Results) processor.Output {
	if !e.plan.GetWholeFiles() {
		return to
	}
	return &boundedOutput{to: to, limit: e.a.MemoryBytes}
}

// boundedOutput fails when it has taken more than limit bytes.
type boundedOutput struct {
	to          processor.Output
	size, limit int64
}

// Write passes text on.
func (b *boundedOutput) Write(p []byte) (int, error) {
	if err := b.count(sink.Results{Text: p}); err != nil {
		return 0, err
	}
	return b.to.Write(p)
}

// WriteRecords passes records on.
func (b *boundedOutput) WriteRecords(batch arrow.RecordBatch) error {
	if err := b.count(sink.Results{Records: []arrow.RecordBatch{batch}}); err != nil {
		return err
	}
	return b.to.WriteRecords(batch)
}

func (b *boundedOutput) count(more sink.Results) error {
	if b.size += more.Size(); b.size <= b.limit {
		return nil
	}
	return processor.Unable("the output for one file exceeds a slot's memory of %d MiB: add --batch-bytes 1MiB to pass files "+
		"in pieces, or use --incremental in place of --until now", b.limit>>20)
}

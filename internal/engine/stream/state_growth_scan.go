package stream

import (
	"context"
	"iter"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file finds the records that need other columns. It reads the input as the first step would, but runs no step.

// misfit is a record that needs other columns.
type misfit struct {
	offset   int64 // the bytes before the record in the scanned chunks
	position int64 // as in processor.BadRecord.Offset
	file     string
	changed  []*workpb.Column // the new and changed columns
	refusal  string           // why the columns can't change in that way, once that is known
}

// mayGrow reports whether the driver looks for misfits. It doesn't in a replay, which repeats the first run's decisions.
func (d *driver) mayGrow() bool {
	_, decoded := d.decodedColumns()
	hasFields := d.dialect.Format == textreader.JSON || d.dialect.Format == textreader.CSV
	return d.growth.replan != nil && d.replayTarget == nil && hasFields && len(decoded) > 0
}

// decodedColumns describes how the first step reads the input. The results are nil if the step takes the text itself.
func (d *driver) decodedColumns() (closed []string, columns []*workpb.Column) {
	for _, step := range slices.Concat(d.plan.GetRows(), d.plan.GetPartial()) {
		if query := step.GetSql(); query != nil {
			return query.GetMembers(), query.GetColumns()
		}
		return step.GetRead().GetMembers(), step.GetRead().GetColumns()
	}
	return nil, nil
}

// columnGrowth returns the rules by which the given columns of the input grow.
func (d *driver) columnGrowth(columns []*workpb.Column) format.ColumnGrowth {
	closed, _ := d.decodedColumns()
	return format.ColumnGrowth{
		Format: d.inputTemplate.Format, Columns: columns, ClosedColumns: closed,
		AllText:       d.job.GetSpec().GetSource().GetAllText(),
		CopiedColumns: d.job.GetPlan().GetPassedOn(),
		WritesCSV:     d.job.GetPlan().GetResultFormat() == pb.Format_FORMAT_CSV,
	}
}

// findMisfits yields the records of chunks that need other columns than the given ones, in order.
func (l *leasedDriver) findMisfits(chunks []sources.Chunk, columns []*workpb.Column) iter.Seq[misfit] {
	growth := l.columnGrowth(columns)
	return func(yield func(misfit) bool) {
		offset := int64(0)
		for _, chunk := range chunks {
			added := growth.ForHeader(chunk.Columns)
			if len(added) > 0 && !yield(misfit{offset: offset, position: chunk.From, file: chunk.DisplayName, changed: added}) {
				return
			}
			for bad := range l.findBadRecords(chunk, columns) {
				m := misfit{position: bad.Offset, file: bad.File, changed: growth.ForRecord(bad)}
				if len(m.changed) == 0 {
					continue
				}
				m.offset = offset + l.bytesBeforeRecord(chunk, bad.Offset)
				if !yield(m) {
					return
				}
			}
			offset += int64(len(chunk.Text))
		}
	}
}

// findBadRecords yields the records of a chunk that the reader refuses if the input has the given columns.
func (l *leasedDriver) findBadRecords(chunk sources.Chunk, columns []*workpb.Column) iter.Seq[*processor.BadRecord] {
	in := l.chunksAsInput([]sources.Chunk{chunk})
	if l.dialect.Header && chunk.Columns == nil {
		in.Parts[0].CSVHeaderNames = format.ColumnNames(in.Columns)
	}
	closed, _ := l.decodedColumns()
	if slices.Contains(closed, "") { // the step will read the new columns too
		closed = slices.Concat(closed, format.ColumnNames(columns[len(in.Columns):]))
	}
	in.Columns = columns

	return func(yield func(*processor.BadRecord) bool) {
		request := format.ReadRequest{Columns: columns, ClosedColumns: closed, TimeZone: l.attempt.TimeZone, ReuseBuffers: true}
		request.OnBadRecord = func(bad *processor.BadRecord) error {
			if !yield(bad) {
				return context.Canceled
			}
			return nil
		}
		for range format.DecodeText(context.WithoutCancel(l.ctx), in, request) {
			// Only the bad records matter here. The steps will meet any error again.
		}
	}
}

// bytesBeforeRecord returns how many bytes of a chunk precede the record at a position, which the reader has reported.
func (d *driver) bytesBeforeRecord(chunk sources.Chunk, position int64) (n int64) {
	if chunk.MessageEnds != nil {
		for _, end := range chunk.MessageEnds {
			if end.Position > position {
				break
			}
			n += int64(end.Bytes)
		}
		return n
	}
	if d.job.GetSpec().GetSource().GetEncoding() == "" {
		return position - chunk.From
	}

	// The position counts the bytes of the UTF-8 text, so convert one record after another.
	for decoded := chunk.From; decoded < position && n < int64(len(chunk.Text)); {
		record := chunk.Text[n:][:d.dialect.FirstRecordEnd(chunk.Text[n:], true)]
		text, _ := source.DecodeToUTF8(record, d.job.GetSpec().GetSource()) // the reader has already decoded it
		decoded += int64(len(text))
		n += int64(len(record))
	}
	return n
}

package stream

import (
	"bytes"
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
func (st *statelessSteps) decodedColumns() (closed []string, columns []*workpb.Column) {
	steps := slices.Concat(st.plan.GetRows(), st.plan.GetPartial())
	if len(steps) == 0 {
		return nil, nil
	}
	if query := steps[0].GetSql(); query != nil {
		return query.GetMembers(), query.GetColumns()
	}
	return steps[0].GetRead().GetMembers(), steps[0].GetRead().GetColumns()
}

// columnGrowth returns the rules by which the given columns of the input grow.
func (st *statelessSteps) columnGrowth(columns []*workpb.Column) format.ColumnGrowth {
	closed, _ := st.decodedColumns()
	return format.ColumnGrowth{
		Format: st.inputTemplate.Format, Columns: columns, ClosedColumns: closed,
		AllText:       st.job.GetSpec().GetSource().GetAllText(),
		CopiedColumns: st.job.GetPlan().GetPassedOn(),
		WritesCSV:     st.job.GetPlan().GetResultFormat() == pb.Format_FORMAT_CSV,
	}
}

// columnsForHeader returns the columns that the steps would read from a chunk of CSV, but that the stream lacks.
func (st *statelessSteps) columnsForHeader(chunk sources.Chunk) []*workpb.Column {
	return st.columnGrowth(st.job.GetPlan().GetColumns()).ForHeader(chunk.Columns)
}

func (st *statelessSteps) hasUnknownHeader(chunk sources.Chunk) bool {
	return chunk.Columns != nil && len(st.columnsForHeader(chunk)) > 0
}

// rejectUnknownHeaders dead-letters the records whose CSV header needs columns that the driver has refused, and returns
// the other chunks. The reader would instead ignore those columns. The driver's decision isn't needed, so a replay
// rejects the same records.
func (r *bundleRun) rejectUnknownHeaders(chunks []sources.Chunk) (others []sources.Chunk, _ error) {
	if r.canReadInputAgain() || r.isLenient || !slices.ContainsFunc(chunks, r.hasUnknownHeader) {
		return chunks, nil
	}
	for _, chunk := range chunks {
		if !r.hasUnknownHeader(chunk) {
			others = append(others, chunk)
			continue
		}
		records, err := r.listRecords([]sources.Chunk{chunk}, nil)
		if err != nil {
			return nil, err
		}
		reason := explainRefusal(r.columnsForHeader(chunk), "the stream can't add them")
		r.attempt.ReportRead(int64(len(records)), int64(len(chunk.Text)))
		for _, record := range records {
			bad := format.NewBadRecord(chunk.DisplayName, record.offset, bytes.TrimRight(record.text, "\r\n"), reason)
			if err := r.attempt.SkipBadRecord(bad); err != nil {
				return nil, err
			}
		}
	}
	return others, nil
}

// findMisfits yields the records of chunks that need other columns than the given ones, in order.
func (l *leasedDriver) findMisfits(chunks []sources.Chunk, columns []*workpb.Column) iter.Seq[misfit] {
	growth := l.columnGrowth(columns)
	return func(yield func(misfit) bool) {
		offset := int64(0)
		for _, chunk := range chunks {
			if added := growth.ForHeader(chunk.Columns); len(added) > 0 {
				records, _ := l.listRecords([]sources.Chunk{chunk}, nil) //nolint:errcheck // the steps will meet it again
				for _, record := range records {
					if !yield(misfit{offset: offset, position: record.offset, file: chunk.DisplayName, changed: added}) {
						return
					}
				}
				offset += int64(len(chunk.Text))
				continue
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

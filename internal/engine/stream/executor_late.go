package stream

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file turns late rows into dead letters. A row has only the columns that the query reads, because parsing the
// others would slow down every record, and could make it bad. So the dead letter takes its text from the source, and
// this work is done only for a bundle that has late rows.
//
// Whether a record is late depends only on its time. The late records are therefore those that have the time of a late
// row. If the time can't be computed from the source, for example because a function produces it, the planner keeps all
// columns instead, and the dead letter holds the row.

// keepsLateRecords reports whether late records become dead letters. Otherwise they are only counted.
func (st *statelessSteps) keepsLateRecords() bool {
	return st.plan.GetKeepsLate() || st.job.GetSpec().GetFollow().GetKeepLate()
}

// addOnTimeRows moves the rows that belong to open windows into the result, and handles the others as late. It also
// records the highest event time. The batches are the output for the chunks, which belong to one fragment. Their last
// two columns must be the event time and the window's start.
func (r *bundleRun) addOnTimeRows(chunks []sources.Chunk, batches []arrow.RecordBatch) error {
	fragment := chunks[0].Fragment
	late := lateTimes{}
	lateBefore := max(r.lateBefore, r.minWindowStart)
	for _, batch := range batches {
		defer batch.Release()
		times, starts := timeColumns(batch)
		if r.plan.GetWindow().GetEarliestLocalTime() == "" || r.plan.GetProbe() == nil { // otherwise only the probe has instants
			r.recordMaxEventTime(fragment, times)
		}

		from := int64(0) // the first row after the last dropped one
		for i := range batch.NumRows() {
			if times.IsNull(int(i)) || watermark.UnixMicros(starts.Value(int(i))) >= lateBefore {
				continue
			}
			if start := watermark.UnixMicros(starts.Value(int(i))); start >= r.minWindowStart {
				r.lateCount++
				r.recordLateWindow(fragment, start)
				late[times.Value(int(i))] = start
			}
			if hasHoppingWindows(r.plan) { // keep the late row, because its later hopping windows may still be open
				continue
			}
			if i > from {
				r.output.Records = append(r.output.Records, batch.NewSlice(from, i))
			}
			from = i + 1
		}
		if from == 0 {
			batch.Retain()
			r.output.Records = append(r.output.Records, batch)
		} else {
			r.output.Records = append(r.output.Records, batch.NewSlice(from, batch.NumRows()))
		}
	}

	switch {
	case len(late) == 0 || !r.keepsLateRecords():
		return nil
	case len(r.plan.GetRows()) == 1:
		return r.keepLateRecords(chunks, batches, r.badRecords, late)
	case len(r.sourceTimeSteps) > 0:
		return r.findAndKeepLateRecords(chunks, late)
	}
	r.keepLateRows(chunks[0].DisplayName, batches, late)
	return nil
}

// timeColumns returns a batch's event times and window starts.
func timeColumns(batch arrow.RecordBatch) (times, starts *array.Int64) {
	n := int(batch.NumCols())
	return batch.Column(n - 2).(*array.Int64), batch.Column(n - 1).(*array.Int64)
}

// recordLateWindow remembers the newest window for which a fragment had a late row.
func (r *bundleResult) recordLateWindow(fragment string, start watermark.UnixMicros) {
	if r.newestLateWindows == nil {
		r.newestLateWindows = map[string]watermark.UnixMicros{}
	}
	if known, ok := r.newestLateWindows[fragment]; !ok || start > known {
		r.newestLateWindows[fragment] = start
	}
}

// lateTimes maps the event time of each late row to the start of its window.
type lateTimes map[int64]watermark.UnixMicros

// forEachLateRow calls visit for each row that has a late time. It passes the row's number both within its batch and
// among all rows. The time is in the last column but one, or in the only column.
func (late lateTimes) forEachLateRow(batches []arrow.RecordBatch, visit func(batch arrow.RecordBatch, row, number int, reason string)) {
	reasons := map[watermark.UnixMicros]string{}
	rowsBefore := 0
	for _, batch := range batches {
		times := batch.Column(max(int(batch.NumCols())-2, 0)).(*array.Int64)
		for row, at := range times.Int64Values() {
			start, isLate := late[at]
			if !isLate || times.IsNull(row) {
				continue
			}
			if reasons[start] == "" {
				began := time.UnixMicro(int64(start)).UTC().Format(time.DateTime)
				reasons[start] = fmt.Sprintf("too late: its window began at %s, and has ended", began)
			}
			visit(batch, row, rowsBefore+row, reasons[start])
		}
		rowsBefore += times.Len()
	}
}

func (r *bundleRun) addLateRecord(file string, offset int64, text []byte, reason string) {
	letter := format.NewBadRecord(file, offset, text, reason)
	letter.IsLate = true
	r.lateRecords = append(r.lateRecords, letter)
}

// keepLateRows makes the late rows themselves dead letters, without the columns that the plan has added.
func (r *bundleRun) keepLateRows(file string, batches []arrow.RecordBatch, late lateTimes) {
	late.forEachLateRow(batches, func(batch arrow.RecordBatch, row, _ int, reason string) {
		n := int(batch.NumCols()) - 2
		own := array.NewRecordBatch(arrow.NewSchema(batch.Schema().Fields()[:n], nil), batch.Columns()[:n], batch.NumRows())
		defer own.Release()
		slice := own.NewSlice(int64(row), int64(row)+1)
		defer slice.Release()
		r.addLateRecord(file, -1, rowTextWithoutKeys(slice), reason)
	})
}

// findAndKeepLateRecords reads the times of the chunks' records again, and makes the late records dead letters.
func (r *bundleRun) findAndKeepLateRecords(chunks []sources.Chunk, late lateTimes) error {
	steps := r.sourceTimeSteps
	if len(steps) == 0 {
		steps = r.rowSteps
	}
	again := r.newBundleRun(r.ctx, r.attempt, r.bundle)
	defer again.output.Release()
	again.attempt.MaySkipBadRecords = true
	if err := chain.Run(r.ctx, again.attempt, steps, r.bundleInput(chunks), &again.output); err != nil {
		return err
	}
	return r.keepLateRecords(chunks, again.output.Records, again.badRecords, late)
}

// keepLateRecords makes the late records among the chunks dead letters. The batches have a row for each record, except
// for the unreadable ones and for any others that the reader skips.
func (r *bundleRun) keepLateRecords(
	chunks []sources.Chunk, batches []arrow.RecordBatch, unreadable []*processor.BadRecord, late lateTimes,
) error {
	records, err := r.listRecords(chunks, placesOf(unreadable))
	if err != nil {
		return err
	}

	// If the reader has skipped a record for another reason, narrow it down, because the later rows are shifted.
	if rows := (&sink.EpochResults{Records: batches}).RecordCount(); rows != int64(len(records)) {
		first, second := bisectChunks(chunks, r.dialect)
		if rows == 0 {
			return nil
		}
		if len(second) == 0 {
			r.keepLateRows(chunks[0].DisplayName, batches, late)
			return nil
		}
		if err := r.findAndKeepLateRecords(first, late); err != nil {
			return err
		}
		return r.findAndKeepLateRecords(second, late)
	}

	isDeadLetter := placesOf(r.badRecords)
	late.forEachLateRow(batches, func(_ arrow.RecordBatch, _, number int, reason string) {
		if record := records[number]; !isDeadLetter[record.recordPlace] {
			r.addLateRecord(record.file, record.offset, record.text, reason)
		}
	})
	return nil
}

// recordPlace is where a record lies in the source, as a dead letter reports it.
type recordPlace struct {
	file   string
	offset int64
}

func placesOf(records []*processor.BadRecord) map[recordPlace]bool {
	places := map[recordPlace]bool{}
	for _, record := range records {
		places[recordPlace{record.File, record.Offset}] = true
	}
	return places
}

// sourceRecord is a record's text in UTF-8, and its place.
type sourceRecord struct {
	recordPlace
	text []byte
}

// listRecords returns the records of chunks, except for those at the skipped places, and for blank lines that are no
// records.
func (st *statelessSteps) listRecords(chunks []sources.Chunk, skipped map[recordPlace]bool) (records []sourceRecord, _ error) {
	skipsBlankLines := st.inputTemplate.Format != pb.Format_FORMAT_LINES
	for _, chunk := range chunks {
		for at, n := 0, 0; at < len(chunk.Text); n++ {
			record := sourceRecord{recordPlace{chunk.DisplayName, chunk.From + int64(at)}, chunk.Text[at:]}
			if len(chunk.MessageEnds) > 0 {
				record.offset = chunk.MessageEnds[n].Position - 1
				record.text = record.text[:chunk.MessageEnds[n].Bytes]
			} else {
				record.text = record.text[:st.dialect.FirstRecordEnd(record.text, true)]
			}
			at += len(record.text)
			records = append(records, record)
		}
	}
	records = slices.DeleteFunc(records, func(record sourceRecord) bool {
		return skipped[record.recordPlace] || skipsBlankLines && len(bytes.TrimSpace(record.text)) == 0
	})

	spec := st.job.GetSpec().GetSource()
	for i := 0; i < len(records) && spec.GetEncoding() != ""; i++ {
		decoded, err := source.DecodeToUTF8(records[i].text, spec)
		if err != nil {
			return nil, err
		}
		records[i].text = decoded
	}
	return records, nil
}

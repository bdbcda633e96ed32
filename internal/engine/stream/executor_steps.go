package stream

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs the stateless steps over one bundle. From the outside in:
//
//  1. processBundle divides the bundle's chunks into groups that can run together.
//  2. runWithBisection isolates a record that makes the steps fail, by halving the input and running each half.
//  3. tryRunChunks makes one such run, and keeps its output only if it succeeds.
//  4. runSteps runs the row steps, drops the late rows of a windowed stream, and computes partial aggregates.
//
// A bad record is dead-lettered, and the run continues after it. However, a failed call to a user's code may be due to
// an outage, so the run then ends at that record, and reports it as failedRecord. The driver retries it later, and only
// a failure in its last try dead-letters it (fail_outage.go).

// processBundle runs the steps over all of the bundle's chunks.
func (r *bundleRun) processBundle() error {
	if err := r.checkPartitionFolders(); err != nil {
		return err
	}

	// Process the chunks singly: the run must stop at the first failed record, but runWindowed would reorder them.
	if r.holdsFailedRecords && r.plan.GetWindow() != nil {
		for i := range r.chunks {
			if err := r.runWithBisection(r.chunks[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	}
	if steps := r.plan.GetRows(); len(steps) > 0 && steps[0].GetCommand() != nil {
		return r.processByCSVHeader(r.chunks)
	}
	return r.runWithBisection(r.chunks)
}

// processByCSVHeader processes CSV chunks with different headers separately, because a program gets only one header.
func (r *bundleRun) processByCSVHeader(chunks []sources.Chunk) error {
	from := 0
	for i, chunk := range chunks {
		if !slices.Equal(chunk.Columns, chunks[from].Columns) {
			if err := r.runWithBisection(chunks[from:i]); err != nil {
				return err
			}
			from = i
		}
	}
	return r.runWithBisection(chunks[from:])
}

// tryRunChunks runs the steps over some of the bundle's chunks. It keeps the output and the counts only if the steps
// succeed, or if they stop cleanly at a failed record.
func (r *bundleRun) tryRunChunks(chunks []sources.Chunk) error {
	tracker := &callTracker{callFailurePolicy: r.callFailurePolicy}
	tracker.locateRecord = func(step *userCodeStep, at processor.RecordPosition) (offset, size int64) {
		if step.plan != r.plan.GetRows()[0] {
			return 0, 0 // a later step's positions don't refer to the chunks
		}
		return r.locateRecord(chunks, at)
	}
	tracker.skipsRetries = tracker.skipsRetries || r.isBisecting

	subRun := r.newBundleRun(tracker.attachToContext(r.ctx), r.attempt, r.bundle)
	subRun.attempt.AddToCounter = r.attempt.AddToCounter
	subRun.attempt.EmitNote = r.attempt.EmitNote
	subRun.outputBudget = r.outputBudget
	heldBytes := r.outputBudget.usedBytes
	err := subRun.runSteps(chunks)
	if err != nil { // the output is dropped
		r.outputBudget.shrinkTo(heldBytes)
	}
	r.succeededSteps |= tracker.succeededSteps
	r.processStartupTime += tracker.processStartupTime

	// If the run has stopped at a failed record, only the bytes before it count as processed.
	size := totalChunkBytes(chunks)
	if tracker.failedRecord != nil && !r.isLastTry {
		size = tracker.failedRecord.offset
		subRun.dropBadRecordsAfter(chunks, size)
	}
	switch stoppedAtOnce := tracker.failedRecord != nil && size == 0; {
	case stoppedAtOnce:
		// The very first record failed, so the later steps got no input. Ignore any error from them.
		subRun.output.Release()
	case err != nil:
		subRun.output.Release()
		return err
	default:
		r.mergeSubRun(subRun)
		r.hasPassedRecord = true
		r.hasProcessedRecord.Store(true)
	}

	if tracker.failedRecord != nil {
		r.failedRecord = tracker.failedRecord
		r.failedRecord.offset += r.processedBytes // make it relative to the bundle
	}
	r.processedBytes += size
	return nil
}

// runWithBisection runs the steps over chunks. If a record makes the steps fail, it finds the record by bisection and
// dead-letters it. If the cause may be an outage, it ends the bundle at that record instead.
func (r *bundleRun) runWithBisection(chunks []sources.Chunk) error {
	if r.failedRecord != nil && !r.isLastTry {
		return nil // the bundle has ended at an earlier record
	}
	err := r.tryRunChunks(chunks)
	if r.isLastTry {
		err = retryRun(r.ctx, err, func() error { return r.tryRunChunks(chunks) })
	}

	// Search only if a single record may be the cause, and if that record could then be held or skipped.
	call, isCall := errors.AsType[*callFailure](err)
	failure, mayBeBadRecord := asRecordFailure(err, r.blameCrashOnRecord || isCall)
	switch empty := totalChunkBytes(chunks) == 0; {
	case !mayBeBadRecord, r.ctx.Err() != nil: // includes success
		return err
	case isCall && empty: // there is no record to hold
		return nil
	case !isCall && (!r.maySkipBadRecords || empty || r.hasTooManyBadRecords()):
		return err
	}

	first, second := bisectChunks(chunks, r.dialect)
	if len(second) > 0 {
		r.isBisecting = r.isBisecting || (isCall && !r.isLastTry)
		if err := r.runWithBisection(first); err != nil {
			return err
		}
		return r.runWithBisection(second)
	}

	// One record is left, so it is the cause.
	record := first[0]
	if isCall {
		r.failedRecord = call.toFailedRecord(r.processedBytes, totalChunkBytes(first))
		if !r.isLastTry {
			return nil
		}
	}
	r.recordCount++
	r.inputBytes += totalChunkBytes(first)
	r.processedBytes += totalChunkBytes(first)
	r.failedRecordCount.Add(1)
	// Keep only the first line of the error, to drop the query's text.
	reason, _, _ := strings.Cut(strings.TrimPrefix(failure.Error(), "Invalid Input Error: "), "\n")
	return r.attempt.SkipBadRecord(format.NewBadRecord(record.DisplayName, record.From, bytes.TrimRight(record.Text, "\r\n"), reason))
}

// maxInitialBadRecords is how many records may fail before any record has succeeded. If more fail, the steps themselves
// are assumed to be broken.
const maxInitialBadRecords = 20

// mergeSubRun moves the output and the counts of a run over some of the chunks into r.
func (r *bundleRun) mergeSubRun(subRun *bundleRun) {
	r.output.MoveFrom(&subRun.output)
	r.badRecords = append(r.badRecords, subRun.badRecords...)
	r.recordCount += subRun.recordCount
	r.inputBytes += subRun.inputBytes
	r.lateCount += subRun.lateCount
	r.lateRecords = append(r.lateRecords, subRun.lateRecords...)
	for fragment, start := range subRun.newestLateWindows {
		r.recordLateWindow(fragment, start)
	}
	r.nullTimeCount += subRun.nullTimeCount
	for fragment, maxTime := range subRun.maxEventTimes {
		if known, ok := r.maxEventTimes[fragment]; !ok || maxTime > known {
			r.maxEventTimes[fragment] = maxTime
		}
	}
}

// asRecordFailure reports whether err may have been caused by a record. If blameCrashOnRecord is true, a crash of a
// step also counts; see blamesCrashOnRecord.
func asRecordFailure(err error, blameCrashOnRecord bool) (*processor.Failure, bool) {
	failure, is := errors.AsType[*processor.Failure](err)
	if !is {
		return nil, false
	}
	switch failure.Class {
	case pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA:
		return failure, true
	case pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, pb.OutcomeClass_OUTCOME_CLASS_FATAL, pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL:
		return failure, blameCrashOnRecord
	}
	return failure, false
}

// bisectChunks cuts chunks in two, near the middle. The second half is empty if the chunks hold only one record.
func bisectChunks(chunks []sources.Chunk, dialect *textreader.Dialect) (first, second []sources.Chunk) {
	if n := len(chunks); n > 1 {
		return chunks[:n/2], chunks[n/2:]
	}
	chunk := chunks[0]
	if len(chunk.MessageEnds) > 0 {
		return bisectMessages(chunk)
	}

	// Find the first end of a record at or after the middle.
	next := func(from int) int { return from + dialect.FirstRecordEnd(chunk.Text[from:], true) }
	at := next(0)
	for at < len(chunk.Text)/2 {
		at = next(at)
	}
	if at == len(chunk.Text) { // the last record spans the middle, so cut before that record
		at = 0
		for to := 0; to < len(chunk.Text); to = next(to) {
			at = to
		}
	}

	if at == 0 {
		return chunks, nil
	}
	head, tail := chunk.SplitAtByte(at)
	return []sources.Chunk{head}, []sources.Chunk{tail}
}

// runSteps runs the row steps over chunks, and then the partial aggregation if the plan has one.
func (r *bundleRun) runSteps(chunks []sources.Chunk) error {
	accepted, err := r.rejectUnknownHeaders(chunks)
	if err != nil || len(accepted) == 0 && len(chunks) > 0 {
		return err
	}
	chunks = accepted

	if r.plan.GetWindow() != nil {
		if err := r.runWindowed(chunks); err != nil {
			return err
		}
		if err := r.countNullTimeRows(); err != nil {
			return err
		}
	} else if err := chain.Run(r.ctx, r.attempt, r.rowSteps, r.bundleInput(chunks), r.outputBudget.limit(&r.output)); err != nil {
		return err
	}
	if len(r.partialAggSteps) == 0 {
		return nil
	}

	rows := r.output
	defer rows.Release()
	r.output = sink.EpochResults{}
	if err := r.runChain(r.ctx, r.attempt, r.partialAggSteps, iterateBatches(rows.Records), r.outputBudget.limit(&r.output)); err != nil {
		return err
	}
	if hasHoppingWindows(r.plan) {
		r.output.Records = dropClosedHoppingWindows(r.output.Records, max(r.lateBefore, r.minWindowStart))
	}
	return nil
}

// runWindowed runs the steps of a windowed stream, and drops the late rows. Each fragment has its own watermark, so the
// steps normally run once per fragment. A single run is enough if each output row can be traced to its fragment.
func (r *bundleRun) runWindowed(chunks []sources.Chunk) error {
	fragments := groupByFragment(chunks)
	attempt := *r.attempt
	// The last step adds the time column. If that is the only step, each record yields at most one row, so a
	// single run may be enough.
	if len(fragments) > 1 && len(r.plan.GetRows()) == 1 && r.plan.GetProbe() == nil {
		if succeeded, err := r.tryRunFragmentsTogether(fragments); succeeded || err != nil {
			return err
		}
		// tryRunFragmentsTogether has already counted the records, and dead-lettered the bad ones.
		attempt.ReportRead = func(int64, int64) {}
		attempt.SkipBadRecord = func(*processor.BadRecord) error { return nil }
	}

	for _, chunks := range fragments {
		var output sink.EpochResults
		if err := r.runRowSteps(&attempt, chunks, &output); err != nil {
			output.Release()
			return err
		}
		if err := r.addOnTimeRows(chunks, output.Records); err != nil {
			return err
		}
	}
	return nil
}

// tryRunFragmentsTogether runs the steps once for all fragments, and uses each fragment's record count to assign the
// output rows to it. This works only if every record yields a row. Otherwise it adds no rows and returns false.
func (r *bundleRun) tryRunFragmentsTogether(fragments [][]sources.Chunk) (succeeded bool, err error) {
	counts := make([]int64, len(fragments))
	total := int64(0)
	for i, chunks := range fragments {
		for _, chunk := range chunks {
			records := len(chunk.MessageEnds)
			if records == 0 {
				_, records = r.dialect.CompleteRecords(chunk.Text, true)
			}
			counts[i] += int64(records)
		}
		total += counts[i]
	}

	var output sink.EpochResults
	defer output.Release()
	in := r.bundleInput(slices.Concat(fragments...))
	if err := chain.Run(r.ctx, r.attempt, r.rowSteps, in, r.outputBudget.limit(&output)); err != nil || output.RecordCount() != total {
		return false, err
	}

	for i, chunks := range fragments {
		var own []arrow.RecordBatch
		own, output.Records = splitBatchesAtRow(output.Records, counts[i])
		if err := r.addOnTimeRows(chunks, own); err != nil {
			return false, err
		}
	}
	return true, nil
}

// groupByFragment groups chunks by fragment, and keeps their order within each.
func groupByFragment(chunks []sources.Chunk) (fragments [][]sources.Chunk) {
	grouped := map[string][]sources.Chunk{}
	for _, chunk := range chunks {
		grouped[chunk.Fragment] = append(grouped[chunk.Fragment], chunk)
	}
	for _, name := range slices.Sorted(maps.Keys(grouped)) {
		fragments = append(fragments, grouped[name])
	}
	return fragments
}

// splitBatchesAtRow divides batches after the given number of rows.
func splitBatchesAtRow(batches []arrow.RecordBatch, rows int64) (first, rest []arrow.RecordBatch) {
	for i, batch := range batches {
		if n := batch.NumRows(); n > rows {
			first = append(first, batch.NewSlice(0, rows))
			rest = append([]arrow.RecordBatch{batch.NewSlice(rows, n)}, batches[i+1:]...)
			batch.Release()
			return first, rest
		}
		first = append(first, batch)
		rows -= batch.NumRows()
	}
	return first, nil
}

// bundleInput is like chunksAsInput, but heeds the bundle's isLenient.
func (r *bundleRun) bundleInput(chunks []sources.Chunk) processor.Input {
	in := r.chunksAsInput(chunks)
	in.IsFromStream = !r.isLenient
	in.IgnoresUnknownFields = r.isLenient
	return in
}

// chunksAsInput wraps chunks as the input of the first step.
func (st *statelessSteps) chunksAsInput(chunks []sources.Chunk) processor.Input {
	in := st.inputTemplate
	for _, chunk := range chunks {
		if len(chunk.MessageEnds) > 0 {
			in.Parts = append(in.Parts, messagesAsInputPart(chunk, st.job.GetSpec().GetSource()))
			continue
		}
		in.Parts = append(in.Parts, processor.Part{
			Name: chunk.DisplayName, UserPath: chunk.DisplayName, HivePartitionPath: st.partitionFolders(chunk),
			Offset: chunk.From, EstimatedBytes: int64(len(chunk.Text)), CSVHeaderNames: chunk.Columns,
			OpenText: func(context.Context) (io.ReadCloser, error) {
				text, err := source.NewUTF8Reader(bytes.NewReader(chunk.Text), st.job.GetSpec().GetSource())
				return io.NopCloser(text), err
			},
		})
	}
	return in
}

// partitionFolders returns the folder path from which a chunk of a file gets its partition columns, such as year=2026.
func (st *statelessSteps) partitionFolders(chunk sources.Chunk) string {
	return source.HivePartitionPath(st.job.GetSpec().GetSource(), &workpb.Fragment{Name: chunk.DisplayName})
}

// checkPartitionFolders fails if the value in a new partition folder's name doesn't fit the column's type. Every record
// in that folder would be dead-lettered as bad. It is better to stop, so that an updated job can process them.
func (r *bundleRun) checkPartitionFolders() error {
	for _, c := range r.plan.GetFolders() {
		column := textreader.Column{Name: c.GetName(), Type: c.GetType(), IsTypeInferred: c.GetGuessed()}
		for _, chunk := range r.chunks {
			value, found := format.ColumnValueFromPath(processor.Part{HivePartitionPath: r.partitionFolders(chunk)}, column.Name)
			if found && !textreader.AcceptsPartitionValue(column, value) {
				return processor.Fatal("%s: the folder's value %.60q doesn't fit the type %s of the column %s: declare another, as in --types '%[4]s VARCHAR' (source.types)",
					chunk.DisplayName, value, column.Type, column.Name)
			}
		}
	}
	return nil
}

// runChain runs steps over records.
func (st *statelessSteps) runChain(
	ctx context.Context, a *processor.Attempt, steps []chain.PreparedStep, batches processor.Records, to processor.Output,
) error {
	quiet := *a
	quiet.ReportRead = func(int64, int64) {} // these records are not the job's input
	in := processor.Input{
		Format: pb.Format_FORMAT_ARROW, MaxRecordBytes: st.dialect.MaxRecordBytes,
		Parts: []processor.Part{{Records: func(context.Context) processor.Records { return batches }}},
	}
	return chain.Run(ctx, &quiet, steps, in, to)
}

// countNullTimeRows counts the rows whose event time is NULL. The window of such rows never closes, so their results
// are never written. If the query's WHERE drops all of these rows, the count is 0. To find that out, countNullTimeRows
// runs the partial aggregation steps.
func (r *bundleRun) countNullTimeRows() error {
	if r.plan.GetChanges() {
		return nil
	}
	var rows, passed sink.EpochResults
	defer rows.Release()
	defer passed.Release()
	for _, batch := range r.output.Records {
		if ranges := nullRowRanges(batch.Column(int(batch.NumCols()) - 2)); len(ranges) > 0 {
			picked, err := selectRowRanges(batch, ranges)
			if err != nil {
				return err
			}
			rows.Records = append(rows.Records, picked)
		}
	}

	if !rows.IsEmpty() && len(r.partialAggSteps) > 0 {
		err := r.runChain(r.ctx, r.silentAttempt(), r.partialAggSteps, iterateBatches(rows.Records), &passed)
		if err != nil || passed.RecordCount() == 0 {
			return err
		}
	}
	r.nullTimeCount += rows.RecordCount()
	return nil
}

// nullRowRanges returns the half-open ranges of a column's NULLs.
func nullRowRanges(column arrow.Array) (ranges [][2]int64) {
	if column.NullN() == 0 {
		return nil
	}
	for i := range column.Len() {
		if column.IsNull(i) {
			ranges = addRowToRanges(ranges, int64(i))
		}
	}
	return ranges
}

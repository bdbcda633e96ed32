package stream

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// consume processes the bundle.
func (e *execution) consume() error {
	if err := e.checkFolders(); err != nil {
		return err
	}
	// Process one piece at a time. The run must stop at the first failed record, and e.timed would reorder the
	// pieces.
	if e.holds && e.plan.GetWindow() != nil {
		for i := range e.pieces {
			if err := e.process(e.pieces[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	}
	if steps := e.plan.GetRows(); len(steps) > 0 && steps[0].GetCommand() != nil {
		return e.processByHeader(e.pieces)
	}
	return e.process(e.pieces)
}

// processByHeader processes CSV pieces with different headers separately, because a program gets only one header.
func (e *execution) processByHeader(pieces []sources.Piece) error {
	from := 0
	for i, p := range pieces {
		if !slices.Equal(p.Columns, pieces[from].Columns) {
			if err := e.process(pieces[from:i]); err != nil {
				return err
			}
			from = i
		}
	}
	return e.process(pieces[from:])
}

// runPart runs the steps over some of the bundle's pieces. It keeps the output and the counts only if the steps
// succeed, or if they stop cleanly at a failed record.
func (e *execution) runPart(pieces []sources.Piece) error {
	w := &watch{callMode: e.callMode, locate: func(c *callingStep, at processor.Mark) (after, size int64) {
		if c.planned != e.plan.GetRows()[0] {
			return 0, 0
		}
		return e.locate(pieces, at)
	}}
	w.hurries = w.hurries || e.searching
	part := e.newExecution(w.in(e.ctx), e.a, e.bundle)
	part.a.Count = e.a.Count
	part.a.Note = e.a.Note
	err := part.run(pieces)
	e.succeeded |= w.succeeded
	e.loading += w.loading
	size := sizeOf(pieces)
	if w.failed != nil && !e.last {
		size = w.failed.after
		part.forgetAfter(pieces, size)
	}
	switch stoppedAtOnce := w.failed != nil && size == 0; {
	// The very first record failed, so the later steps got no input. Ignore any error from them.
	case stoppedAtOnce:
		part.made.Release()
	case err != nil:
		part.made.Release()
		return err
	default:
		e.add(part)
		e.passed = true
		e.worked.Store(true)
	}
	if w.failed != nil {
		e.failed = w.failed
		w.failed.after = e.finished + w.failed.after
	}
	e.finished += size
	return nil
}

// process runs the steps over pieces. If a record makes the steps fail, process finds the record by bisection and
// dead-letters it. If the cause may be an outage, process instead ends the bundle at that record.
func (e *execution) process(pieces []sources.Piece) error {
	if e.failed != nil && !e.last {
		return nil
	}
	err := e.runPart(pieces)
	if e.last {
		err = retryRun(e.ctx, err, func() error { return e.runPart(pieces) })
	}
	call, isCall := errors.AsType[*callFailure](err)
	failure, isData := breaks(err, e.again || isCall)
	switch empty := sizeOf(pieces) == 0; {
	case !isData, e.ctx.Err() != nil:
		return err
	case isCall && empty:
		return nil
	case !isCall && (!e.maySkip || empty || e.pastBadRecordCutoff()):
		return err
	}
	first, second := halves(pieces, e.dialect)
	if len(second) > 0 {
		e.searching = e.searching || isCall && !e.last
		if err := e.process(first); err != nil {
			return err
		}
		return e.process(second)
	}
	record := first[0]
	if isCall {
		e.failed = call.record(e.finished, sizeOf(first))
		if !e.last {
			return nil
		}
	}
	e.records++
	e.bytes += sizeOf(first)
	e.finished += sizeOf(first)
	e.broken.Add(1)
	// Keep only the first line of the error, to drop the query's text.
	reason, _, _ := strings.Cut(strings.TrimPrefix(failure.Error(), "Invalid Input Error: "), "\n")
	return e.a.Skip(format.NewBadRecord(record.Name, record.From, bytes.TrimRight(record.Text, "\r\n"), reason))
}

// allAlike is how many records may fail before any record has succeeded. If more fail, the steps themselves are
// assumed to be broken.
const allAlike = 20

// add moves the output and the counts of part, an execution over some of the pieces, into e.
func (e *execution) add(part *execution) {
	e.made.Take(&part.made)
	e.bad = append(e.bad, part.bad...)
	e.records += part.records
	e.bytes += part.bytes
	e.late += part.late
	e.timeless += part.timeless
	for fragment, high := range part.high {
		if known, ok := e.high[fragment]; !ok || high > known {
			e.high[fragment] = high
		}
	}
}

// breaks reports whether err may have been caused by a record. If again is true, a crash of a step also counts;
// see blamesRecords.
func breaks(err error, again bool) (*processor.Failure, bool) {
	failure, is := errors.AsType[*processor.Failure](err)
	if !is {
		return nil, false
	}
	switch failure.Class {
	case pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA:
		return failure, true
	case pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, pb.OutcomeClass_OUTCOME_CLASS_FATAL, pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL:
		return failure, again
	}
	return failure, false
}

// halves cuts pieces in two, near the middle. The second half is empty if the pieces hold only one record.
func halves(pieces []sources.Piece, dialect *reader.Dialect) (first, second []sources.Piece) {
	if n := len(pieces); n > 1 {
		return pieces[:n/2], pieces[n/2:]
	}
	p := pieces[0]
	if len(p.Ends) > 0 {
		return bisectMessages(p)
	}
	next := func(from int) int { return from + dialect.End(p.Text[from:], true) }
	at := next(0)
	for at < len(p.Text)/2 {
		at = next(at)
	}
	if at == len(p.Text) { // the last record spans the middle, so cut before that record
		at = 0
		for to := 0; to < len(p.Text); to = next(to) {
			at = to
		}
	}
	if at == 0 {
		return pieces, nil
	}
	head, tail := p.Cut(at)
	return []sources.Piece{head}, []sources.Piece{tail}
}

// run runs the steps over pieces.
func (e *execution) run(pieces []sources.Piece) (err error) {
	if e.plan.GetWindow() != nil {
		if err = e.timed(pieces); err == nil {
			err = e.countTimeless()
		}
	} else {
		err = chain.Run(e.ctx, e.a, e.rows, e.input(pieces), &e.made)
	}
	if err != nil || len(e.partial) == 0 {
		return err
	}
	rows := e.made
	defer rows.Release()
	e.made = sink.Results{}
	if err = e.through(e.ctx, e.a, e.partial, records(rows.Records), &e.made); err == nil && hops(e.plan) {
		e.made.Records = openHops(e.made.Records, max(e.bound, e.since))
	}
	return err
}

// timed runs the steps of a windowed stream, and drops the late rows. Each fragment has its own watermark, so the
// steps normally run once per fragment. A single run is enough if each output row can be traced to its fragment.
func (e *execution) timed(pieces []sources.Piece) error {
	fragments := byFragment(pieces)
	attempt := *e.a
	// The last step adds the time column. If that is the only step, each record yields at most one row, so a
	// single run may be enough.
	if len(fragments) > 1 && len(e.plan.GetRows()) == 1 {
		if divided, err := e.timedTogether(fragments); divided || err != nil {
			return err
		}
		// timedTogether has already counted the records, and dead-lettered the bad ones.
		attempt.Read = func(int64, int64) {}
		attempt.Skip = func(*processor.BadRecord) error { return nil }
	}
	for _, pieces := range fragments {
		var made sink.Results
		if err := e.makeRows(&attempt, pieces, &made); err != nil {
			made.Release()
			return err
		}
		if err := e.addTimely(&pieces[0], made.Records); err != nil {
			return err
		}
	}
	return nil
}

// timedTogether runs the steps once for all fragments, and uses each fragment's record count to assign the output
// rows to it. This works only if every record yields a row. Otherwise timedTogether adds no rows and returns
// false.
func (e *execution) timedTogether(fragments [][]sources.Piece) (divided bool, err error) {
	counts := make([]int64, len(fragments))
	total := int64(0)
	for i, pieces := range fragments {
		for _, p := range pieces {
			records := len(p.Ends)
			if records == 0 {
				_, records = e.dialect.Whole(p.Text, true)
			}
			counts[i] += int64(records)
		}
		total += counts[i]
	}
	var made sink.Results
	defer made.Release()
	if err := chain.Run(e.ctx, e.a, e.rows, e.input(slices.Concat(fragments...)), &made); err != nil || made.Count() != total {
		return false, err
	}
	for i, pieces := range fragments {
		var own []arrow.RecordBatch
		own, made.Records = split(made.Records, counts[i])
		if err := e.addTimely(&pieces[0], own); err != nil {
			return false, err
		}
	}
	return true, nil
}

// byFragment groups pieces by fragment, and keeps their order within each.
func byFragment(pieces []sources.Piece) (fragments [][]sources.Piece) {
	grouped := map[string][]sources.Piece{}
	for _, p := range pieces {
		grouped[p.Fragment] = append(grouped[p.Fragment], p)
	}
	for _, name := range slices.Sorted(maps.Keys(grouped)) {
		fragments = append(fragments, grouped[name])
	}
	return fragments
}

// split divides batches after the given number of rows.
func split(batches []arrow.RecordBatch, rows int64) (first, rest []arrow.RecordBatch) {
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

// input wraps pieces as the input of the first step.
func (e *execution) input(pieces []sources.Piece) processor.Input {
	in := e.text
	for _, p := range pieces {
		if len(p.Ends) > 0 {
			in.Parts = append(in.Parts, messagePart(p, e.job.GetSpec().GetSource()))
			continue
		}
		in.Parts = append(in.Parts, processor.Part{
			Name: p.Name, Given: p.Name, Folders: e.foldersOf(p), Offset: p.From, Bytes: int64(len(p.Text)), Fields: p.Columns,
			Open: func(context.Context) (io.ReadCloser, error) {
				text, err := source.Decoded(bytes.NewReader(p.Text), e.job.GetSpec().GetSource())
				return io.NopCloser(text), err
			},
		})
	}
	return in
}

// foldersOf returns the folder path from which a piece of a file gets its partition columns, such as year=2026.
func (e *execution) foldersOf(p sources.Piece) string {
	return source.Folders(e.job.GetSpec().GetSource(), &workpb.Fragment{Name: p.Name})
}

// checkFolders fails if the value in a new partition folder's name doesn't fit the column's type. Every record in
// that folder would be dead-lettered as bad. It is better to stop the stream, so that an updated job can process the
// records.
func (e *execution) checkFolders() error {
	for _, c := range e.plan.GetFolders() {
		column := reader.Column{Name: c.GetName(), Type: c.GetType(), Guessed: c.GetGuessed()}
		for _, p := range e.pieces {
			value, found := format.PlaceValue(processor.Part{Folders: e.foldersOf(p)}, column.Name)
			if found && !reader.FitsFolder(column, value) {
				return processor.Fatal("%s: the folder's value %.60q doesn't fit the type %s of the column %s: declare another, as in --types '%[4]s VARCHAR' (source.types)",
					p.Name, value, column.Type, column.Name)
			}
		}
	}
	return nil
}

// through runs steps over records.
func (st *stateless) through(
	ctx context.Context, a *processor.Attempt, links []chain.Link, batches processor.Records, to processor.Output,
) error {
	quiet := *a
	quiet.Read = func(int64, int64) {} // these records are not the job's input
	in := processor.Input{
		Format: pb.Format_FORMAT_ARROW, MaxRecordBytes: st.dialect.MaxRecord,
		Parts: []processor.Part{{Records: func(context.Context) processor.Records { return batches }}},
	}
	return chain.Run(ctx, &quiet, links, in, to)
}

// addTimely moves the rows that belong to open windows into the answer, and counts the other rows as late. It also
// records the highest event time. The last two columns of each batch must be the event time and the window's
// start.
func (e *execution) addTimely(of *sources.Piece, batches []arrow.RecordBatch) (err error) {
	var left []arrow.RecordBatch
	for _, batch := range batches {
		times := batch.Column(int(batch.NumCols()) - 2)
		e.see(of.Fragment, times)
		starts, _ := batch.Column(int(batch.NumCols()) - 1).(*array.Int64)
		from := int64(0)
		for i := range batch.NumRows() {
			if times.IsNull(int(i)) {
				continue
			}
			start := clock.Micros(starts.Value(int(i)))
			if start >= max(e.bound, e.since) {
				continue
			}
			if start >= e.since {
				e.late++
				err = errors.Join(err, e.setLate(of, batch.NewSlice(i, i+1), start))
			}
			if hops(e.plan) { // keep the late row, because its later hopping windows may still be open
				continue
			}
			if i > from {
				left = append(left, batch.NewSlice(from, i))
			}
			from = i + 1
		}
		if from == 0 {
			left = append(left, batch)
			continue
		}
		if from < batch.NumRows() || len(left) == 0 {
			left = append(left, batch.NewSlice(from, batch.NumRows()))
		}
		batch.Release()
	}
	e.made.Records = append(e.made.Records, left...)
	return err
}

// countTimeless counts the rows whose event time is NULL. The window of such rows never closes, so their results
// are never written. If the query's WHERE drops all of these rows, the count is 0. To find that out, countTimeless
// runs the partial aggregation steps.
func (e *execution) countTimeless() error {
	if e.plan.GetChanges() {
		return nil
	}
	var rows, passed sink.Results
	defer rows.Release()
	defer passed.Release()
	for _, batch := range e.made.Records {
		if runs := nullRuns(batch.Column(int(batch.NumCols()) - 2)); len(runs) > 0 {
			picked, err := pickRows(batch, runs)
			if err != nil {
				return err
			}
			rows.Records = append(rows.Records, picked)
		}
	}
	if !rows.Empty() && len(e.partial) > 0 {
		if err := e.through(e.ctx, e.silent(), e.partial, records(rows.Records), &passed); err != nil || passed.Count() == 0 {
			return err
		}
	}
	e.timeless += rows.Count()
	return nil
}

// nullRuns returns the half-open ranges of a column's NULLs.
func nullRuns(column arrow.Array) (runs [][2]int64) {
	if column.NullN() == 0 {
		return nil
	}
	for i := range column.Len() {
		if column.IsNull(i) {
			runs = withRow(runs, int64(i))
		}
	}
	return runs
}

// setLate dead-letters a late row, if the job asks for that.
func (e *execution) setLate(of *sources.Piece, row arrow.RecordBatch, start clock.Micros) error {
	defer row.Release()
	if !e.job.GetSpec().GetFollow().GetKeepLate() {
		return nil
	}
	n := int(row.NumCols()) - 2
	record := array.NewRecordBatch(arrow.NewSchema(row.Schema().Fields()[:n], nil), row.Columns()[:n], 1)
	defer record.Release()
	text := format.RowText(record, 0)
	if e.plan.GetDistinct() != nil {
		text = withoutKeys(record)
	}
	why := fmt.Sprintf("too late: its window began at %s, and has ended", time.UnixMicro(int64(start)).UTC().Format(time.DateTime))
	return e.a.Skip(format.NewBadRecord(of.Name, of.From, text, why))
}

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
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/source"
	"github.com/millrace/millrace/worker/stream/clock"
	"github.com/millrace/millrace/worker/stream/sinks"
	"github.com/millrace/millrace/worker/stream/sources"
)

// epoch is the records that are processed together, with their results.
type epoch struct {
	*keeper
	ctx context.Context
	a   *processor.Attempt

	made    gathered // rows or partials; the results, if the stream has no state
	results sinks.Results
	high    map[string]clock.Micros // the highest time in each fragment

	records, bytes, late int64
}

func (e *epoch) release() {
	release(e.made.Records)
	if e.kept != nil {
		release(e.results.Records)
	}
}

// count reports the records that were read.
func (e *epoch) count() {
	e.a.Read(e.records, e.bytes)
	if e.late > 0 {
		e.a.Count("late", e.late)
	}
}

// gathered collects the output of steps.
type gathered struct{ sinks.Results }

// Write takes bytes.
func (g *gathered) Write(p []byte) (int, error) {
	g.Text = append(g.Text, p...)
	return len(p), nil
}

// WriteRecords takes records.
func (g *gathered) WriteRecords(batch arrow.RecordBatch) error {
	batch.Retain()
	g.Records = append(g.Records, batch)
	return nil
}

// process runs the steps over pieces. It finds a record that breaks them by bisection, and sets it
// aside.
func (e *epoch) process(pieces []sources.Piece) error {
	part := &epoch{keeper: e.keeper, ctx: e.ctx, high: map[string]clock.Micros{}}
	attempt := *e.a
	attempt.Read = func(records, bytes int64) { part.records, part.bytes = part.records+records, part.bytes+bytes }
	var bad []*processor.BadRecord
	attempt.Skip = func(record *processor.BadRecord) error { bad = append(bad, record); return nil }
	part.a = &attempt
	err := part.run(pieces)
	if err == nil {
		e.add(part)
		e.worked = true
		for _, record := range bad {
			err = errors.Join(err, e.a.Skip(record))
		}
		return err
	}
	release(part.made.Records)
	failure, isData := breaks(err, e.a.Number > 1 || e.job.GetSpec().GetSource().GetStdin())
	if !isData || !e.a.MaySkip || e.ctx.Err() != nil || !e.worked && e.broken == allAlike || len(pieces) == 1 && len(pieces[0].Text) == 0 {
		return err
	}
	first, second := halves(pieces, e.dialect)
	if len(second) > 0 {
		if err := e.process(first); err != nil {
			return err
		}
		return e.process(second)
	}
	record := pieces[0]
	e.records, e.bytes, e.broken = e.records+1, e.bytes+int64(len(record.Text)), e.broken+1
	reason, _, _ := strings.Cut(strings.TrimPrefix(failure.Error(), "Invalid Input Error: "), "\n") // without the query's text
	return e.a.Skip(format.NewBadRecord(record.Name, record.From, bytes.TrimRight(record.Text, "\r\n"), reason))
}

// allAlike is how many records may fail before any has passed. More mean that the steps are wrong.
const allAlike = 20

// add takes over the output of a part.
func (e *epoch) add(part *epoch) {
	e.made.Records, e.made.Text = append(e.made.Records, part.made.Records...), append(e.made.Text, part.made.Text...)
	e.records, e.bytes, e.late = e.records+part.records, e.bytes+part.bytes, e.late+part.late
	for fragment, high := range part.high {
		if known, ok := e.high[fragment]; !ok || high > known {
			e.high[fragment] = high
		}
	}
	if e.kept == nil {
		e.results = e.made.Results
	}
}

// breaks reports whether a record may have caused an error. If this is a retry, or none can follow,
// that includes crashes.
func breaks(err error, again bool) (*processor.Failure, bool) {
	var failure *processor.Failure
	if !errors.As(err, &failure) {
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

// halves cuts pieces in two, near the middle. The second half is empty if they are one record.
func halves(pieces []sources.Piece, dialect *reader.Dialect) (first, second []sources.Piece) {
	if n := len(pieces); n > 1 {
		return pieces[:n/2], pieces[n/2:]
	}
	p := pieces[0]
	next := func(from int) int { return from + dialect.End(p.Text[from:], true) }
	at := next(0)
	for at < len(p.Text)/2 {
		at = next(at)
	}
	if at == len(p.Text) { // the last record is the larger half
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
func (e *epoch) run(pieces []sources.Piece) error {
	rows := &gathered{}
	defer func() { release(rows.Records) }()
	switch {
	case e.plan.GetWindow() != nil:
		if err := e.timed(pieces, rows); err != nil {
			return err
		}
	case len(e.partial) == 0:
		return chain.Run(e.ctx, e.a, e.rows, e.input(pieces), &e.made)
	default:
		if err := chain.Run(e.ctx, e.a, e.rows, e.input(pieces), rows); err != nil {
			return err
		}
	}
	if len(e.partial) == 0 {
		e.made.Records, rows.Records = rows.Records, nil
		return nil
	}
	return e.through(e.partial, records(rows.Records), &e.made)
}

// timed makes the rows of each fragment and drops the late ones. Each fragment has its own
// watermark, so the steps run once per fragment, unless one run's rows can be divided exactly.
func (e *epoch) timed(pieces []sources.Piece, rows *gathered) error {
	fragments, attempt := byFragment(pieces), *e.a
	// The last step adds the time. Without another step, no record makes more than one row.
	if len(fragments) > 1 && len(e.plan.GetRows()) == 1 {
		if divided, err := e.timedTogether(fragments, rows); divided || err != nil {
			return err
		}
		// That run has counted the records and set the bad ones aside.
		attempt.Read, attempt.Skip = func(int64, int64) {}, func(*processor.BadRecord) error { return nil }
	}
	for _, pieces := range fragments {
		var made gathered
		if err := chain.Run(e.ctx, &attempt, e.rows, e.input(pieces), &made); err != nil {
			release(made.Records)
			return err
		}
		timely, err := e.timely(&pieces[0], made.Records)
		if rows.Records = append(rows.Records, timely...); err != nil {
			return err
		}
	}
	return nil
}

// timedTogether runs the steps once and divides the rows by the fragments' record counts. It
// returns false and adds no rows if a record made no row.
func (e *epoch) timedTogether(fragments [][]sources.Piece, rows *gathered) (divided bool, err error) {
	counts, total := make([]int64, len(fragments)), int64(0)
	for i, pieces := range fragments {
		for _, p := range pieces {
			_, records := e.dialect.Whole(p.Text, true)
			counts[i] += int64(records)
		}
		total += counts[i]
	}
	var made gathered
	defer func() { release(made.Records) }()
	if err := chain.Run(e.ctx, e.a, e.rows, e.input(slices.Concat(fragments...)), &made); err != nil || rowsOf(made.Records) != total {
		return false, err
	}
	for i, pieces := range fragments {
		var own []arrow.RecordBatch
		own, made.Records = split(made.Records, counts[i])
		timely, err := e.timely(&pieces[0], own)
		if rows.Records = append(rows.Records, timely...); err != nil {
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

// split takes the first rows off batches.
func split(batches []arrow.RecordBatch, rows int64) (first, rest []arrow.RecordBatch) {
	for i, batch := range batches {
		if n := batch.NumRows(); n > rows {
			first, rest = append(first, batch.NewSlice(0, rows)), append([]arrow.RecordBatch{batch.NewSlice(rows, n)}, batches[i+1:]...)
			batch.Release()
			return first, rest
		}
		first, rows = append(first, batch), rows-batch.NumRows()
	}
	return first, nil
}

// input is what the first step reads.
func (e *epoch) input(pieces []sources.Piece) processor.Input {
	in := e.text
	for _, p := range pieces {
		var own []*pb.Column
		for _, name := range p.Columns {
			own = append(own, &pb.Column{Name: name})
		}
		in.Parts = append(in.Parts, processor.Part{
			Columns: own,
			Name:    p.Name, Given: p.Name, Offset: p.From, Bytes: int64(len(p.Text)),
			Open: func(context.Context) (io.ReadCloser, error) {
				text, err := source.Decoded(bytes.NewReader(p.Text), e.job.GetSpec().GetSource())
				return io.NopCloser(text), err
			},
		})
	}
	return in
}

// through runs steps over records.
func (e *epoch) through(links []chain.Link, batches processor.Records, to processor.Output) error {
	quiet := *e.a
	quiet.Read = func(int64, int64) {} // it is no input
	in := processor.Input{
		Format: pb.Format_FORMAT_ARROW, MaxRecordBytes: e.dialect.MaxRecord,
		Parts: []processor.Part{{Records: func(context.Context) processor.Records { return batches }}},
	}
	return chain.Run(e.ctx, &quiet, links, in, to)
}

// timely notes the latest time among rows, and drops those whose window has closed. Their last two
// columns are the time and the window's start.
func (e *epoch) timely(of *sources.Piece, batches []arrow.RecordBatch) (left []arrow.RecordBatch, err error) {
	ahead := clock.At(time.Now().Add(clock.Ahead))
	high, known := e.high[of.Fragment]
	if !known {
		high = clock.Never
	}
	for _, batch := range batches {
		times, _ := batch.Column(int(batch.NumCols()) - 2).(*array.Int64)
		starts, _ := batch.Column(int(batch.NumCols()) - 1).(*array.Int64)
		from := int64(0)
		for i := range batch.NumRows() {
			if times.IsNull(int(i)) {
				continue
			}
			if at := clock.Micros(times.Value(int(i))); at <= ahead {
				high = max(high, at)
			}
			start := clock.Micros(starts.Value(int(i)))
			if start >= max(e.Ended, e.Since) {
				continue
			}
			if start >= e.Since {
				e.late++
				err = errors.Join(err, e.setLate(of, batch.NewSlice(i, i+1), start))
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
	e.high[of.Fragment] = high
	return left, err
}

// setLate sets a late row aside, if the job asks for that.
func (e *epoch) setLate(of *sources.Piece, row arrow.RecordBatch, start clock.Micros) error {
	defer row.Release()
	if !e.job.GetSpec().GetFollow().GetKeepLate() {
		return nil
	}
	n := int(row.NumCols()) - 2
	record := array.NewRecordBatch(arrow.NewSchema(row.Schema().Fields()[:n], nil), row.Columns()[:n], 1)
	defer record.Release()
	why := fmt.Sprintf("too late: its window began at %s, and has ended", time.UnixMicro(int64(start)).UTC().Format(time.DateTime))
	return e.a.Skip(format.NewBadRecord(of.Name, of.From, format.RowText(record, 0), why))
}

// keep adds the epoch's rows to the state, and makes the results of the groups that are due.
func (e *epoch) keep(now time.Time) error {
	if err := e.kept.add(e.ctx, e.made.Records); err != nil {
		return err
	}
	if err := e.kept.settle(e.ctx); err != nil {
		return err
	}
	if e.plan.GetChanges() {
		if err := e.tell(e.kept.changed(e.ctx)); err != nil {
			return err
		}
	}
	if e.plan.GetWindow() != nil {
		return e.end(now)
	}
	return nil
}

// end closes the windows that the watermark has passed.
func (e *epoch) end(now time.Time) error {
	mark, idle := e.clock.Watermark(clock.At(now))
	if mark <= e.Ended || mark == clock.Never {
		return nil
	}
	start, err := e.kept.window(e.ctx, int64(mark))
	if err != nil || clock.Micros(start) <= e.Ended {
		return err
	}
	if _, each := e.sink.(sinks.Rememberer); !each || e.plan.GetChanges() {
		return e.endBefore(start, idle)
	}
	return e.endEach(start, idle)
}

// endEach closes the windows that start before a time, and commits each separately. It also commits
// the last window of each run of empty ones, so that the sink sees rows disappear.
func (e *epoch) endEach(start int64, idle bool) error {
	for {
		at, found, err := e.kept.start(e.ctx, "min", start)
		if err != nil || !found && idle {
			return err
		} else if !found {
			return e.endEmpty(start)
		}
		if err := e.endEmpty(at); err != nil {
			return err
		}
		if err := e.endBefore(at+1, true); err != nil {
			return err
		}
		if err := e.tellWindow(at); err != nil {
			return err
		}
	}
}

// endEmpty closes the empty windows before a window's start.
func (e *epoch) endEmpty(before int64) error {
	last, err := e.kept.window(e.ctx, before-1)
	if err != nil || e.Ended == clock.Never || clock.Micros(last) < e.Ended {
		return err
	}
	if err := e.endBefore(before, false); err != nil {
		return err
	}
	return e.tellWindow(last)
}

// tellWindow commits the results of a closed window.
func (e *epoch) tellWindow(start int64) error {
	e.results.Ended = time.UnixMicro(start).UTC()
	if err := e.commit(e.ctx, &e.results); err != nil {
		return err
	}
	e.a.Told(e.results.Count(), e.results.Size())
	e.results.Release()
	e.results = sinks.Results{}
	return nil
}

// endBefore closes the windows that start before a time, and makes their results. If the input is
// idle, it closes none after the last one with records.
func (e *epoch) endBefore(start int64, idle bool) error {
	last, found, err := e.kept.start(e.ctx, "max", start)
	if err != nil || idle && !found {
		return err
	}
	if idle {
		start = last + 1
	}
	e.Ended = clock.Micros(start)
	e.Epoch++
	e.ends, e.moved = append(e.ends, end{e.Epoch, e.moved, e.Ended}), sources.Positions{}
	if !found {
		return nil
	}
	if !e.plan.GetChanges() {
		if err := e.tell(e.kept.windows(e.ctx, start)); err != nil {
			return err
		}
	}
	return e.kept.drop(e.ctx, start)
}

// tell makes results from the state of some groups.
func (e *epoch) tell(of processor.Records) error {
	to := gathered{e.results}
	err := e.through(e.merge, of, &to)
	e.results = to.Results
	return err
}

package sql

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// locate finds the first record on which the query fails, and returns a failure that names it. The coordinator can
// then cut the batch around that record in one step. If no single record fails, as with a sum that overflows,
// locate returns err.
func (r *run) locate(ctx context.Context, err error) error {
	failure, _ := errors.AsType[*processor.Failure](err)
	// A part without a name comes from a pipe, and can't be read again.
	piped := func(p processor.Part) bool { return p.Name == "" }
	if failure == nil || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA ||
		!r.a.Divisible || slices.ContainsFunc(r.in.Parts, piped) {
		return err
	}
	quiet := *r.a
	quiet.Read = func(int64, int64) {}
	s := &search{run: &run{q: r.q, a: &quiet, in: r.in, out: discard{}, columns: r.columns, excerpts: r.excerpts}, request: r.request}
	defer r.excerpts.Keep()
	if isRemote(r.in) && !r.needsOwnReader() {
		s.narrow(ctx)
	}
	if s.with(ctx, kind{}, func(i *instance) error { return s.scan(ctx, i) }) != nil || s.found == nil {
		return err
	}
	return s.found
}

// search looks for the record on which a query fails. It runs the query over parts of the input, and discards the
// output.
type search struct {
	*run
	request *format.Request // how the failed run read its text; nil unless the input is text
	found   *processor.Failure
}

// narrow finds the first failing row in remote Parquet files by bisection. It reads the local copies of the needed
// columns, which the batch has already fetched. The method scan would fetch all columns instead.
func (s *search) narrow(ctx context.Context) {
	parts := s.in.Parts
	defer func() { s.in.Parts = parts }()
	for ctx.Err() == nil {
		first := parts[:len(parts)/2]
		second := parts[len(parts)/2:]
		if p := parts[0]; len(parts) == 1 {
			if p.ToRow-p.FromRow < 2 || format.Find(s.in.Columns, rowNumber) != nil {
				return
			}
			middle := (p.FromRow + p.ToRow) / 2
			first = []processor.Part{p.Slice(p.FromRow, middle)}
			second = []processor.Part{p.Slice(middle, p.ToRow)}
		}
		s.in.Parts = first
		parts = second
		if s.parquet(ctx) != nil {
			parts = first
		}
	}
}

// scan runs the query over one Arrow batch at a time, and bisects the first batch that fails.
func (s *search) scan(ctx context.Context, i *instance) error {
	for batch, err := range s.batches(ctx) {
		if err != nil {
			return err
		}
		switch failure, err := s.try(ctx, i, batch, 0, batch.NumRows()); {
		case err != nil:
			return err
		case failure != nil:
			return s.bisect(ctx, i, batch)
		}
	}
	return nil
}

// bisect finds the first row of a failed batch that fails on its own.
func (s *search) bisect(ctx context.Context, i *instance, batch arrow.RecordBatch) error {
	from := int64(0)
	to := batch.NumRows()
	for to-from > 1 {
		middle := (from + to) / 2
		switch failure, err := s.try(ctx, i, batch, from, middle); {
		case err != nil:
			return err
		case failure != nil:
			to = middle
		default:
			from = middle
		}
	}
	failure, err := s.try(ctx, i, batch, from, to)
	if file, offset := batch.(processor.Placed).Place(int(from)); failure != nil && offset >= 0 {
		reason, _, _ := strings.Cut(failure.Error(), "\n")
		bad := &processor.BadRecord{File: file, Offset: offset, Record: format.RowText(batch, int(from)), Reason: reason}
		s.found = failure
		failure.Detail.BadRecords = []*pb.BadRecord{format.ReportOf(bad)}
	}
	return err
}

// try runs the query over some rows. It returns a data error as a failure.
func (s *search) try(ctx context.Context, i *instance, batch arrow.RecordBatch, from, to int64) (*processor.Failure, error) {
	rows := batch.NewSlice(from, to)
	defer rows.Release()
	stream, err := duckdb.NewStream(ctx, func(yield func(arrow.RecordBatch, error) bool) { yield(rows, nil) })
	if err != nil {
		return nil, err
	}
	defer stream.Close()
	v := newView(s.columns, rows.Schema())
	for k, name := range v.names {
		// The column wasn't decoded, because the query doesn't read it. Let the view fill it with NULLs.
		if s.request != nil && !rows.Schema().HasField(name) {
			v.names[k] = ""
		}
	}
	err = s.failure(ctx, s.stream(ctx, i, v, stream))
	if f, ok := errors.AsType[*processor.Failure](err); ok && f.Class == pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
		return f, nil
	}
	return nil, err
}

// batches reads the input again as record batches. It skips the records that the reader rejects as bad.
func (s *search) batches(ctx context.Context) processor.Records {
	if s.request == nil {
		return s.parts(ctx)
	}
	request := *s.request
	request.Skip = func(*processor.BadRecord) error { return nil }
	request.Count = nil
	return format.Read(ctx, s.in, request)
}

// discard is an output that keeps nothing.
type discard struct{}

func (discard) Write(p []byte) (int, error)          { return len(p), nil }
func (discard) WriteRecords(arrow.RecordBatch) error { return nil }

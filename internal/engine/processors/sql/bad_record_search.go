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

// When a query fails on a value, such as a text that can't be cast, DuckDB doesn't say which record caused it. This
// file finds that record by running the query again over smaller and smaller parts of the input: first over each Arrow
// batch, and then over halves of the first batch that fails. Remote Parquet files are narrowed down beforehand, to
// avoid downloading them in full. The search is best effort: if it fails, the original error is reported.

// locateBadRecord finds the first record on which the query fails, and returns a failure that names it. The coordinator
// can then cut the batch around that record in one step. If no single record fails, as with a sum that overflows,
// locateBadRecord returns err.
func (r *queryRun) locateBadRecord(ctx context.Context, err error) error {
	failure, _ := errors.AsType[*processor.Failure](err)
	if failure == nil || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
		return err
	}
	// A part without a name comes from a pipe, and can't be read again.
	isPiped := func(p processor.Part) bool { return p.Name == "" }
	if !r.attempt.IsSplittable || slices.ContainsFunc(r.in.Parts, isPiped) {
		return err
	}

	// The search must neither count records as read nor write any output.
	quiet := *r.attempt
	quiet.ReportRead = func(int64, int64) {}
	s := &badRecordSearch{
		queryRun: &queryRun{
			step: r.step, attempt: &quiet, in: r.in, out: discardOutput{},
			inputColumns: r.inputColumns, remoteParquetFiles: r.remoteParquetFiles,
		},
		textReadRequest: r.textReadRequest,
	}
	defer r.remoteParquetFiles.RetainExcerpts()

	if isRemote(r.in) && !r.needsGoParquetReader(r.in) {
		s.bisectRemoteParquet(ctx)
	}
	searchErr := s.withInstanceAndTables(ctx, instanceRequirements{}, func(i *instance) error { return s.scanForFailingBatch(ctx, i) })
	if searchErr != nil || s.recordFailure == nil {
		return err
	}
	return s.recordFailure
}

// badRecordSearch looks for the record on which a query fails. It runs the query over parts of the input, and discards
// the output.
type badRecordSearch struct {
	*queryRun
	textReadRequest *format.ReadRequest // how the failed run read its text; nil unless the input is text
	recordFailure   *processor.Failure
}

// bisectRemoteParquet narrows s.in.Parts to the first failing row of remote Parquet files. It reads the local copies of
// the needed columns, which the batch has already fetched, whereas scanForFailingBatch would fetch all columns.
func (s *badRecordSearch) bisectRemoteParquet(ctx context.Context) {
	parts := s.in.Parts
	defer func() { s.in.Parts = parts }()

	for ctx.Err() == nil {
		first := parts[:len(parts)/2]
		second := parts[len(parts)/2:]
		if p := parts[0]; len(parts) == 1 {
			if p.ToRow-p.FromRow < 2 || format.FindColumn(s.in.Columns, rowNumberColumn) != nil {
				return
			}
			middle := (p.FromRow + p.ToRow) / 2
			first = []processor.Part{p.SliceRows(p.FromRow, middle)}
			second = []processor.Part{p.SliceRows(middle, p.ToRow)}
		}

		s.in.Parts = first
		parts = second
		if s.runOverParquet(ctx) != nil {
			parts = first
		}
	}
}

// scanForFailingBatch runs the query over one Arrow batch at a time, and bisects the first batch that fails.
func (s *badRecordSearch) scanForFailingBatch(ctx context.Context, i *instance) error {
	for batch, err := range s.rereadInput(ctx) {
		if err != nil {
			return err
		}
		switch failure, err := s.tryRowRange(ctx, i, batch, 0, batch.NumRows()); {
		case err != nil:
			return err
		case failure != nil:
			return s.bisectBatch(ctx, i, batch)
		}
	}
	return nil
}

// bisectBatch finds the first row of a failed batch that fails on its own.
func (s *badRecordSearch) bisectBatch(ctx context.Context, i *instance, batch arrow.RecordBatch) error {
	from := int64(0)
	to := batch.NumRows()
	for to-from > 1 {
		middle := (from + to) / 2
		switch failure, err := s.tryRowRange(ctx, i, batch, from, middle); {
		case err != nil:
			return err
		case failure != nil:
			to = middle
		default:
			from = middle
		}
	}

	failure, err := s.tryRowRange(ctx, i, batch, from, to)
	if file, offset := batch.(processor.RowLocator).LocateRow(int(from)); failure != nil && offset >= 0 {
		reason, _, _ := strings.Cut(failure.Error(), "\n")
		bad := &processor.BadRecord{File: file, Offset: offset, Record: format.FormatRowAsJSON(batch, int(from)), Reason: reason}
		s.recordFailure = failure
		failure.Detail.BadRecords = []*pb.BadRecord{format.BadRecordToProto(bad)}
	}
	return err
}

// tryRowRange runs the query over some rows. It returns a data error as a failure.
func (s *badRecordSearch) tryRowRange(
	ctx context.Context, i *instance, batch arrow.RecordBatch, from, to int64,
) (*processor.Failure, error) {
	rows := batch.NewSlice(from, to)
	defer rows.Release()
	stream, err := duckdb.NewStream(ctx, func(yield func(arrow.RecordBatch, error) bool) { yield(rows, nil) })
	if err != nil {
		return nil, err
	}
	defer stream.Close()

	v := newStreamView(s.inputColumns, rows.Schema())
	for k, name := range v.streamColumnNames {
		// The column wasn't decoded, because the query doesn't read it. Let the view fill it with NULLs.
		if s.textReadRequest != nil && !rows.Schema().HasField(name) {
			v.streamColumnNames[k] = ""
		}
	}

	err = s.classifyError(ctx, s.attachStreamAndRun(ctx, i, v, stream))
	if f, ok := errors.AsType[*processor.Failure](err); ok && f.Class == pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
		return f, nil
	}
	return nil, err
}

// rereadInput reads the input again as record batches. It skips the records that the reader rejects as bad.
func (s *badRecordSearch) rereadInput(ctx context.Context) processor.Records {
	if s.textReadRequest == nil {
		return s.readInputRecords(ctx)
	}
	request := *s.textReadRequest
	request.OnBadRecord = func(*processor.BadRecord) error { return nil }
	request.OnProgress = nil
	return format.DecodeText(ctx, s.in, request)
}

// discardOutput is an output that keeps nothing.
type discardOutput struct{}

func (discardOutput) Write(p []byte) (int, error)          { return len(p), nil }
func (discardOutput) WriteRecords(arrow.RecordBatch) error { return nil }

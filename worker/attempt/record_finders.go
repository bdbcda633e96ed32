package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// recordFinder splits a failed batch, and lists the records that can be dead-lettered. source.Reader is the
// implementation for files.
type recordFinder interface {
	Bisect(ctx context.Context, splits []*workpb.Split, bad *pb.BadRecord) (cuts []int64, err error)
	Each(ctx context.Context, splits []*workpb.Split, maxRecordBytes int, f func(source.Record) error) error
}

func (r *Runner) newRecordFinder(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files) (recordFinder, error) {
	if values, err := r.loadIncrementalValues(ctx, lease, job); values != nil || err != nil {
		return valueRecordFinder(values), err
	}
	if isCutByUpstreamRecords(job) {
		return upstreamRecordFinder{r.upstreamRecordsInRange(ctx, lease)}, nil
	}
	if isForChangedInput(lease) {
		return changedFileFinder{}, nil
	}
	if hasOutputFilePerInput(job) || isForFailedFileInvocation(lease, job) {
		return r.newSourceReader(job, files).OfFiles(), nil
	}
	return r.newSourceReader(job, files), nil
}

// upstreamRecordFinder is the recordFinder for a batch whose records come from earlier stages.
type upstreamRecordFinder struct{ processor.Read }

// Bisect returns the middle of the batch.
func (s upstreamRecordFinder) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return midpointCut(s.Records), nil
}

func midpointCut(records int64) (cuts []int64) {
	if records < 2 {
		return nil
	}
	return []int64{records / 2}
}

// Each calls f for each record. These records have no file.
func (s upstreamRecordFinder) Each(ctx context.Context, _ []*workpb.Split, maxRecordBytes int, f func(source.Record) error) error {
	return source.EachRow(ctx, s.Parts[0], maxRecordBytes, func(record source.Record) error {
		record.Offset = -1
		return f(record)
	})
}

// changedFileFinder is the recordFinder for files that can't be read any more.
type changedFileFinder struct{}

// Bisect finds no cut.
func (changedFileFinder) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return nil, nil
}

// Each calls f for each file, with its name as the record.
func (changedFileFinder) Each(_ context.Context, splits []*workpb.Split, _ int, f func(source.Record) error) error {
	for _, s := range splits {
		name := []byte(redactedFileName(s.GetSource()))
		if err := f(source.Record{File: s.GetSource().GetPath(), Start: name, Size: int64(len(name))}); err != nil {
			return err
		}
	}
	return nil
}

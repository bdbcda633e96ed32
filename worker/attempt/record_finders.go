package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// recordFinder locates the records of a failed batch, for the bisect and dead-letter leases in bad_records.go. There is
// one implementation for each kind of input, and the one for files is source.Reader.
type recordFinder interface {
	// Bisect returns the positions at which the batch can be split, counted from its start. There are none if the batch
	// is indivisible. bad is the record that the failure blames, and may be nil.
	Bisect(ctx context.Context, splits []*workpb.Split, bad *pb.BadRecord) (cuts []int64, err error)
	// Each calls f for each record of the batch, truncated to maxRecordBytes.
	Each(ctx context.Context, splits []*workpb.Split, maxRecordBytes int, f func(source.Record) error) error
}

// newRecordFinder returns the recordFinder that suits the lease's input.
func (r *Runner) newRecordFinder(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.JobFiles,
) (recordFinder, error) {
	values, err := r.loadNewInputRecords(ctx, lease, job)
	if err != nil {
		return nil, err
	}

	switch {
	case values != nil:
		return inMemoryRecordFinder(values), nil
	case isBatchedByUpstreamRecords(job):
		return upstreamRecordFinder{UpstreamInput: r.upstreamRecordsInRange(ctx, lease)}, nil
	case isLeaseForChangedInput(lease):
		return unreadableFileRecordFinder{}, nil
	case hasOutputFilePerInput(job), isForFailedFileInvocation(lease, job):
		return r.newSourceReader(job, files).WithOneRecordPerFile(), nil
	case job.GetStage().GetCalls().GetMayStop(): // the record is probably one of many whose calls have failed
		return r.newSourceReader(job, files).WithDecodedCache(r.decodedInput, job.GetDigest()), nil
	default:
		return r.newSourceReader(job, files), nil
	}
}

// upstreamRecordFinder is the recordFinder for a batch whose records come from earlier stages.
type upstreamRecordFinder struct{ processor.UpstreamInput }

// Bisect returns the middle of the batch.
func (s upstreamRecordFinder) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return bisectAtMidpoint(s.TotalRecords), nil
}

func bisectAtMidpoint(records int64) (cuts []int64) {
	if records < 2 {
		return nil
	}
	return []int64{records / 2}
}

// Each calls f for each record. These records have no file.
func (s upstreamRecordFinder) Each(ctx context.Context, _ []*workpb.Split, maxRecordBytes int, f func(source.Record) error) error {
	return source.ForEachRow(ctx, s.Parts[0], maxRecordBytes, func(record source.Record) error {
		record.Offset = -1 // unknown
		return f(record)
	})
}

// unreadableFileRecordFinder is the recordFinder for files that can't be read any more.
type unreadableFileRecordFinder struct{}

// Bisect finds no cut.
func (unreadableFileRecordFinder) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return nil, nil
}

// Each calls f for each file, with its name as the record.
func (unreadableFileRecordFinder) Each(_ context.Context, splits []*workpb.Split, _ int, f func(source.Record) error) error {
	for _, s := range splits {
		name := []byte(redactedFileName(s.GetSource()))
		if err := f(source.Record{File: s.GetSource().GetPath(), Prefix: name, SizeBytes: int64(len(name))}); err != nil {
			return err
		}
	}
	return nil
}

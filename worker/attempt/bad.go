package attempt

import (
	"context"
	"encoding/json"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// bisect finds where a failed batch can be split. If the batch can't be split further, the outcome names the record
// that remains.
func (r *Runner) bisect(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files, outcome *workpb.Outcome,
) error {
	var bad *pb.BadRecord
	if named := lease.GetFailure().GetBadRecords(); len(named) > 0 {
		bad = named[0]
	}
	reader, err := r.records(ctx, lease, job, files)
	if err != nil {
		return err
	}
	cuts, err := reader.Bisect(ctx, lease.GetSplits(), bad)
	if err != nil {
		return err
	}
	for _, at := range cuts {
		outcome.Cuts = append(outcome.Cuts, lease.GetRange().GetFrom()+at)
	}
	if len(cuts) > 0 || lease.GetFailure() == nil {
		return nil
	}
	outcome.Failure = proto.CloneOf(lease.GetFailure())
	if bad.GetFile() != "" && filePerInput(job) {
		// Keep the failure as it is, because it already names a record in the file.
		return nil
	}
	outcome.Failure.Message = protocol.WithoutInput(lease.GetFailure())
	outcome.Failure.Input = ""
	outcome.Failure.BadRecords = nil
	return reader.Each(ctx, lease.GetSplits(), protocol.MaxBadRecordBytes, func(record source.Record) error {
		if len(outcome.Failure.BadRecords) < protocol.MaxBadRecords {
			outcome.Failure.BadRecords = append(outcome.Failure.BadRecords, badRecord(record, lease.GetFailure()))
		}
		return nil
	})
}

// filePerInput reports whether each input file has its own output file. The input files of such a job can't be
// split.
func filePerInput(job *workpb.JobContext) bool {
	return jobspec.HasFilePerInput(job.GetSpec())
}

// failedInvocation reports whether a lease deals with a failed invocation of a program, whose input is to be dead-lettered.
func failedInvocation(lease *workpb.Lease, job *workpb.JobContext) bool {
	return lease.GetFailure().GetFailedInvocation() && job.GetStage().GetInvocations() != nil
}

// failedOnFile is like failedInvocation, but also requires that the invocation's input is a whole file.
func failedOnFile(lease *workpb.Lease, job *workpb.JobContext) bool {
	return failedInvocation(lease, job) && job.GetStage().GetInvocations().GetOfItems() && job.GetStage().GetCut().GetWholeFiles()
}

// recordFinder splits a failed batch, and lists the records that can be dead-lettered. source.Reader is the
// implementation for files.
type recordFinder interface {
	Bisect(ctx context.Context, splits []*workpb.Split, bad *pb.BadRecord) (cuts []int64, err error)
	Each(ctx context.Context, splits []*workpb.Split, most int, f func(source.Record) error) error
}

// storedRecords is the recordFinder for a batch whose records come from earlier stages.
type storedRecords struct{ processor.Read }

// Bisect returns the middle of the batch.
func (s storedRecords) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return middleOf(s.Records), nil
}

func middleOf(records int64) (cuts []int64) {
	if records < 2 {
		return nil
	}
	return []int64{records / 2}
}

// Each calls f for each record. These records have no file.
func (s storedRecords) Each(ctx context.Context, _ []*workpb.Split, most int, f func(source.Record) error) error {
	return source.EachRow(ctx, s.Parts[0], most, func(record source.Record) error {
		record.Offset = -1
		return f(record)
	})
}

// inputChanged reports whether a lease dead-letters items because their input has changed; see
// protocol.LeavesChangedItems.
func inputChanged(lease *workpb.Lease) bool { return note.InputChanged.Caused(lease.GetFailure()) }

// changedFiles is the recordFinder for files that can't be read any more.
type changedFiles struct{}

// Bisect finds no cut.
func (changedFiles) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return nil, nil
}

// Each calls f for each file, with its name as the record.
func (changedFiles) Each(_ context.Context, splits []*workpb.Split, _ int, f func(source.Record) error) error {
	for _, s := range splits {
		name := []byte(givenName(s.GetSource()))
		if err := f(source.Record{File: s.GetSource().GetPath(), Start: name, Size: int64(len(name))}); err != nil {
			return err
		}
	}
	return nil
}

func (r *Runner) records(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files) (recordFinder, error) {
	if values, err := r.valuesOf(ctx, lease, job); values != nil || err != nil {
		return valueRecords(values), err
	}
	if overRecords(job) {
		return storedRecords{r.ownRecords(ctx, lease)}, nil
	}
	if inputChanged(lease) {
		return changedFiles{}, nil
	}
	if filePerInput(job) || failedOnFile(lease, job) {
		return r.reader(job, files).OfFiles(), nil
	}
	return r.reader(job, files), nil
}

// deadLetter turns the records of a failed batch into dead letters.
func (r *Runner) deadLetter(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	live *Live,
	outcome *workpb.Outcome,
) error {
	failure := lease.GetFailure()
	cause := proto.CloneOf(failure)
	if cause != nil {
		// Drop the record from the failure, because the dead letter already holds it.
		cause.BadRecords = nil
	}
	letters := &letters{ctx: ctx, store: r.Store, lease: lease}
	defer letters.abandon()
	reader, err := r.records(ctx, lease, job, files)
	if err != nil {
		return err
	}
	err = reader.Each(ctx, lease.GetSplits(), maxLetter, func(record source.Record) error {
		live.read(1, record.Size)
		bad := badRecord(record, failure)
		bad.FailedInvocation = failedInvocation(lease, job)
		isFile := failedOnFile(lease, job) || bad.FailedInvocation && job.GetPlan().GetFormat() == pb.Format_FORMAT_FILES
		if splits := lease.GetSplits(); isFile && len(splits) > 0 {
			bad.Record = format.Excerpt([]byte(givenName(splits[0].GetSource())), protocol.MaxBadRecordBytes)
		} else if bad.FailedInvocation && overRecords(job) {
			bad.Record = format.Excerpt(asLine(record.Start), protocol.MaxBadRecordBytes)
		}
		if err := live.skip(bad, lease, false); err != nil {
			return err
		}
		return letters.add(&pb.DeadLetter{
			File: record.File, Offset: record.Offset, RecordBytes: record.Size, Failure: cause, Attempts: lease.GetFailed(),
			Attempt: lease.GetFailedAttempt(),
		}, record.Start)
	})
	if err != nil {
		return err
	}
	// The batch has no records, so dead-lettering records can't fix the failure.
	if letters.n == 0 {
		return &processor.Failure{Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Detail: failure}
	}
	if hint := advice.ForStatus(failure, job.GetSpec()); hint != nil {
		live.note(hint)
	} else if failure.GetFailedInvocation() && note.CallTimedOut.Caused(failure) {
		live.note(advice.RaiseTimeout(job.GetJobId(), job.GetSpec()))
	}
	if inputChanged(lease) {
		live.note(note.ItemsChanged.New())
	}
	outcome.Letters, err = letters.finish()
	return err
}

// asLine returns the text of a stored record whose only column is "line". It returns any other record unchanged.
func asLine(record []byte) []byte {
	var columns map[string]any
	err := json.Unmarshal(record, &columns)
	if line, isText := columns["line"].(string); err == nil && isText && len(columns) == 1 {
		return []byte(line)
	}
	return record
}

// badRecord describes a record that makes its stage fail. It takes the reason from the stage's failure.
func badRecord(record source.Record, failure *pb.Failure) *pb.BadRecord {
	reason, _, _ := strings.Cut(protocol.WithoutInput(failure), "\n")
	for _, known := range failure.GetBadRecords() {
		if known.GetOffset() < 0 || known.GetFile() == record.File && known.GetOffset() == record.Offset {
			reason = known.GetReason()
		}
	}
	return protocol.ClipBadRecord(&pb.BadRecord{
		File:   record.File,
		Offset: record.Offset,
		Record: format.Excerpt(record.Start, protocol.MaxBadRecordBytes),
		Reason: reason,
		Output: failure.GetOutput(),
	})
}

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
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a batch keeps failing, the coordinator searches for the record that causes the failure, with two kinds of
// lease. Neither kind runs the stage's steps, and both carry the batch's last failure.
//
//  1. A bisect lease finds the positions at which the batch can be split. The coordinator runs the parts separately,
//     and bisects those that fail again.
//  2. Once a failing batch can't be split further, a dead-letter lease sets its records aside as dead letters, so
//     that the job can continue without them.

// runBisectLease finds where a failed batch can be split. If the batch can't be split further, the outcome names the
// record that remains.
func (r *Runner) runBisectLease(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.JobFiles, outcome *workpb.Outcome,
) error {
	failure := lease.GetFailure()
	var suspect *pb.BadRecord // the record that the failure blames, if any
	if blamed := failure.GetBadRecords(); len(blamed) > 0 {
		suspect = blamed[0]
	}

	finder, err := r.newRecordFinder(ctx, lease, job, files)
	if err != nil {
		return err
	}
	cuts, err := finder.Bisect(ctx, lease.GetSplits(), suspect)
	if err != nil {
		return err
	}
	for _, at := range cuts {
		outcome.SplitPoints = append(outcome.SplitPoints, lease.GetRange().GetFrom()+at)
	}
	if len(cuts) > 0 || failure == nil {
		return nil
	}

	// The batch can't be split, so report the records that remain.
	outcome.Failure = proto.CloneOf(failure)
	if suspect.GetFile() != "" && hasOutputFilePerInput(job) {
		// Keep the failure as it is, because it already names a record in the file.
		return nil
	}
	outcome.Failure.Message = protocol.MessageWithoutInput(failure)
	outcome.Failure.Input = ""
	outcome.Failure.BadRecords = nil
	return finder.Each(ctx, lease.GetSplits(), protocol.MaxBadRecordBytes, func(record source.Record) error {
		if len(outcome.Failure.BadRecords) < protocol.MaxReportedBadRecords {
			outcome.Failure.BadRecords = append(outcome.Failure.BadRecords, buildBadRecord(record, failure))
		}
		return nil
	})
}

// runDeadLetterLease turns the records of a failed batch into dead letters.
func (r *Runner) runDeadLetterLease(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.JobFiles,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) error {
	failure := lease.GetFailure()
	cause := proto.CloneOf(failure)
	if cause != nil {
		// Drop the record from the failure, because the dead letter already holds it.
		cause.BadRecords = nil
	}

	deadLetters := &deadLetterWriter{ctx: ctx, store: r.Store, lease: lease}
	defer deadLetters.abandon()
	finder, err := r.newRecordFinder(ctx, lease, job, files)
	if err != nil {
		return err
	}
	err = finder.Each(ctx, lease.GetSplits(), maxDeadLetterRecordBytes, func(record source.Record) error {
		progress.addInputRead(1, record.SizeBytes)
		// Collect several records before reporting that there are too many.
		if err := progress.countBadRecord(buildDeadLetterSample(record, lease, job), lease, false /* failImmediately */); err != nil {
			return err
		}
		return deadLetters.add(&pb.DeadLetter{
			File: record.File, Offset: record.Offset, RecordSizeBytes: record.SizeBytes,
			Failure: cause, Attempts: lease.GetFailureCount(), Attempt: lease.GetFailedAttempt(),
		}, record.Prefix)
	})
	if err != nil {
		return err
	}
	// The batch has no records, so dead-lettering records can't fix the failure.
	if deadLetters.count == 0 {
		return &processor.Failure{Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Detail: failure}
	}

	if hint := advice.ForExitStatusOne(failure, job.GetSpec()); hint != nil {
		progress.addNote(hint)
	} else if failure.GetFailedInvocation() && note.CallTimedOut.Caused(failure) {
		progress.addNote(advice.RaiseTimeoutHint(job.GetJobId(), job.GetSpec()))
	}
	if isLeaseForChangedInput(lease) {
		progress.addNote(note.ItemsChanged.New())
	}

	outcome.DeadLetters, err = deadLetters.finish()
	return err
}

// buildDeadLetterSample describes a dead-lettered record for the user. For a failed invocation of a program, it shows
// the record as the program received it: as a file's name, or as a line.
func buildDeadLetterSample(record source.Record, lease *workpb.Lease, job *workpb.JobContext) *pb.BadRecord {
	bad := buildBadRecord(record, lease.GetFailure())
	bad.FailedInvocation = isLeaseForFailedInvocation(lease, job)
	if !bad.FailedInvocation {
		return bad
	}

	isFile := isForFailedFileInvocation(lease, job) || job.GetPlan().GetFormat() == pb.Format_FORMAT_FILES
	if splits := lease.GetSplits(); isFile && len(splits) > 0 {
		bad.Record = format.RecordExcerpt([]byte(redactedFileName(splits[0].GetSource())), protocol.MaxBadRecordBytes)
	} else if isBatchedByUpstreamRecords(job) {
		bad.Record = format.RecordExcerpt(extractLineColumn(record.Prefix), protocol.MaxBadRecordBytes)
	}
	return bad
}

// extractLineColumn returns the text of a stored record whose only column is "line". It returns any other record
// unchanged.
func extractLineColumn(record []byte) []byte {
	var columns map[string]any
	if err := json.Unmarshal(record, &columns); err != nil {
		return record
	}
	if line, isText := columns["line"].(string); isText && len(columns) == 1 {
		return []byte(line)
	}
	return record
}

// buildBadRecord describes a record that makes its stage fail. It takes the reason from the stage's failure.
func buildBadRecord(record source.Record, failure *pb.Failure) *pb.BadRecord {
	reason, _, _ := strings.Cut(protocol.MessageWithoutInput(failure), "\n")
	for _, known := range failure.GetBadRecords() {
		isSameRecord := known.GetFile() == record.File && known.GetOffset() == record.Offset
		if offsetIsUnknown := known.GetOffset() < 0; offsetIsUnknown || isSameRecord {
			reason = known.GetReason()
		}
	}

	return protocol.TruncateBadRecord(&pb.BadRecord{
		File:   record.File,
		Offset: record.Offset,
		Record: format.RecordExcerpt(record.Prefix, protocol.MaxBadRecordBytes),
		Reason: reason,
		Output: failure.GetOutput(),
	})
}

// hasOutputFilePerInput reports whether each input file has its own output file. The input files of such a job can't be
// split.
func hasOutputFilePerInput(job *workpb.JobContext) bool {
	return jobspec.HasFilePerInput(job.GetSpec())
}

// isLeaseForFailedInvocation reports whether a lease deals with a failed invocation of a program, whose input is to be
// dead-lettered.
func isLeaseForFailedInvocation(lease *workpb.Lease, job *workpb.JobContext) bool {
	return lease.GetFailure().GetFailedInvocation() && job.GetStage().GetInvocations() != nil
}

// isForFailedFileInvocation is like isLeaseForFailedInvocation, but also requires that the invocation's input is a
// whole file.
func isForFailedFileInvocation(lease *workpb.Lease, job *workpb.JobContext) bool {
	stage := job.GetStage()
	return isLeaseForFailedInvocation(lease, job) && stage.GetInvocations().GetOfItems() && stage.GetCut().GetWholeFiles()
}

// isLeaseForChangedInput reports whether a lease dead-letters items because their input has changed; see
// protocol.DefersChangedItems.
func isLeaseForChangedInput(lease *workpb.Lease) bool {
	return note.InputChanged.Caused(lease.GetFailure())
}

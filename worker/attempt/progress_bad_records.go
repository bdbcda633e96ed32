package attempt

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A step skips a record that it can't process, provided that the job's --max-bad allows it. Each lease carries the
// number of records that its batch may still skip, as its dead-letter budget. This file counts an attempt's bad
// records against that budget, and keeps the first few as samples for the user.

// countBadRecord counts a bad record, and returns a failure if the lease's budget is exceeded. Unless failImmediately
// is set, it delays this failure until it has collected protocol.MaxReportedBadRecords samples, so that the user sees several
// at a time. If the batch ends first, checkBadRecordLimit reports the failure.
func (p *ProgressTracker) countBadRecord(bad *pb.BadRecord, lease *workpb.Lease, failImmediately bool) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.badRecordCount++
	if len(p.badRecordSamples) < protocol.MaxReportedBadRecords {
		p.badRecordSamples = append(p.badRecordSamples, bad)
	}
	if bad.GetFailedInvocation() && lease.GetExemptsFailedInvocations() {
		p.badRecordsExemptFromLimit++
		return nil
	}

	limit := lease.GetDeadLetterBudget()
	hasEnoughSamples := p.badRecordCount >= protocol.MaxReportedBadRecords
	if uint64(p.badRecordCount) > limit && (failImmediately || hasEnoughSamples) {
		return p.badRecordLimitError(limit)
	}
	return nil
}

// countLateRecord counts a late record that a stream keeps as a dead letter. The budget doesn't apply to it.
func (p *ProgressTracker) countLateRecord(late *processor.BadRecord) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lateRecordCount++
	if len(p.lateRecordSamples) < protocol.MaxReportedBadRecords {
		p.lateRecordSamples = append(p.lateRecordSamples, format.BadRecordToProto(late))
	}
}

// lateDeadLetterCount returns the number of calls of countLateRecord.
func (p *ProgressTracker) lateDeadLetterCount() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.lateRecordCount
}

// recordFirstFailedCall saves the failed call and the stack trace of the batch's first bad record. Call it before
// countBadRecord.
func (p *ProgressTracker) recordFirstFailedCall(bad *processor.BadRecord) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.badRecordCount == 0 {
		p.firstFailedCall = bad.Call
		p.firstFailureTrace = bad.Trace
	}
}

// checkBadRecordLimit returns a failure if more than limit records were skipped.
func (p *ProgressTracker) checkBadRecordLimit(limit uint64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if uint64(p.badRecordCount-p.badRecordsExemptFromLimit) > limit {
		return p.badRecordLimitError(limit)
	}
	return nil
}

// badRecordLimitError returns the failure for a batch with too many bad records. The caller must hold p.mu.
func (p *ProgressTracker) badRecordLimitError(limit uint64) error {
	first := p.badRecordSamples[0]
	place := format.FormatPosition(first.GetFile(), first.GetOffset())
	reason := first.GetReason()

	var failure *processor.Failure
	switch {
	case limit > 0 || p.jobAllowsBadRecords:
		records := fmt.Sprint(p.badRecordCount, " are")
		if p.badRecordCount == 1 {
			records = "1 is"
		}
		allowed := fmt.Sprint("only ", limit, " more")
		if limit == 0 {
			allowed = "no more"
		}
		cause := note.TooManyBad.New("records", records, "allowed", allowed)
		failure = processor.Fatal("a bad record%s: %s; %s", place, reason, cause.GetText())
		failure.Detail.Notes = []*pb.Note{cause}
	case note.IndicatesOutOfMemory(reason):
		failure = processor.Fatal("a record failed%s: %s", place, reason)
	default:
		failure = processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.BadRecord.New("place", place, "reason", reason))
	}

	failure.Detail.BadRecords = p.badRecordSamples
	failure.Detail.Call = p.firstFailedCall
	failure.Detail.Detail = p.firstFailureTrace
	return failure
}

// skippedRecordsSummary describes the skipped records; nil if there are none.
func (p *ProgressTracker) skippedRecordsSummary() *pb.Failure {
	p.mu.Lock()
	defer p.mu.Unlock()
	count := p.badRecordCount + p.lateRecordCount
	if count == 0 {
		return nil
	}
	samples := slices.Concat(p.badRecordSamples, p.lateRecordSamples)
	samples = samples[:min(len(samples), protocol.MaxReportedBadRecords)]
	return &pb.Failure{Message: fmt.Sprintf("%d bad records were skipped", count), ExitStatus: -1, BadRecords: samples}
}

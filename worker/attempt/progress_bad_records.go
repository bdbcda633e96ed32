package attempt

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// countBadRecord counts a bad record, and returns a failure if the lease's limit is exceeded. Unless atOnce is set, it
// delays this failure until it has collected protocol.MaxBadRecords records, so that the user sees several at a
// time.
func (p *ProgressTracker) countBadRecord(bad *pb.BadRecord, lease *workpb.Lease, failImmediately bool) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.badRecordCount++
	if len(p.badRecordSamples) < protocol.MaxBadRecords {
		p.badRecordSamples = append(p.badRecordSamples, bad)
	}
	if bad.GetFailedInvocation() && lease.GetExemptsFailedInvocations() {
		p.exemptBadRecordCount++
	} else if limit := lease.GetDeadLetterBudget(); uint64(p.badRecordCount) > limit && (failImmediately || p.badRecordCount >= protocol.MaxBadRecords) {
		return p.badRecordLimitError(limit)
	}
	return nil
}

// recordFirstFailedCall saves the failed call and the stack trace of the batch's first bad record. Call it before skip
// counts the record.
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
	if uint64(p.badRecordCount-p.exemptBadRecordCount) > limit {
		return p.badRecordLimitError(limit)
	}
	return nil
}

func (p *ProgressTracker) badRecordLimitError(limit uint64) error {
	place := format.Where(p.badRecordSamples[0].GetFile(), p.badRecordSamples[0].GetOffset())
	reason := p.badRecordSamples[0].GetReason()
	failure := processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.BadRecord.New("place", place, "reason", reason))
	if limit > 0 || p.jobAllowsBadRecords {
		records := fmt.Sprint(p.badRecordCount, " are")
		allowed := fmt.Sprint("only ", limit, " more")
		if p.badRecordCount == 1 {
			records = "1 is"
		}
		if limit == 0 {
			allowed = "no more"
		}
		cause := note.TooManyBad.New("records", records, "allowed", allowed)
		failure = processor.Fatal("a bad record%s: %s; %s", place, reason, cause.GetText())
		failure.Detail.Notes = []*pb.Note{cause}
	} else if note.BlamesMemory(reason) {
		failure = processor.Fatal("a record failed%s: %s", place, reason)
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
	if p.badRecordCount == 0 {
		return nil
	}
	return &pb.Failure{Message: fmt.Sprintf("%d bad records were skipped", p.badRecordCount), ExitStatus: -1, BadRecords: p.badRecordSamples}
}

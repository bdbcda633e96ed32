package ledger

import (
	"fmt"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// --max-bad limits how many bad records a job may skip, either as a number or as a percentage of its input. A number
// applies at once. A percentage can be applied exactly only when all input has been read, so until then an estimate,
// the cutoff, stops a job that is far beyond its limit.

// unlimitedBadRecords stands for no limit on bad records. It is used until a percentage limit can be applied.
const unlimitedBadRecords = math.MaxInt64

// minBadRecordCutoff is the number of bad records that a job with a percentage limit may always have before all its
// input is read.
const minBadRecordCutoff = 1000

// allowsBadRecords reports whether the job may skip bad records and keep them as dead letters.
func (j *job) allowsBadRecords() bool { return !j.BadRecordLimit().None() }

// maxBadRecords returns how many bad records the job may have. If outcome is not nil, its records are counted too.
// A percentage limit refers to the total number of records. That total is known only when all input has been read,
// because a compressed file can hold any number of records. Until then there is no limit.
func (s *stage) maxBadRecords(outcome *workpb.Outcome) uint64 {
	job := s.job
	limit := job.BadRecordLimit()
	if limit.Share == 0 || job.Plan == nil {
		return limit.Records
	}
	if s.durable.InputStillGrowing {
		return unlimitedBadRecords
	}
	// For this kind of stage, the percentage refers to the stage's own records, not to the job's input.
	if s.isCutByUpstreamRecords() {
		return s.badRecordsInOtherStages() + s.pipelineBadRecordAllowance()
	}

	// Stages that read upstream records have their own allowance, so what they have skipped comes on top.
	var skippedDownstream int64
	for n, durable := range job.Stages {
		if model.ReadsUpstreamRecords(job.StagePlan(n)) {
			skippedDownstream += durable.AllRoundTotals().Counters.GetRecordsSkipped()
		}
	}

	var totalRecords int64
	finishesRange := outcome.GetKind() == model.KindProcess || outcome.GetKind() == model.KindDeadLetter
	for n, durable := range job.ScanStages() {
		done := durable.DoneRanges.PositionCount
		recordsIn := durable.AllRoundTotals().Counters.GetRecordsIn()
		recordsOut := durable.Counters.GetRecordsOut()
		includesOutcome := finishesRange && n == int(outcome.GetRange().GetStage())
		if includesOutcome {
			done += model.Position(outcome.Range.To - outcome.Range.From)
			recordsIn += outcome.Counters.GetRecordsIn()
			recordsOut += outcome.Counters.GetRecordsOut()
		}

		scan := job.StagePlan(n)
		isStream := scan.Cut.GetSerial()
		switch {
		case isStream && includesOutcome:
			// A stream's input never ends, so apply the percentage to the records read so far.
			return max(limit.Of(float64(recordsIn)), minBadRecordCutoff)
		case isStream || done < durable.PositionCount:
			return unlimitedBadRecords
		case scan.PrefixLimit != nil && recordsOut >= scan.GetPrefixLimit():
			// The job has reached its row limit and never reads the rest of its input, so the total stays unknown.
			return unlimitedBadRecords
		case scan.Invocations.GetOfItems() && scan.Cut.GetWholeFiles():
			// A failed invocation on a file counts as one bad record, so a successful one must count as one record too.
			recordsIn = int64(job.FragmentCount)
		}
		totalRecords += recordsIn
	}
	return limit.Of(float64(totalRecords)) + uint64(skippedDownstream)
}

// badRecordCutoff returns the number of bad records at which a job with a percentage limit stops searching for more bad
// records. This cutoff is twice what the percentage allows for the estimated size of the input. Each search costs
// several attempts, so without the cutoff, a stage that fails on most records would take days to reach the end of
// its input.
func (s *stage) badRecordCutoff() uint64 {
	job := s.job
	limit := job.BadRecordLimit()
	if limit.Share == 0 || job.Plan == nil {
		return unlimitedBadRecords
	}
	if s.isCutByUpstreamRecords() {
		return s.badRecordsInOtherStages() + max(limit.Of(2*job.ExpectedPositionCount(s.index)), minBadRecordCutoff)
	}

	// Extrapolate the total number of records from the fraction of the input that has been read.
	var recordsRead, weightRead, totalWeight float64
	for n, durable := range job.ScanStages() {
		if job.StagePlan(n).Cut.GetSerial() {
			return unlimitedBadRecords
		}
		weight := float64(max(durable.ProgressWeight, 1))
		recordsRead += float64(durable.AllRoundTotals().Counters.GetRecordsIn())
		totalWeight += weight
		weightRead += weight * float64(durable.DoneRanges.PositionCount) / float64(max(durable.PositionCount, 1))
	}
	if weightRead == 0 {
		return unlimitedBadRecords
	}
	return max(limit.Of(2*recordsRead*totalWeight/weightRead), minBadRecordCutoff)
}

// badRecordCount is the number of dead-lettered records that count against the job's limit.
func (j *job) badRecordCount() int64 {
	n := j.BadRecordCount()
	for _, durable := range j.Stages {
		n -= durable.ExemptBadRecords
	}
	return n
}

// badRecordsInOtherStages is the number of records that the job's other stages have dead-lettered.
func (s *stage) badRecordsInOtherStages() uint64 {
	return uint64(s.job.BadRecordCount() - s.durable.Counters.GetRecordsSkipped())
}

func tooManyBadRecordsNote(bad int64, allowed jobspec.MaxBad) *pb.Note {
	limit := fmt.Sprint(allowed.Records)
	if allowed.Share > 0 {
		limit = fmt.Sprintf("%.10g%%", 100*allowed.Share)
	}
	cause := note.TooManyBad.New("records", placement.FormatCount(int(bad), "record is", "records are"), "allowed", limit)
	if allowed.None() { // the user has set no limit
		cause.Text = "bad record"
	}
	return cause
}

package wire

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file builds the messages that explain a job to its user: its plan, how its input is cut into batches, why it
// waits, and which batches are running. A fragment is one element of a job's input, such as a file.

// MaxExplainedFragments is how many fragments of a plan are shown.
const MaxExplainedFragments = 100

// BuildExplainResponse returns a job's plan, the reasons why it waits, and its batch sizes.
func BuildExplainResponse(job placement.JobView, waitReasons []placement.Reason) *workpb.ExplainJobResponse {
	response := &workpb.ExplainJobResponse{Cutting: explainBatchSizing(job), Waiting: FormatWaitReasons(waitReasons)}
	if job.Plan == nil {
		return response
	}
	response.Fragments = int64(job.FragmentCount)
	response.Plan = copyPlanForDisplay(job.Plan)
	response.StepLimits = job.StepLimits()

	// A stream's only fragment is a placeholder for its checkpoints, so show the stream's real inputs instead.
	isStream := len(job.Plan.Stages) > 0 && job.Plan.Stages[0].Cut.GetSerial()
	if isStream {
		inputs := streamInputFragments(DecodeSpec(job.EncodedSpec).GetSource())
		response.Fragments = int64(len(inputs))
		response.Plan.Fragments = inputs[:min(len(inputs), MaxExplainedFragments)]
		response.Cutting = nil
	}
	return response
}

// FormatWaitReasons returns a sentence for each reason why a job waits.
func FormatWaitReasons(reasons []placement.Reason) (sentences []string) {
	for _, reason := range reasons {
		sentences = append(sentences, formatSentence(reason.String()))
	}
	return sentences
}

// streamInputFragments returns one fragment for each file pattern and topic that a stream reads. Only the Name of each
// fragment is set. The list is empty if ExtractLargeSpecFields has removed the source from the spec.
func streamInputFragments(s *pb.Source) (inputs []*workpb.Fragment) {
	for _, pattern := range s.GetFiles() {
		inputs = append(inputs, &workpb.Fragment{Name: pattern})
	}
	for _, topic := range connectorspec.Topics(s) {
		inputs = append(inputs, &workpb.Fragment{Name: "topic " + topic})
	}
	if s.GetStdin() {
		inputs = append(inputs, &workpb.Fragment{Name: "standard input"})
	}
	return inputs
}

// RunningBatchesToProto describes a job's leased batches. If the plan keeps its files in a file list, the descriptions
// have no file names.
func RunningBatchesToProto(p *workpb.Plan, leases []placement.LeaseView) []*pb.RunningBatch {
	list := make([]*pb.RunningBatch, len(leases))
	for i, lease := range leases {
		batch := &pb.RunningBatch{
			Batch:      lease.Batch,
			Attempt:    lease.Attempt,
			Worker:     string(lease.Worker),
			Kind:       lease.Kind,
			SlowRecord: lease.SlowCallRecordName,
			Waiting:    lease.IsQueued,
			Age:        durationpb.New(lease.Age),
			Left:       durationpb.New(lease.TimeLeft),
			Records:    lease.Progress.GetRecords(),
		}
		if lease.ExpectedDuration > 0 {
			batch.Usual = durationpb.New(lease.ExpectedDuration)
		}
		if lease.Range.Stage > 0 {
			batch.Stage = model.StageLabel(p, lease.Range.Stage)
		}

		if len(lease.FirstAndLastSplit) > 0 {
			first := lease.FirstAndLastSplit[0]
			last := lease.FirstAndLastSplit[len(lease.FirstAndLastSplit)-1]
			batch.Files = int32(last.Fragment - first.Fragment + 1)
			batch.Place = &pb.Place{From: first.From, To: first.To}
			if p.FileList == nil {
				batch.Place.File = p.Fragments[first.Fragment].Name
			}
		}
		list[i] = batch
	}
	return list
}

// formatSentence capitalizes a clause and adds a full stop.
func formatSentence(clause string) string {
	if clause == "" {
		return ""
	}
	return strings.ToUpper(clause[:1]) + clause[1:] + "."
}

// CopyPlanWithoutInputs returns a copy of a plan in which the fragments are removed, and the stages are replaced by the
// given stages.
func CopyPlanWithoutInputs(p *workpb.Plan, stages []*workpb.StagePlan) *workpb.Plan {
	p = model.ShallowCopy(p)
	p.Fragments = nil
	p.FileList = nil
	p.Stages = stages
	p.Original = nil
	p.EmptyResult = nil
	return p
}

// copyPlanForDisplay returns a copy of a plan for display, with at most MaxExplainedFragments inline fragments.
func copyPlanForDisplay(p *workpb.Plan) *workpb.Plan {
	shown := CopyPlanWithoutInputs(p, p.Stages)
	for _, f := range p.Fragments[:min(len(p.Fragments), MaxExplainedFragments)] {
		shown.Fragments = append(shown.Fragments, model.WithoutCutPoints(f))
	}
	return shown
}

// explainBatchSizing describes how the source is cut into batches.
func explainBatchSizing(job placement.JobView) []string {
	if job.Plan == nil || len(job.Plan.Stages) == 0 {
		return nil
	}

	sentences := []string{formatBatchingPolicy(job.Plan.Stages[0].Cut)}
	for n := range job.ScanStages() {
		if text := formatBatchingPolicy(job.StagePlan(n).Cut); text != sentences[0] && len(sentences) < MaxExplainedFragments {
			sentences = append(sentences, fmt.Sprintf("Stage %d: %s", n, text))
		}
	}

	for _, cost := range job.FixedBatchCosts {
		sentences = append(sentences, fmt.Sprintf("Each batch of stage %d has a fixed cost of about %s, so batches are made larger to amortize it.",
			cost.Stage, roundToTwoDigits(cost.PerBatch)))
	}
	if s := job.Stats; s.MeanBatchTime > 0 {
		sentences = append(sentences, fmt.Sprintf("So far, the average batch has %.0f records and takes %s.",
			s.MeanBatchRecords, roundToTwoDigits(s.MeanBatchTime)))
	}
	return sentences
}

// roundToTwoDigits rounds a duration to two significant digits.
func roundToTwoDigits(d time.Duration) time.Duration {
	unit := time.Duration(1)
	for d/unit >= 100 {
		unit *= 10
	}
	return d.Round(unit)
}

func formatBatchingPolicy(c *workpb.CutPolicy) string {
	switch c.GetRule() {
	case workpb.CutRule_CUT_RULE_ONE:
		return "The source is one batch."
	case workpb.CutRule_CUT_RULE_BATCHES:
		return fmt.Sprintf("The source is cut into %d batches, as the job asks.", c.GetSize())
	case workpb.CutRule_CUT_RULE_RECORDS:
		return fmt.Sprintf("The source is cut into batches of %d records, as the job asks.", c.GetSize())
	case workpb.CutRule_CUT_RULE_BYTES:
		return fmt.Sprintf("The source is cut into batches of about %d bytes, as the job asks.", c.GetSize())
	}
	if c.GetWholeFiles() {
		return "Batches are whole files; their number per batch adapts to the measured speed."
	}
	return "Batch sizes adapt to the measured speed, and shrink toward the end."
}

package wire

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/endpoint"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// MaxShown is how many fragments of a plan are shown.
const MaxShown = 100

// Explained returns a job's plan, the reasons why it waits, and its batch sizes.
func Explained(v placement.JobView, waits []placement.Reason) *workpb.ExplainJobResponse {
	m := &workpb.ExplainJobResponse{Cutting: cutting(v), Waiting: Waiting(waits)}
	if v.Plan != nil {
		m.Fragments = int64(v.FragmentCount)
		m.Plan = shown(v.Plan)
		m.StepLimits = v.StepLimits()
		// A stream's only fragment is a placeholder for its checkpoints, so show the stream's real inputs instead.
		if stages := v.Plan.Stages; len(stages) > 0 && stages[0].Cut.GetSerial() {
			inputs := streamInputs(Spec(v.EncodedSpec).GetSource())
			m.Fragments = int64(len(inputs))
			m.Plan.Fragments = inputs[:min(len(inputs), MaxShown)]
			m.Cutting = nil
		}
	}
	return m
}

// Waiting returns a sentence for each reason why a job waits.
func Waiting(waits []placement.Reason) (sentences []string) {
	for _, w := range waits {
		sentences = append(sentences, sentence(w.String()))
	}
	return sentences
}

// streamInputs returns one fragment for each file pattern and topic that a stream reads. Only the Name of each
// fragment is set. The list is empty if Shorten has removed the source from the spec.
func streamInputs(s *pb.Source) (inputs []*workpb.Fragment) {
	for _, pattern := range s.GetFiles() {
		inputs = append(inputs, &workpb.Fragment{Name: pattern})
	}
	for _, topic := range endpoint.Topics(s) {
		inputs = append(inputs, &workpb.Fragment{Name: "topic " + topic})
	}
	if s.GetStdin() {
		inputs = append(inputs, &workpb.Fragment{Name: "standard input"})
	}
	return inputs
}

// Running describes a job's leased batches. If the plan keeps its files in a file list, the descriptions have no
// file names.
func Running(p *workpb.Plan, leases []placement.LeaseView) []*pb.RunningBatch {
	list := make([]*pb.RunningBatch, len(leases))
	for i, x := range leases {
		m := &pb.RunningBatch{
			Batch: x.Batch, Attempt: x.Attempt, Worker: string(x.Worker), Kind: x.Kind, SlowRecord: x.SlowRecord,
			Waiting: x.IsQueued, Age: durationpb.New(x.Age), Left: durationpb.New(x.TimeLeft), Records: x.Progress.GetRecords(),
		}
		if x.ExpectedDuration > 0 {
			m.Usual = durationpb.New(x.ExpectedDuration)
		}
		if x.Range.Stage > 0 {
			m.Stage = model.StageLabel(p, x.Range.Stage)
		}
		if len(x.FirstAndLastSplit) > 0 {
			first := x.FirstAndLastSplit[0]
			last := x.FirstAndLastSplit[len(x.FirstAndLastSplit)-1]
			m.Files = int32(last.Fragment - first.Fragment + 1)
			m.Place = &pb.Place{From: first.From, To: first.To}
			if p.FileList == nil {
				m.Place.File = p.Fragments[first.Fragment].Name
			}
		}
		list[i] = m
	}
	return list
}

// sentence capitalizes a clause and adds a full stop.
func sentence(clause string) string {
	if clause == "" {
		return ""
	}
	return strings.ToUpper(clause[:1]) + clause[1:] + "."
}

// Shared returns a copy of a plan in which the fragments are removed, and the stages are replaced by the given
// stages.
func Shared(p *workpb.Plan, stages []*workpb.StagePlan) *workpb.Plan {
	p = model.ShallowCopy(p)
	p.Fragments = nil
	p.FileList = nil
	p.Stages = stages
	p.Original = nil
	p.EmptyResult = nil
	return p
}

// shown returns a copy of a plan for display, with at most MaxShown inline fragments.
func shown(p *workpb.Plan) *workpb.Plan {
	m := Shared(p, p.Stages)
	for _, f := range p.Fragments[:min(len(p.Fragments), MaxShown)] {
		m.Fragments = append(m.Fragments, model.WithoutCutPoints(f))
	}
	return m
}

// cutting describes how the source is cut into batches.
func cutting(v placement.JobView) []string {
	if v.Plan == nil || len(v.Plan.Stages) == 0 {
		return nil
	}
	parts := []string{rule(v.Plan.Stages[0].Cut)}
	for n := range v.ScanStages() {
		if text := rule(v.StagePlan(n).Cut); text != parts[0] && len(parts) < MaxShown {
			parts = append(parts, fmt.Sprintf("Stage %d: %s", n, text))
		}
	}
	for _, cost := range v.FixedCosts {
		parts = append(parts, fmt.Sprintf("Each batch of stage %d has a fixed cost of about %s, so batches are made larger to amortize it.",
			cost.Stage, roughly(cost.PerBatch)))
	}
	if s := v.Stats; s.MeanBatchTime > 0 {
		parts = append(parts, fmt.Sprintf("So far, the average source batch has %.0f records and takes %s.",
			s.MeanBatchRecords, roughly(s.MeanBatchTime)))
	}
	return parts
}

// roughly rounds a duration to two significant digits.
func roughly(d time.Duration) time.Duration {
	unit := time.Duration(1)
	for d/unit >= 100 {
		unit *= 10
	}
	return d.Round(unit)
}

func rule(c *workpb.Cut) string {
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

package wire

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// MaxFailedInputsShown is how many inputs of a failed batch are listed.
const MaxFailedInputsShown = 3

// jobFailureToProto describes why a job failed. The message is the ledger's reason, followed by the worker's error. If
// the ledger's reason is ReasonFailedPermanently, it is left out, because it adds no information.
func jobFailureToProto(fact *facts.JobFailure) *pb.Failure {
	f := &pb.Failure{ExitStatus: -1}
	if fact.Detail != nil {
		f = model.ShallowCopy(fact.Detail)
	}
	f.AfterSource = fact.Range.GetStage() > 0 && len(fact.Splits) == 0 && len(f.BadRecords) == 0

	switch {
	case fact.Class == model.ClassCancelled:
		f.Message = strings.TrimSuffix("it was cancelled: "+fact.Reason, ": ")
	case f.GetMessage() == "":
		f.Message = fact.Reason
	case fact.Reason != "" && fact.Reason != ledger.ReasonFailedPermanently:
		f.Message = fact.Reason + ": " + f.GetMessage()
	}

	f.Notes = slices.Concat(fact.ReasonNotes, f.Notes)
	if len(f.Notes) == 0 {
		f.Notes = []*pb.Note{note.Failed.New("reason", protocol.Truncate(f.Message, protocol.MaxReasonBytes))}
	}

	// Name the input only if no worker has reported an error, because a worker's error already names it. A stream's
	// splits count its leases, and not its records.
	concernsSplits := !note.NoEligibleWorker.Caused(f) && !note.StreamStoppedAt.Caused(f)
	if fact.Detail == nil && len(fact.Splits) > 0 && concernsSplits {
		protocol.SetFailureInput(f, formatFailedInputRanges(fact))
	}
	return f
}

// formatFailedInputRanges formats the parts of the source that a failed batch read.
func formatFailedInputRanges(fact *facts.JobFailure) string {
	if splits := FailedBatchSplitsInFileList(fact); len(splits) > 0 {
		return formatFileNumbers(splits)
	}

	shown := fact.Splits[:min(len(fact.Splits), MaxFailedInputsShown)]
	ranges := make([]string, len(shown))
	for i, split := range shown {
		source := split.Source
		unit := cmp.Or(jobspec.EnumShortName(source.GetUnit()), "bytes")
		switch partition := source.GetPartition(); {
		case source.GetPath() != "":
			ranges[i] = fmt.Sprintf("%s, %s %d to %d", source.GetPath(), unit, split.From, split.To)
		case partition != nil:
			ranges[i] = fmt.Sprintf("%s, offsets %d to %d", source.GetName(), partition.From+split.From, partition.From+split.To)
		default:
			ranges[i] = fmt.Sprintf("%s %d to %d", unit, split.From, split.To)
		}
	}
	return strings.Join(ranges, "; ")
}

// publicOutcomeClass converts an outcome class to the class that clients see. An expired lease is shown as a retryable
// failure.
func publicOutcomeClass(c model.OutcomeClass) pb.OutcomeClass {
	if c == model.ClassExpired {
		return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return c
}

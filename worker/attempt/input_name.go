package attempt

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addInputNameToFailure adds the name of the attempt's input to a failure's message. It does nothing if the message
// already names the input, or if the failure is unrelated to the input.
func addInputNameToFailure(failure *pb.Failure, err error, lease *workpb.Lease) *pb.Failure {
	inputName := formatInputName(lease.GetSplits(), (*workpb.Fragment).Place)
	if failure == nil || inputName == "" {
		return failure
	}

	badRecords := failure.GetBadRecords()
	namesBadRecordFile := len(badRecords) > 0 && badRecords[0].GetFile() != ""
	cause, isClassified := errors.AsType[*processor.Failure](err)
	isUnrelatedToInput := temp.IsDiskFullError(err) || isClassified && cause.IsInSideTable
	if namesBadRecordFile || isUnrelatedToInput {
		return failure
	}
	for _, split := range lease.GetSplits() {
		if path := split.GetSource().Place(); path != "" && strings.Contains(failure.GetMessage(), path) {
			return failure
		}
	}

	protocol.SetFailureInput(failure, inputName)
	return failure
}

// formatInputName describes the input of a batch for the user. The function name returns the name to show for a file.
func formatInputName(splits []*workpb.Split, name func(*workpb.Fragment) string) string {
	switch len(splits) {
	case 0:
		return ""
	case 1:
		return formatSplitName(splits[0], name(splits[0].GetSource()))
	}
	return fmt.Sprintf("%d files, from %s to %s", len(splits), name(splits[0].GetSource()), name(splits[len(splits)-1].GetSource()))
}

// formatSplitName describes a split by its file's name. If the split is only a part of the file, it adds the split's
// range.
func formatSplitName(split *workpb.Split, file string) string {
	if p := split.GetSource().GetPartition(); p != nil {
		return fmt.Sprintf("%s, offsets %d to %d", file, p.From+split.GetFrom(), p.From+split.GetTo())
	}

	fragment := split.GetSource()
	unit := "bytes"
	switch {
	case fragment.GetUnit() == workpb.Unit_UNIT_ROWS:
		unit = "rows"
	case fragment.GetUnit() == workpb.Unit_UNIT_RECORDS || fragment.GetNumbered():
		unit = "records"
	}
	span := fmt.Sprintf("%s %d to %d", unit, split.GetFrom(), split.GetTo())
	if fragment.GetSection().GetSkipped() > 0 {
		span += " of its new part"
	}

	switch {
	case fragment.GetPath() == "":
		return span
	case split.GetFrom() == 0 && split.GetTo() >= fragment.GetExtent():
		return file
	case fragment.GetWhole() && unit == "bytes":
		// Omit the offsets, because they may count decompressed bytes.
		return "a part of " + file
	}
	return file + ", " + span
}

// redactedFileName returns a file's name as the user wrote it. If the name is a URL, any secrets in it are hidden.
func redactedFileName(f *workpb.Fragment) string {
	return location.Redacted(cmp.Or(f.GetName(), f.GetPath()))
}

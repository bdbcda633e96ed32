package attempt

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addInputNameToFailure adds the name of the attempt's input to a failure's message. It does nothing if the message already
// names the input, or if the failure is unrelated to the input.
func addInputNameToFailure(f *pb.Failure, err error, lease *workpb.Lease) *pb.Failure {
	inputName := formatInputName(lease.GetSplits(), (*workpb.Fragment).Place)
	cause, known := errors.AsType[*processor.Failure](err)
	if f == nil || inputName == "" || len(f.GetBadRecords()) > 0 && f.GetBadRecords()[0].GetFile() != "" || temp.IsFull(err) || known && cause.InTable {
		return f
	}
	for _, split := range lease.GetSplits() {
		if path := split.GetSource().Place(); path != "" && strings.Contains(f.GetMessage(), path) {
			return f
		}
	}
	protocol.SetInput(f, inputName)
	return f
}

// formatInputName names the input of a batch.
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
func formatSplitName(s *workpb.Split, file string) string {
	if p := s.GetSource().GetPartition(); p != nil {
		return fmt.Sprintf("%s, offsets %d to %d", file, p.From+s.GetFrom(), p.From+s.GetTo())
	}
	source := s.GetSource()
	unit := "bytes"
	switch {
	case source.GetUnit() == workpb.Unit_UNIT_ROWS:
		unit = "rows"
	case source.GetUnit() == workpb.Unit_UNIT_RECORDS || source.GetNumbered():
		unit = "records"
	}
	span := fmt.Sprintf("%s %d to %d", unit, s.GetFrom(), s.GetTo())
	if source.GetSection().GetSkipped() > 0 {
		span += " of its new part"
	}
	switch {
	case source.GetPath() == "":
		return span
	case s.GetFrom() == 0 && s.GetTo() >= source.GetExtent():
		return file
	// Omit the offsets, because they may count decompressed bytes.
	case source.GetWhole() && unit == "bytes":
		return "a part of " + file
	}
	return file + ", " + span
}

// redactedFileName returns a file's name as the user wrote it. If the name is a URL, any secrets in it are hidden.
func redactedFileName(f *workpb.Fragment) string {
	return location.Redacted(cmp.Or(f.GetName(), f.GetPath()))
}

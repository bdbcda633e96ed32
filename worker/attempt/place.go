package attempt

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// withInput adds the attempt's input to a failure's message, unless the message already names the input or
// doesn't depend on it.
func withInput(f *pb.Failure, err error, lease *workpb.Lease) *pb.Failure {
	where := inputOf(lease.GetSplits())
	cause, known := errors.AsType[*processor.Failure](err)
	if f == nil || where == "" || len(f.GetBadRecords()) > 0 && f.GetBadRecords()[0].GetFile() != "" || temp.IsFull(err) || known && cause.InTable {
		return f
	}
	for _, split := range lease.GetSplits() {
		if path := split.GetSource().GetPath(); path != "" && strings.Contains(f.GetMessage(), path) {
			return f
		}
	}
	protocol.SetInput(f, where)
	return f
}

// inputOf names the input of a batch.
func inputOf(splits []*workpb.Split) string {
	switch len(splits) {
	case 0:
		return ""
	case 1:
		return splitName(splits[0])
	}
	return fmt.Sprintf("%d files, from %s to %s", len(splits), splits[0].GetSource().GetPath(), splits[len(splits)-1].GetSource().GetPath())
}

// splitName returns a split's file, with its range unless it is the whole file.
func splitName(s *workpb.Split) string {
	source, unit := s.GetSource(), "bytes"
	switch {
	case source.GetUnit() == workpb.Unit_UNIT_ROWS:
		unit = "rows"
	case source.GetUnit() == workpb.Unit_UNIT_RECORDS || source.GetNumbered():
		unit = "records"
	}
	span := fmt.Sprintf("%s %d to %d", unit, s.GetFrom(), s.GetTo())
	switch {
	case source.GetPath() == "":
		return span
	case s.GetFrom() == 0 && s.GetTo() >= source.GetExtent():
		return source.GetPath()
	case source.GetWhole() && unit == "bytes": // the offsets may count decompressed bytes
		return "a part of " + source.GetPath()
	}
	return source.GetPath() + ", " + span
}

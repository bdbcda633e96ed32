package attempt

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/temp"
)

// inputMark precedes the input's name at the end of a failure's first line.
const inputMark = " (input: "

// placed adds the attempt's input to a failure's message, unless the message has it or doesn't depend
// on it.
func placed(f *pb.Failure, err error, lease *pb.Lease) *pb.Failure {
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
	line, rest, more := strings.Cut(f.GetMessage(), "\n") // a query and a mark in it may follow
	f.Message = line + inputMark + where + ")"
	if more {
		f.Message += "\n" + rest
	}
	return f
}

// unplaced reverses placed.
func unplaced(message string) string {
	line, rest, more := strings.Cut(message, "\n")
	line, _, _ = strings.Cut(line, inputMark)
	if more {
		line += "\n" + rest
	}
	return line
}

// inputOf names the input of a batch.
func inputOf(splits []*pb.Split) string {
	switch len(splits) {
	case 0:
		return ""
	case 1:
		return splitName(splits[0])
	}
	return fmt.Sprintf("%d files, from %s to %s", len(splits), splits[0].GetSource().GetPath(), splits[len(splits)-1].GetSource().GetPath())
}

// splitName returns a split's file, with its range unless it is the whole file.
func splitName(s *pb.Split) string {
	source, unit := s.GetSource(), "bytes"
	switch source.GetUnit() {
	case pb.Unit_UNIT_ROWS:
		unit = "rows"
	case pb.Unit_UNIT_RECORDS:
		unit = "records"
	}
	span := fmt.Sprintf("%s %d to %d", unit, s.GetFrom(), s.GetTo())
	switch {
	case source.GetPath() == "":
		return span
	case s.GetFrom() == 0 && s.GetTo() >= source.GetExtent():
		return source.GetPath()
	case source.GetWhole() && unit == "bytes": // they may be counted otherwise
		return "a part of " + source.GetPath()
	}
	return source.GetPath() + ", " + span
}

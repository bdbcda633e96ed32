package protocol

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// The limits on the widenings that a worker reports. A widening says that a column needs a wider type than was
// guessed.
const (
	maxWidenings         = 100
	maxWidenedNameBytes  = 256
	maxWidenedTypeBytes  = 512
	maxWidenedValueBytes = 100
	maxWidenedFileBytes  = 512
	maxWidenedTableBytes = 4200
)

// Restartable reports whether a job may restart with wider column types: it has only SQL
// stages, and it is not a stream.
func Restartable(spec *pb.JobSpec) bool {
	runsCode := func(s *pb.Stage) bool { return s.GetSql() == "" && s.GetRepeat() == nil }
	return spec.GetFollow() == nil && !slices.ContainsFunc(jobspec.Stages(spec), runsCode)
}

// clipWidenings truncates a list of column type widenings to the limits. It drops a widening whose column name or
// new type is too long, because clipping would change its meaning.
func clipWidenings(list []*pb.Widening) (clipped []*pb.Widening) {
	for _, w := range list[:min(len(list), maxWidenings)] {
		c := &pb.Widening{
			Column:     Clip(w.GetColumn(), maxWidenedNameBytes),
			Guessed:    Clip(w.GetGuessed(), maxWidenedTypeBytes),
			Wider:      Clip(w.GetWider(), maxWidenedTypeBytes),
			Value:      Clip(w.GetValue(), maxWidenedValueBytes),
			File:       Clip(w.GetFile(), maxWidenedFileBytes),
			Table:      Clip(w.GetTable(), maxWidenedTableBytes),
			TimeFormat: Clip(w.GetTimeFormat(), maxWidenedValueBytes),
		}
		if c.Column == w.GetColumn() && c.Wider == w.GetWider() && c.Wider != "" {
			clipped = append(clipped, c)
		}
	}
	return clipped
}

// maxDescribed limits how many widened columns the text of a restart note explains. The flag that the note
// suggests still lists all of them.
const maxDescribed = 3

// RestartNote explains why a job has restarted, and which flag avoids the restart. All widenings must belong to
// the same table.
func RestartNote(list []*pb.Widening) *pb.Note {
	var reasons, types []string
	var table, format string
	for i, w := range list {
		name := jobspec.SQLName(w.GetColumn())
		in := ""
		if w.GetFile() != "" {
			in = " in " + w.GetFile()
		}
		result := fmt.Sprintf("it is %s, not %s", w.GetWider(), w.GetGuessed())
		table = w.GetTable()
		if onlyReorders(w) {
			format = w.GetTimeFormat()
			result = "its format is " + format
		} else {
			types = append(types, name+" "+w.GetWider())
		}
		if i < maxDescribed {
			reasons = append(reasons, fmt.Sprintf("column %s has %q%s, so %s", name, w.GetValue(), in, result))
		}
	}
	return note.Restarted.New("reasons", strings.Join(reasons, "; "), "table", table,
		"types", strings.Join(types, ", "), "unit", TimeUnit(format), "format", format)
}

// onlyReorders reports whether a column keeps its type, and only the order of day and month in its date format
// changes.
func onlyReorders(w *pb.Widening) bool {
	return w.GetTimeFormat() != "" && w.GetWider() == w.GetGuessed()
}

// TimeUnit returns "timestamp" if a detected time format includes the time of day, and "date" otherwise.
func TimeUnit(format string) string {
	if strings.Contains(format, "%M") {
		return "timestamp"
	}
	return "date"
}

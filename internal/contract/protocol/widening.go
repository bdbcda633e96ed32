package protocol

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// Millrace guesses column types from a sample. If a later value doesn't fit, such as 1.5 in a column of integers, the
// worker reports a widening, which names a type that holds the value. A job that consists only of SQL then restarts
// with the wider types.

// The limits on the widenings that a worker reports.
const (
	maxWidenings         = 100
	maxWidenedNameBytes  = 256
	maxWidenedTypeBytes  = 512
	maxWidenedValueBytes = 100
	maxWidenedFileBytes  = 512
	maxWidenedTableBytes = 4200
)

// CanRestartWithWiderTypes reports whether a job may restart with wider column types: it has only SQL
// stages, and it is not a stream.
func CanRestartWithWiderTypes(spec *pb.JobSpec) bool {
	runsCode := func(s *pb.Stage) bool { return s.GetSql() == "" && s.GetRepeat() == nil }
	return spec.GetFollow() == nil && !slices.ContainsFunc(jobspec.FlattenedStages(spec), runsCode)
}

// truncateWidenings truncates a list of column type widenings to the limits. It drops a widening whose column name or
// new type is too long, because truncating them would change its meaning.
func truncateWidenings(list []*pb.Widening) (truncated []*pb.Widening) {
	for _, w := range list[:min(len(list), maxWidenings)] {
		c := &pb.Widening{
			Column:  Truncate(w.GetColumn(), maxWidenedNameBytes),
			Guessed: Truncate(w.GetGuessed(), maxWidenedTypeBytes),
			Wider:   Truncate(w.GetWider(), maxWidenedTypeBytes),
			Value:   Truncate(w.GetValue(), maxWidenedValueBytes),
			File:    Truncate(w.GetFile(), maxWidenedFileBytes),
			Table:   Truncate(w.GetTable(), maxWidenedTableBytes),
		}
		if c.Column == w.GetColumn() && c.Wider == w.GetWider() && c.Wider != "" {
			truncated = append(truncated, c)
		}
	}
	return truncated
}

// maxWideningsInNote limits how many widened columns the text of a restart note explains. The flag that the note
// suggests still lists all of them.
const maxWideningsInNote = 3

// WideningRestartNote explains why a job has restarted, and which flag avoids the restart. All widenings must belong to
// the same table.
func WideningRestartNote(list []*pb.Widening) *pb.Note {
	var reasons, types []string
	var table string
	for i, w := range list {
		name := jobspec.QuoteIdentifierIfNeeded(w.GetColumn())
		in := ""
		if w.GetFile() != "" {
			in = " in " + w.GetFile()
		}

		table = w.GetTable()
		types = append(types, name+" "+w.GetWider())
		if i < maxWideningsInNote {
			reasons = append(reasons, fmt.Sprintf("column %s has %q%s, so it is %s, not %s", name, w.GetValue(), in, w.GetWider(), w.GetGuessed()))
		}
	}

	return note.Restarted.New("reasons", strings.Join(reasons, "; "), "table", table, "types", strings.Join(types, ", "))
}

// DateOrTimestamp returns "timestamp" if a detected time format includes the time of day, and "date" otherwise.
func DateOrTimestamp(format string) string {
	if strings.Contains(format, "%M") {
		return "timestamp"
	}
	return "date"
}

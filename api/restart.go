package api

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The limits of the widenings that a worker reports.
const (
	maxWidenings         = 100
	maxWidenedNameBytes  = 256
	maxWidenedTypeBytes  = 512
	maxWidenedValueBytes = 100
	maxWidenedFileBytes  = 512
)

// Restartable reports whether a job may start again with wider column types: it has only SQL
// stages, and it is no stream.
func Restartable(spec *pb.JobSpec) bool {
	return spec.GetFollow() == nil && !slices.ContainsFunc(spec.GetStages(), func(s *pb.Stage) bool { return s.GetSql() == "" })
}

// Restarted is the error for the reader of a result whose job has started again.
func Restarted(id string) error {
	return Errorf(Stale, "job %s has started again with wider column types: discard its rows, and read the result again", id)
}

// clipWidenings applies the limits. A clipped name or type would be another one, so such a
// widening is left out.
func clipWidenings(list []*pb.Widening) (clipped []*pb.Widening) {
	for _, w := range list[:min(len(list), maxWidenings)] {
		c := &pb.Widening{
			Column: Clip(w.GetColumn(), maxWidenedNameBytes), Guessed: Clip(w.GetGuessed(), maxWidenedTypeBytes), Wider: Clip(w.GetWider(), maxWidenedTypeBytes),
			Value: Clip(w.GetValue(), maxWidenedValueBytes), File: Clip(w.GetFile(), maxWidenedFileBytes),
		}
		if c.Column == w.GetColumn() && c.Wider == w.GetWider() && c.Wider != "" {
			clipped = append(clipped, c)
		}
	}
	return clipped
}

// SkipNotePrefix begins the notes about lines that were detected to be no records.
const SkipNotePrefix = "skipped "

// UniteNotePrefix begins the note about Parquet or Arrow files whose columns differ.
const UniteNotePrefix = "united files that differ by column name: "

// RestartNotePrefix begins the note of a job that has started again.
const RestartNotePrefix = "started again: "

// maxDescribed is the number of widenings that a note explains. Its flag has all of them.
const maxDescribed = 3

// RestartNote says why a job has started again, and which flag avoids that.
func RestartNote(list []*pb.Widening) string {
	var reasons, types []string
	for i, w := range list {
		name, in := SQLName(w.GetColumn()), ""
		if w.GetFile() != "" {
			in = " in " + w.GetFile()
		}
		if i < maxDescribed {
			reasons = append(reasons, fmt.Sprintf("column %s has %q%s, so it is %s, not %s", name, w.GetValue(), in, w.GetWider(), w.GetGuessed()))
		}
		types = append(types, name+" "+w.GetWider())
	}
	flag := strings.ReplaceAll(strings.Join(types, ", "), "'", `'\''`)
	return fmt.Sprintf("%s%s; --types '%s' avoids the second run", RestartNotePrefix, strings.Join(reasons, "; "), flag)
}

var bareName = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// SQLName quotes a column's name if it is more than one word.
func SQLName(name string) string {
	if bareName.MatchString(name) {
		return name
	}
	return `"` + strings.ReplaceAll(name, `"`, `""`) + `"`
}

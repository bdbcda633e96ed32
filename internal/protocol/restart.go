package protocol

import (
	"fmt"
	"slices"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// The limits of the widenings that a worker reports.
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

// clipWidenings applies the limits. It drops a widening whose column name or new type is too
// long, because clipping would change its meaning.
func clipWidenings(list []*pb.Widening) (clipped []*pb.Widening) {
	for _, w := range list[:min(len(list), maxWidenings)] {
		c := &pb.Widening{
			Column: Clip(w.GetColumn(), maxWidenedNameBytes), Guessed: Clip(w.GetGuessed(), maxWidenedTypeBytes), Wider: Clip(w.GetWider(), maxWidenedTypeBytes),
			Value: Clip(w.GetValue(), maxWidenedValueBytes), File: Clip(w.GetFile(), maxWidenedFileBytes), Table: Clip(w.GetTable(), maxWidenedTableBytes),
			TimeFormat: Clip(w.GetTimeFormat(), maxWidenedValueBytes),
		}
		if c.Column == w.GetColumn() && c.Wider == w.GetWider() && c.Wider != "" {
			clipped = append(clipped, c)
		}
	}
	return clipped
}

// SkipNotePrefix starts a note about lines that were skipped because they are not records.
const SkipNotePrefix = "skipped "

// GuessNotePrefix starts a note about a doubtful guess at the input. The note ends with the flag
// that settles it, in parentheses.
const GuessNotePrefix = "guessed "

// UniteNotePrefix starts the note about Parquet or Arrow files whose columns differ.
const UniteNotePrefix = "united files that differ by column name: "

// BroadcastNotePrefix starts a note about a broadcast that is larger than a slot's memory. A stage that plans the
// job again reports it as the name of a counter.
const BroadcastNotePrefix = "each batch reads all of "

// RestartNotePrefix starts the note of a job that has restarted.
const RestartNotePrefix = "started again: "

// maxDescribed limits the widenings that a note explains. The suggested flag lists all of
// them.
const maxDescribed = 3

// RestartNote explains why a job has restarted, and which flag avoids that.
func RestartNote(list []*pb.Widening) string {
	var reasons []string
	for i, w := range list {
		name, in := jobspec.SQLName(w.GetColumn()), ""
		if w.GetFile() != "" {
			in = " in " + w.GetFile()
		}
		result := fmt.Sprintf("it is %s, not %s", w.GetWider(), w.GetGuessed())
		if onlyReorders(w) {
			result = "its format is " + w.GetTimeFormat()
		}
		if i < maxDescribed {
			reasons = append(reasons, fmt.Sprintf("column %s has %q%s, so %s", name, w.GetValue(), in, result))
		}
	}
	return fmt.Sprintf("%s%s; %s avoids the second run", RestartNotePrefix, strings.Join(reasons, "; "), TypesFlag(list))
}

// onlyReorders reports whether a widening changes the order of day and month, and keeps the type.
func onlyReorders(w *pb.Widening) bool {
	return w.GetTimeFormat() != "" && w.GetWider() == w.GetGuessed()
}

// TypesFlag returns the flags that declare the wider types, and the order of day and month. The
// widenings are all of one table.
func TypesFlag(list []*pb.Widening) string {
	var types []string
	table, order := "", ""
	for _, w := range list {
		if table = w.GetTable(); onlyReorders(w) {
			order = FormatFlag(table, TimeFormatFlag(w.GetTimeFormat()), w.GetTimeFormat())
		} else {
			types = append(types, jobspec.SQLName(w.GetColumn())+" "+w.GetWider())
		}
	}
	if len(types) == 0 {
		return order
	}
	return strings.TrimSpace(FormatFlag(table, "types", strings.Join(types, ", ")) + " " + order)
}

// TimeFormatFlag returns the name of the flag that sets a detected format of dates or timestamps.
func TimeFormatFlag(format string) string {
	if strings.Contains(format, "%M") {
		return "csv-timestamp-format"
	}
	return "csv-date-format"
}

// FormatFlag returns a format flag as a user types it: for a table, or for the job's input if table
// is empty. The values true and false are those of switches.
func FormatFlag(table, name, value string) string {
	needsQuotes := func(c rune) bool { return !unicode.IsLetter(c) && !strings.ContainsRune("%/._-", c) }
	switch {
	case table != "":
		return jobspec.TableOption(table, name+"="+value)
	case value == "true":
		return "--" + name
	case value == "false":
		return "--" + name + "=false"
	case len(value) == 1 || strings.ContainsFunc(value, needsQuotes):
		value = jobspec.ShellQuoted(value)
	}
	return "--" + name + " " + value
}

// ChangeNotePrefix starts a note about a column whose type or values change as it is read or written.
const ChangeNotePrefix = `the column "`

// MoreChangesNote stands for the change notes that AddCounter has no room for.
const MoreChangesNote = "the types or values of more columns change than these notes name"

// MetadataNotePrefix starts the note about the metadata of Parquet or Arrow files, which no result has.
const MetadataNotePrefix = "the input's metadata is not copied: "

// ChangeNote returns a note that starts with ChangeNotePrefix. Workers report it as the name of a counter, so a long column name is cut.
func ChangeNote(column, change string) string {
	const leastName = 20 // bytes
	room := max(MaxCounterNameBytes-len(ChangeNotePrefix+`" `+change), leastName)
	return ChangeNotePrefix + Clip(column, room) + `" ` + change
}

package view

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// DeadLetterGroups groups a job's dead letters by their errors. The zero value is empty.
type DeadLetterGroups struct {
	totalCount    int64
	groups        []*deadLetterGroup
	byFingerprint map[string]*deadLetterGroup
}

// deadLetterGroup counts dead letters that have similar errors. It also holds the position and error message
// of the group's first dead letter.
type deadLetterGroup struct {
	count         int64
	firstPosition int64 // the position among all of the job's dead letters, from 1
	firstFile     string
	firstOffset   int64
	firstMessage  string
}

// Add assigns a dead letter to a group, based on its error. Call Add for each of the job's dead letters,
// in order.
func (d *DeadLetterGroups) Add(letter *pb.DeadLetter) {
	d.totalCount++
	fingerprint := protocol.FailureFingerprint(letter.GetFailure())
	g := d.byFingerprint[fingerprint]
	if g == nil {
		line, _, _ := strings.Cut(letter.GetFailure().GetMessage(), "\n")
		g = &deadLetterGroup{firstPosition: d.totalCount, firstFile: letter.GetFile(), firstOffset: letter.GetOffset(), firstMessage: line}
		if d.byFingerprint == nil {
			d.byFingerprint = map[string]*deadLetterGroup{}
		}
		d.byFingerprint[fingerprint] = g
		d.groups = append(d.groups, g)
	}
	g.count++
}

// HasRepeatedError reports whether any group has more than one dead letter.
func (d *DeadLetterGroups) HasRepeatedError() bool { return d.totalCount > int64(len(d.groups)) }

// Table lists the groups, largest first.
func (d *DeadLetterGroups) Table() *Table {
	t := &Table{Columns: []Column{
		{Title: "RECORDS", AlignRight: true}, {Title: "FIRST", AlignRight: true},
		{Title: "FILE", OmitRank: 2}, {Title: "AT", OmitRank: 3, AlignRight: true}, {Title: "WHY"},
	}}
	slices.SortStableFunc(d.groups, func(a, b *deadLetterGroup) int { return cmp.Compare(b.count, a.count) })
	for _, g := range d.groups {
		t.AddRow(FormatInt(g.count), strconv.FormatInt(g.firstPosition, 10), g.firstFile, formatOffset(g.firstOffset), g.firstMessage)
	}
	return t
}

// formatOffset formats the offset of a record in its file. It returns "" if the offset is unknown
// (negative).
func formatOffset(offset int64) string {
	if offset < 0 {
		return ""
	}
	return strconv.FormatInt(offset, 10)
}

// FormatDeadLetter describes a dead letter: its position in the input, its error and its record.
func FormatDeadLetter(letter *pb.DeadLetter) string {
	var b strings.Builder
	f := letter.GetFailure()
	writeLabelledLine(&b, "file", letter.GetFile())
	writeLabelledLine(&b, "at", formatOffset(letter.GetOffset()))
	writeLabelledLine(&b, "error", strings.TrimSpace(f.GetMessage()))

	if f.GetExitStatus() > 0 {
		writeLabelledLine(&b, "exit", strconv.Itoa(int(f.GetExitStatus())))
	}
	writeLabelledLine(&b, "signal", f.GetSignal())
	if letter.GetAttempts() > 0 {
		writeLabelledLine(&b, "failed", FormatCount(int64(letter.GetAttempts()), "attempt", "attempts"))
	}

	if detail := strings.TrimSpace(f.GetDetail()); detail != "" {
		fmt.Fprintf(&b, "details\n%s\n", Indent(SanitizeLines(detail), "  | "))
	}
	writeProgramOutput(&b, "standard output\n", f.GetOutput())

	size := FormatBytes(letter.GetRecordSizeBytes())
	if IsRecordTruncated(letter) {
		size += ", truncated"
	}
	writeLabelledLine(&b, "record", size)
	fmt.Fprintf(&b, "%s\n", Indent(SanitizeLines(string(protocol.DeadLetterRecord(letter))), "  | "))
	return b.String()
}

// IsRecordTruncated reports whether a dead letter has only the start of its record.
func IsRecordTruncated(letter *pb.DeadLetter) bool {
	return int64(len(protocol.DeadLetterRecord(letter))) < letter.GetRecordSizeBytes()
}

// DeadLettersHint suggests the command that lists a job's dead letters. If the dead letters were dropped,
// the hint says so instead.
func DeadLettersHint(job *pb.Job) string {
	if job.GetDeadLettersDropped() {
		return "the dead letters have since been dropped"
	}
	return "for details, run: millrace dead list " + job.GetId()
}

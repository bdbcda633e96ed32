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

// LetterGroups groups a job's dead letters by their errors. The zero value is empty.
type LetterGroups struct {
	letters       int64
	groups        []*letterGroup
	byFingerprint map[string]*letterGroup
}

// letterGroup counts dead letters that have similar errors. It also holds the position and error message
// of the group's first dead letter.
type letterGroup struct {
	count   int64
	number  int64 // the position among all of the job's dead letters, from 1
	file    string
	offset  int64
	message string
}

// Add assigns a dead letter to a group, based on its error. Call Add for each of the job's dead letters,
// in order.
func (l *LetterGroups) Add(letter *pb.DeadLetter) {
	l.letters++
	fingerprint := protocol.Fingerprint(letter.GetFailure())
	g := l.byFingerprint[fingerprint]
	if g == nil {
		line, _, _ := strings.Cut(letter.GetFailure().GetMessage(), "\n")
		g = &letterGroup{number: l.letters, file: letter.GetFile(), offset: letter.GetOffset(), message: line}
		if l.byFingerprint == nil {
			l.byFingerprint = map[string]*letterGroup{}
		}
		l.byFingerprint[fingerprint], l.groups = g, append(l.groups, g)
	}
	g.count++
}

// Shared reports whether any group has more than one dead letter.
func (l *LetterGroups) Shared() bool { return l.letters > int64(len(l.groups)) }

// Table lists the groups, largest first.
func (l *LetterGroups) Table() *Table {
	t := &Table{Columns: []Column{
		{Title: "RECORDS", Right: true}, {Title: "FIRST", Right: true}, {Title: "FILE", Optional: 2}, {Title: "AT", Optional: 3, Right: true}, {Title: "WHY"},
	}}
	slices.SortStableFunc(l.groups, func(a, b *letterGroup) int { return cmp.Compare(b.count, a.count) })
	for _, g := range l.groups {
		t.Add(Grouped(g.count), strconv.FormatInt(g.number, 10), g.file, offsetText(g.offset), g.message)
	}
	return t
}

// offsetText formats the offset of a record in its file. It returns "" if the offset is unknown
// (negative).
func offsetText(offset int64) string {
	if offset < 0 {
		return ""
	}
	return strconv.FormatInt(offset, 10)
}

// Letter describes a dead letter: its position in the input, its error and its record.
func Letter(letter *pb.DeadLetter) string {
	var b strings.Builder
	f := letter.GetFailure()
	labelled(&b, "file", letter.GetFile())
	labelled(&b, "at", offsetText(letter.GetOffset()))
	labelled(&b, "error", strings.TrimSpace(f.GetMessage()))
	if f.GetExitStatus() > 0 {
		labelled(&b, "exit", strconv.Itoa(int(f.GetExitStatus())))
	}
	labelled(&b, "signal", f.GetSignal())
	if letter.GetAttempts() > 0 {
		labelled(&b, "failed", Count(int64(letter.GetAttempts()), "attempt", "attempts"))
	}
	if detail := strings.TrimSpace(f.GetDetail()); detail != "" {
		fmt.Fprintf(&b, "details\n%s\n", Indent(PlainLines(detail), "  | "))
	}
	writeOutput(&b, "standard output\n", f.GetOutput())
	size := Size(letter.GetRecordBytes())
	if IsTruncated(letter) {
		size += ", truncated"
	}
	labelled(&b, "record", size)
	fmt.Fprintf(&b, "%s\n", Indent(PlainLines(string(protocol.LetterRecord(letter))), "  | "))
	return b.String()
}

// IsTruncated reports whether a dead letter has only the start of its record.
func IsTruncated(letter *pb.DeadLetter) bool {
	return int64(len(protocol.LetterRecord(letter))) < letter.GetRecordBytes()
}

// LettersHint suggests the command that lists a job's dead letters. If the dead letters were dropped,
// the hint says so instead.
func LettersHint(job *pb.Job) string {
	if job.GetDeadLettersDropped() {
		return "the dead letters have since been dropped"
	}
	return "for details, run: millrace dead list " + job.GetId()
}

// Package note defines the notes (errors, warnings and hints) that users see: each kind's severity, wording and
// remedies. Other packages decide when a note applies, and supply its values. They tell notes apart by kind, and
// never by text.
package note

import (
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Kind defines the wording and the remedies of one kind of note. kinds.go has the table of all kinds.
type Kind struct {
	// Name is the value of Note.kind.
	Name string
	// Severity decides where clients show the note.
	Severity pb.Severity
	// Template is the template of the message. A name such as $file is replaced by the note's value of that name, and
	// $1 by the first remedy. An error is written as "CAUSE: REMEDY; REMEDY; or REMEDY", with the safest remedy
	// first, and is shown with each remedy on its own line.
	Template string

	remedies []remedyTemplate
}

// Kinds lists all kinds, in the order of their definition.
var Kinds []*Kind

// defineKind creates a kind, and adds it to Kinds.
func defineKind(name string, severity pb.Severity, text string, remedies ...remedyTemplate) *Kind {
	k := &Kind{name, severity, text, remedies}
	Kinds = append(Kinds, k)
	return k
}

// New creates a note from alternating names and values. A value that is not given expands to an empty string. If
// there is a value named "table", the remedies apply to that table instead of the job's source.
func (k *Kind) New(pairs ...string) *pb.Note { return k.render(nil, pairs) }

// render builds a note from the given values, which the non-empty values in namesAndValues override.
func (k *Kind) render(values map[string]string, namesAndValues []string) *pb.Note {
	n := &pb.Note{Kind: k.Name, Severity: k.Severity, Values: map[string]string{}}
	maps.Copy(n.Values, values)
	for pair := range slices.Chunk(namesAndValues, 2) {
		if pair[1] != "" {
			n.Values[pair[0]] = strings.ToValidUTF8(pair[1], "\uFFFD")
		}
	}

	// The remedies come first, because the text quotes them.
	for _, r := range k.remedies {
		n.Remedies = append(n.Remedies, r.render(n.Values))
	}
	n.Text = os.Expand(strings.Join(k.templateLines(), LineBreak), func(name string) string {
		if number, err := strconv.Atoi(name); err == nil {
			return n.Remedies[number-1].Text
		}
		return n.Values[name]
	})
	return n
}

// WithValues returns a note with some values replaced. A note of an unknown kind stays as it is.
func WithValues(n *pb.Note, pairs ...string) *pb.Note {
	for _, k := range Kinds {
		if k.Is(n) {
			return k.render(n.Values, pairs)
		}
	}
	return n
}

// ForTable rewrites a note about the job's source so that it refers to the given table.
func ForTable(n *pb.Note, table string) *pb.Note {
	if n.Values["table"] == "" {
		n = WithValues(n, "table", table)
		n.Text += " (the table " + table + ")"
	}
	return n
}

// ReplaceFileNames applies a function that replaces file names to the text and values of each note. It modifies the
// notes in place.
func ReplaceFileNames(rename func(string) string, notes ...*pb.Note) {
	for _, n := range notes {
		n.Text = rename(n.Text)
		for name, value := range n.Values {
			n.Values[name] = rename(value)
		}
	}
}

// Is reports whether a note has this kind.
func (k *Kind) Is(n *pb.Note) bool { return n.GetKind() == k.Name }

// FindIn returns the first note of this kind, or nil.
func (k *Kind) FindIn(notes []*pb.Note) *pb.Note {
	if i := slices.IndexFunc(notes, k.Is); i >= 0 {
		return notes[i]
	}
	return nil
}

// Caused reports whether a failure has a note of this kind.
func (k *Kind) Caused(f *pb.Failure) bool { return k.FindIn(f.GetNotes()) != nil }

// Contains reports whether a list has a note with the same kind and values.
func Contains(notes []*pb.Note, n *pb.Note) bool {
	return slices.ContainsFunc(notes, func(other *pb.Note) bool { return other.Kind == n.Kind && maps.Equal(other.Values, n.Values) })
}

// AppendUnique appends each note that the list doesn't contain yet. It skips nil notes.
func AppendUnique(notes []*pb.Note, more ...*pb.Note) []*pb.Note {
	for _, n := range more {
		if n != nil && !Contains(notes, n) {
			notes = append(notes, n)
		}
	}
	return notes
}

// FailedCommandPrefix precedes the quoted command in a program's failure.
const FailedCommandPrefix = "the command "

// OutOfMemoryPhrase is part of each message about a query or a process that has run out of memory, or probably has.
const OutOfMemoryPhrase = "needs more memory"

// IndicatesOutOfMemory reports whether the message of a failure or the reason of a bad record has OutOfMemoryPhrase.
// Such a message names its own remedy, so callers don't suggest --max-bad. It matches text because bad records carry no
// notes.
func IndicatesOutOfMemory(message string) bool { return strings.Contains(message, OutOfMemoryPhrase) }

// MaxAttemptNotes limits how many notes are collected from a job's attempts.
const MaxAttemptNotes = 50

// MergeAttemptNotes is like AppendUnique, but is meant for the notes that attempts report. It replaces all notes beyond
// MaxAttemptNotes with a single final note.
func MergeAttemptNotes(notes []*pb.Note, more ...*pb.Note) []*pb.Note {
	for _, n := range more {
		if DeletedFiles.Is(n) && DeletedFiles.FindIn(notes) != nil { // each batch may name another file, and one example is enough
			continue
		}
		notes = appendOrMergeColumnReport(notes, n)
	}

	if len(notes) > MaxAttemptNotes {
		return append(notes[:MaxAttemptNotes:MaxAttemptNotes], MoreColumns.New())
	}
	return notes
}

// FilterBySeverity returns the notes that have one of the severities.
func FilterBySeverity(notes []*pb.Note, severities ...pb.Severity) []*pb.Note {
	return slices.DeleteFunc(slices.Clone(notes), func(n *pb.Note) bool { return !slices.Contains(severities, n.GetSeverity()) })
}

// Texts returns the text of each note.
func Texts(notes []*pb.Note) []string {
	texts := make([]string, len(notes))
	for i, n := range notes {
		texts[i] = n.GetText()
	}
	return texts
}

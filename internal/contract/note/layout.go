package note

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file lays out notes for a terminal. It breaks an error into lines, so that each remedy stands out. For example,
// the template "$file exists: choose another $1, or add $2" becomes:
//
//	$file exists
//	  choose another $1
//	  or add $2
//
// It also merges notes that say the same about different columns or files.

// LineBreak precedes each further line of a note's text.
const LineBreak = "\n  "

// maxLineLength is the maximum length that a line of an error should have, before its values are filled in.
const maxLineLength = 140

var (
	// causeEndPattern matches a colon that advice follows. A colon before a bare value, as in "failed: $reason", is
	// part of the cause.
	causeEndPattern = regexp.MustCompile(`: (\$\d|\$\w+ |[^$])`)
	// remedyPlaceholderPattern matches a reference to a remedy in a template, such as $1.
	remedyPlaceholderPattern = regexp.MustCompile(`\$\d`)

	causeLineBreaker  = strings.NewReplacer("; ", "\n", ". ", "\n")
	remedyLineBreaker = strings.NewReplacer("; ", "\n", ". ", "\n", ", or ", "\nor ")
)

// needsUserDecision reports whether a note is an error, or offers a choice among remedies. The notes of a running
// stream, which begin with $time, don't count, because they are lines of a log.
func (k *Kind) needsUserDecision() bool {
	return k.Severity == Error || len(k.remedies) > 1 && !strings.HasPrefix(k.Template, "$time")
}

// templateLines splits a template into its cause, and one line for each remedy. The cause ends at the last colon before
// the first remedy. After it, a line ends at a semicolon, at a full stop, before ", or", and between two remedies. A
// short text stays one line, unless it is an error with a remedy.
func (k *Kind) templateLines() []string {
	isErrorWithRemedy := k.Severity == Error && len(k.remedies) > 0
	if !isErrorWithRemedy && (len(k.Template) <= maxLineLength || !k.needsUserDecision()) {
		return []string{k.Template}
	}

	// Each colon before the first remedy overwrites the result, so the last one wins.
	text := causeLineBreaker.Replace(k.Template)
	for _, colon := range causeEndPattern.FindAllStringIndex(k.Template, -1) {
		if cause := k.Template[:colon[0]]; !remedyPlaceholderPattern.MatchString(cause) {
			text = causeLineBreaker.Replace(cause) + "\n" + remedyLineBreaker.Replace(k.Template[colon[0]+len(": "):])
		}
	}

	var lines []string
	for line := range strings.SplitSeq(text, "\n") {
		lines = append(lines, splitLineBetweenRemedies(line)...)
	}
	return lines
}

// splitLineBetweenRemedies splits a line at the last comma between each two of its remedies.
func splitLineBetweenRemedies(line string) []string {
	marks := remedyPlaceholderPattern.FindAllStringIndex(line, 2)
	if len(marks) < 2 {
		return []string{line}
	}
	comma := strings.LastIndex(line[:marks[1][0]], ", ")
	if comma < marks[0][0] {
		return []string{line}
	}
	return append([]string{line[:comma]}, splitLineBetweenRemedies(line[comma+len(", "):])...)
}

// subjectValueNames are the names of the values that can say what a note is about.
var subjectValueNames = []string{"table", "column", "key", "file", "name", "function", "program", "stage"}

// maxMergedSubjects is how many further subjects a merged note names.
const maxMergedSubjects = 10

// MergeSimilar returns the notes to show to a person. Of several notes of one kind, only the first remains, and its
// text names the subjects of the others, such as their columns. MergeSimilar doesn't modify its argument.
func MergeSimilar(notes []*pb.Note) (merged []*pb.Note) {
	for len(notes) > 0 {
		first := proto.CloneOf(notes[0])
		var others []string
		notes = slices.DeleteFunc(slices.Clone(notes[1:]), func(n *pb.Note) bool {
			subject := subjectIfSimilar(first, n)
			if subject != "" {
				others = append(others, subject)
			}
			return subject != ""
		})

		if len(others) > maxMergedSubjects {
			others = append(others[:maxMergedSubjects], fmt.Sprintf("and %d more", len(others)-maxMergedSubjects))
		}
		if len(others) > 0 {
			first.Text += "; likewise for " + strings.Join(others, ", ")
		}
		merged = append(merged, first)
	}
	return merged
}

// subjectIfSimilar returns what n is about, if n says the same as first about something else. Otherwise it returns "".
func subjectIfSimilar(first, n *pb.Note) string {
	differs := func(name string) bool { return n.Values[name] != first.Values[name] }
	saysTheSame := n.Kind == first.Kind && !differs("change") && !differs("type")
	if i := slices.IndexFunc(subjectValueNames, differs); i >= 0 && saysTheSame {
		return n.Values[subjectValueNames[i]]
	}
	return ""
}

package source

import (
	"bytes"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A file such as app.log or export.txt is read as lines, even if it holds JSON or CSV. Sniff reports that format in
// SniffResult.SuggestedFormat, so that the planner can advise it.

// rotatedLogRegexp matches a path that ends in an extension and then a number or a date.
var rotatedLogRegexp = regexp.MustCompile(`^(.*\.[A-Za-z]+)[.-]([0-9][0-9_-]*)$`)

// PathBeforeRotation returns the path that a rotated log had at first, such as app.log for app.log.2.gz. It returns ""
// for other paths.
func PathBeforeRotation(path string) string {
	before, _ := splitRotationSuffix(path)
	return before
}

// splitRotationSuffix is like PathBeforeRotation, but also returns the number or date that the rotation has appended.
func splitRotationSuffix(path string) (before, suffix string) {
	_, plain := jobspec.CutCompressionSuffix(path)
	if strings.TrimRight(plain, "0123456789_-") == plain { // avoid the cost of the regular expression in large listings
		return "", ""
	}
	if match := rotatedLogRegexp.FindStringSubmatch(plain); match != nil {
		return match[1], match[2]
	}
	return "", ""
}

// treatRotatedLogsAsLines gives a file such as app.log.1 the same format as app.log, instead of a guessed one. It
// applies only if the user specified no format, and this run or an earlier one reads lines.
func (s *sniffer) treatRotatedLogsAsLines() {
	isLog := func(f *workpb.Fragment) bool { return FormatByExtension(f.GetPath()) == pb.Format_FORMAT_LINES }
	hasLines := s.options.PreviousRunFormat == pb.Format_FORMAT_LINES || slices.ContainsFunc(s.fragments, isLog)
	if !hasLines || s.Format != pb.Format_FORMAT_UNSPECIFIED {
		return
	}

	for i, f := range s.fragments {
		t := &s.fileTraits[i]
		if formats.Lookup(t.format).IsText && FormatByExtension(PathBeforeRotation(f.GetPath())) == pb.Format_FORMAT_LINES {
			if t.format != pb.Format_FORMAT_LINES {
				t.suggestedFormat = t.format
			}
			t.format = pb.Format_FORMAT_LINES
			t.isFormatGuessed = false
			t.isJSONDocument = false
		}
	}
}

// suggestFormatForLines returns JSON or CSV if a text with this start looks like one of them, and otherwise
// unspecified. A log may have some other lines between its JSON objects.
func suggestFormatForLines(head []byte) pb.Format {
	if f := DetectTextFormat(head, false); f != pb.Format_FORMAT_LINES {
		return f
	}

	// Suggest JSON if more than half of the lines are objects.
	lines := slices.Collect(bytes.Lines(head))
	lineCount := len(lines)
	otherLines := slices.DeleteFunc(lines, startsWithJSONObjectLine)
	if len(otherLines)*2 < lineCount {
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

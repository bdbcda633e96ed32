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
// Sniffed.Inner, so that the planner can advise it.

// rotatedName matches a path that ends in an extension and then a number or a date.
var rotatedName = regexp.MustCompile(`^(.*\.[A-Za-z]+)[.-]([0-9][0-9_-]*)$`)

// BeforeRotation returns the path that a rotated log had at first, such as app.log for app.log.2.gz. It returns ""
// for other paths.
func BeforeRotation(path string) string {
	before, _ := splitRotated(path)
	return before
}

// splitRotated is like BeforeRotation, but also returns the number or date that the rotation has appended.
func splitRotated(path string) (before, suffix string) {
	_, plain := jobspec.CompressionOf(path)
	if strings.TrimRight(plain, "0123456789_-") == plain { // avoid the cost of the regular expression in large listings
		return "", ""
	}
	if match := rotatedName.FindStringSubmatch(plain); match != nil {
		return match[1], match[2]
	}
	return "", ""
}

// settleRotated makes a file such as app.log.1 get the format of app.log, if this run or an earlier run has read
// lines.
func (s *sniffer) settleRotated() {
	isLog := func(f *workpb.Fragment) bool { return FormatCalled(f.GetPath()) == pb.Format_FORMAT_LINES }
	hasLines := s.options.EarlierFormat == pb.Format_FORMAT_LINES || slices.ContainsFunc(s.fragments, isLog)
	if !hasLines || s.Format != pb.Format_FORMAT_UNSPECIFIED {
		return
	}
	for i, f := range s.fragments {
		if t := &s.traits[i]; formats.Of(t.format).Text && FormatCalled(BeforeRotation(f.GetPath())) == pb.Format_FORMAT_LINES {
			if t.format != pb.Format_FORMAT_LINES {
				t.inner = t.format
			}
			t.format = pb.Format_FORMAT_LINES
			t.guessed = false
			t.document = false
		}
	}
}

// innerFormat returns JSON or CSV if a text with this start looks like one of them, and otherwise unspecified. A
// log may have some other lines between its JSON objects.
func innerFormat(head []byte) pb.Format {
	if f := FormatOfText(head, false); f != pb.Format_FORMAT_LINES {
		return f
	}
	lines := slices.Collect(bytes.Lines(head))
	if all := len(lines); len(slices.DeleteFunc(lines, isObject))*2 < all {
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

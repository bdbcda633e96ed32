package source

import (
	"bytes"
	"cmp"
	"regexp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A file such as app.log or export.txt is read as lines, but it may hold JSON or CSV. Sniff reports that format in
// Sniffed.Inner. If a query needs the columns, the planner calls Sniff again with Options.LinesAs.

// rotatedName matches a path that ends in an extension and then a number or a date.
var rotatedName = regexp.MustCompile(`^(.*\.[A-Za-z]+)[.-][0-9][0-9_-]*$`)

// BeforeRotation returns the path that a rotated log had at first, such as app.log for app.log.2.gz. It returns ""
// for other paths.
func BeforeRotation(path string) string {
	_, plain := jobspec.CompressionOf(path)
	if match := rotatedName.FindStringSubmatch(plain); match != nil {
		return match[1]
	}
	return ""
}

// called is like FormatCalled, but applies Options.LinesAs.
func (s *sniffer) called(f *workpb.Fragment) pb.Format {
	called := FormatCalled(f.GetPath())
	if called == pb.Format_FORMAT_LINES {
		return cmp.Or(s.options.LinesAs, called)
	}
	return called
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
			if t.format == pb.Format_FORMAT_JSON {
				t.inner = t.format
			}
			t.format = cmp.Or(s.options.LinesAs, pb.Format_FORMAT_LINES)
			t.guessed = false
			t.document = t.document && t.format == pb.Format_FORMAT_JSON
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

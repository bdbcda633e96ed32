package cli

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"unicode/utf8"
)

// A batch starts in the middle of its file, so a worker knows a record's offset but not its line. The command counts
// the lines itself, and only for the few places that it prints.

const (
	// maxLineLookupBytes is the largest offset that is turned into a line number.
	maxLineLookupBytes = 32 << 20
	// textDetectionBytes is how much of a file must be text for its offsets to count as bytes of lines.
	textDetectionBytes = 4 << 10
)

// fileOffsetPattern matches a local file and an offset, as format.FormatPosition and view.FormatRecordLocation write them.
var fileOffsetPattern = regexp.MustCompile(`(?m)(^ *| in )(/[^:\n]+?) at offset (\d+)`)

// offsetsToLineNumbers replaces the offsets in a message with line numbers where it can. A cluster's files may differ from
// those of this machine, and a stream's file may have been rotated, so their offsets stay.
func (r *jobReporter) offsetsToLineNumbers(message string) string {
	if r.conn != nil || r.isStream() {
		return message
	}
	return fileOffsetPattern.ReplaceAllStringFunc(message, func(place string) string {
		parts := fileOffsetPattern.FindStringSubmatch(place)
		offset, _ := strconv.ParseInt(parts[3], 10, 64) // an overflow gives the largest number, which lineNumberAtOffset refuses
		if line, found := lineNumberAtOffset(parts[2], offset); found {
			return fmt.Sprintf("%s%s at line %d", parts[1], parts[2], line)
		}
		return place
	})
}

// lineNumberAtOffset returns the number of the line that begins at an offset, from 1. It returns false unless the file is plain
// text: in a compressed file, an offset counts decompressed bytes, and in Parquet it counts rows.
func lineNumberAtOffset(path string, offset int64) (line int, found bool) {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || offset >= min(info.Size(), maxLineLookupBytes) {
		return 0, false
	}
	file, err := os.Open(path)
	if err != nil {
		return 0, false
	}
	defer file.Close()
	text := make([]byte, min(offset+textDetectionBytes, info.Size()))
	if _, err := io.ReadFull(file, text); err != nil || offset > 0 && text[offset-1] != '\n' {
		return 0, false
	}
	// Compressed data begins with invalid UTF-8, and the binary formats have zero bytes.
	start := text[:min(len(text), textDetectionBytes)]
	firstLine, _, _ := bytes.Cut(start, []byte("\n"))
	if !utf8.Valid(firstLine) || bytes.IndexByte(start, 0) >= 0 {
		return 0, false
	}
	return 1 + bytes.Count(text[:offset], []byte("\n")), true
}

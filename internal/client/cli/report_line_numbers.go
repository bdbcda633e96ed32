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

// This file turns the byte offsets in error messages into line numbers. A batch starts in the middle of its file, so a
// worker knows a record's offset but not its line. The command therefore counts the lines itself, but only for the few
// locations that it prints.

const (
	// maxLineLookupBytes is the largest offset that is turned into a line number.
	maxLineLookupBytes = 32 << 20
	// textDetectionBytes is how much of a file's start is inspected to decide whether the file is plain text.
	textDetectionBytes = 4 << 10
)

// fileOffsetPattern matches a local file and an offset, as format.FormatPosition and view.FormatRecordLocation write
// them.
var fileOffsetPattern = regexp.MustCompile(`(?m)(^ *| in )(/[^:\n]+?) at offset (\d+)`)

// offsetsToLineNumbers replaces the offsets in a message with line numbers where it can. A cluster's files may differ
// from those of this machine, and a stream's file may have been rotated, so their offsets stay.
func (r *jobReporter) offsetsToLineNumbers(message string) string {
	if r.conn != nil || r.isStream() {
		return message
	}
	return fileOffsetPattern.ReplaceAllStringFunc(message, func(match string) string {
		parts := fileOffsetPattern.FindStringSubmatch(match)
		prefix, path := parts[1], parts[2]
		offset, _ := strconv.ParseInt(parts[3], 10, 64) // an overflow gives the largest number, which is refused below
		if line, found := lineNumberAtOffset(path, offset); found {
			return fmt.Sprintf("%s%s at line %d", prefix, path, line)
		}
		return match
	})
}

// lineNumberAtOffset returns the number of the line that begins at an offset, from 1. It returns false unless the file
// is plain text: in a compressed file, an offset counts decompressed bytes, and in Parquet it counts rows.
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
	if _, err := io.ReadFull(file, text); err != nil {
		return 0, false
	}
	if isLineStart := offset == 0 || text[offset-1] == '\n'; !isLineStart {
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

package format

import (
	"bytes"
	"errors"
	"io"
)

// ErrConcatenatedFiles means that a file consists of several files of a format that doesn't allow that. Its text
// follows the file's name in a message.
var ErrConcatenatedFiles = errors.New("it holds several files, as if they were joined by cat: give them as separate files")

// concatenationSearchBytes is how many bytes CheckNotConcatenated searches.
const concatenationSearchBytes = 64 << 10

// CheckNotConcatenated returns ErrConcatenatedFiles if other files come before the one that a footer describes. It is
// for formats whose files begin and end with magic.
//
// The footer's offsets count from the start of the last file, so the data that they describe seems to end gap bytes
// before the footer. That gap is as long as the earlier files, plus any padding. If files were concatenated, one file's
// closing magic therefore meets the next file's opening magic at the offset gap, or shortly before.
func CheckNotConcatenated(file io.ReaderAt, gap int64, magic string) error {
	if gap <= 0 {
		return nil
	}

	from := max(gap-concatenationSearchBytes, 0)
	window, err := io.ReadAll(io.NewSectionReader(file, from, gap+int64(len(magic))-from))
	if bytes.Contains(window, []byte(magic+magic)) {
		return ErrConcatenatedFiles
	}
	return err
}

// ErrTrailingData means that data follows the end of an Arrow stream.
var ErrTrailingData = errors.New("data follows the stream's end, as if several were joined by cat: write one stream, or separate files")

// TrailingDataChecker is an io.Writer that checks the bytes that follow an Arrow stream.
type TrailingDataChecker struct{}

// Write returns ErrTrailingData for anything but padding.
func (TrailingDataChecker) Write(p []byte) (int, error) {
	if !IsPadding(p) {
		return 0, ErrTrailingData
	}
	return len(p), nil
}

// IsPadding reports whether the bytes after a file's end are only zeros, white space, or DOS's mark for the end of a
// file.
func IsPadding(rest []byte) bool { return len(bytes.Trim(rest, "\x00\r\n\t \x1a")) == 0 }

package sources

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"os"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// errNotPlainText means that a file can't be followed because it is not plain text.
var errNotPlainText = errors.New("it is compressed or binary")

// fileReader reads a file, and decompresses it if the input is finite or the file is a rotated log.
type fileReader struct {
	*os.File
	openDecompressor   func() (io.ReadCloser, error) // nil if the file is not compressed
	decompressor       io.ReadCloser
	decompressedOffset int64 // the current offset in the decompressed data
}

func (r *fileReader) isCompressed() bool { return r.openDecompressor != nil }

// content returns a reader of the file's content, which is decompressed if necessary.
func (r *fileReader) content() io.ReaderAt { return contentReader{r} }

type contentReader struct{ file *fileReader }

func (r contentReader) ReadAt(to []byte, from int64) (int, error) {
	text, err := r.file.readRange(from, int64(len(to)))
	if err == nil && len(text) < len(to) {
		err = io.EOF
	}
	return copy(to, text), err
}

// readableBytes returns the number of bytes that can be read from a listed file. For a compressed file the number is
// unknown, and the result is math.MaxInt64.
func (r *fileReader) readableBytes(listed *workpb.Fragment) int64 {
	if r.openDecompressor != nil {
		return math.MaxInt64
	}
	return listed.GetSizeBytes()
}

// readRange reads up to n bytes at a position. At the end of the file it returns no bytes. In a compressed file,
// positions refer to the decompressed data.
func (r *fileReader) readRange(from, n int64) ([]byte, error) {
	text := make([]byte, n)
	if r.openDecompressor == nil {
		count, err := r.ReadAt(text, from)
		if err == io.EOF {
			err = nil
		}
		return text[:count], err
	}

	// A decompressor can't seek. Restart it to go back, and discard data to go forward.
	if r.decompressor == nil || from < r.decompressedOffset {
		r.closeDecompressor()
		var err error
		r.decompressor, err = r.openDecompressor()
		if err != nil {
			return nil, err
		}
	}
	if _, err := io.CopyN(io.Discard, r.decompressor, from-r.decompressedOffset); err != nil && err != io.EOF {
		return nil, err
	}

	count, err := protocol.ReadChunk(r.decompressor, text)
	r.decompressedOffset = from + int64(count)
	if err == io.EOF {
		err = nil
	}
	return text[:count], err
}

// firstNonNULOffset returns the offset of the file's first byte that is not NUL. See recordSplitter.skipLeadingNULs for
// why a file may start with NUL bytes.
func (r *fileReader) firstNonNULOffset() (at int64, _ error) {
	for size := int64(1); ; size = maxReadBytes { // one byte is enough for nearly every file
		text, err := r.readRange(at, size)
		rest := trimLeadingNULs(text)
		at += int64(len(text) - len(rest))
		if err != nil || len(rest) > 0 || len(text) == 0 {
			return at, err
		}
	}
}

func (r *fileReader) closeDecompressor() {
	if r.decompressor != nil {
		r.decompressor.Close()
		r.decompressor = nil
		r.decompressedOffset = 0
	}
}

// Close closes the file.
func (r *fileReader) Close() error {
	r.closeDecompressor()
	return r.File.Close()
}

// openFile opens a file and returns it with its key (see readFileKey). The reader is nil if the file is gone or has no
// complete line yet.
func (s *FileSource) openFile(listed *workpb.Fragment) (opened *fileReader, key string, err error) {
	return s.openAnyFile(listed, s.IsFinite)
}

// openAnyFile is like openFile. If isComplete is true, the file may be compressed, and needs no complete line.
func (s *FileSource) openAnyFile(listed *workpb.Fragment, isComplete bool) (opened *fileReader, key string, err error) {
	file, err := s.DataRoots.Open(listed.GetPath())
	if dataroots.IsMissing(err) {
		return nil, "", nil
	}
	if err != nil {
		return nil, "", err
	}

	// A file that is not text can be read only if it is compressed and complete.
	key, start, err := readFileKey(file, isComplete)
	opened = &fileReader{File: file}
	if err == nil {
		err = source.CheckFollowable(listed.GetName(), start)
	}
	switch {
	case err != nil:
	case source.MayBeText(start):
		err = source.CheckNoNULInFirstLine(s.Spec, listed.GetName(), start)
	case !isComplete:
		err = errNotPlainText
	default:
		opened.openDecompressor = func() (io.ReadCloser, error) {
			return source.DecompressIfCompressed(file, listed, start)
		}
		opened.decompressor, err = opened.openDecompressor()
		if err == nil && opened.decompressor == nil {
			err = errNotPlainText
		}
	}

	if err != nil || key == "" {
		opened.Close()
		return nil, "", err
	}
	return opened, key, nil
}

// readFileKey returns the key that identifies a file across renames, which is made of its inode and its first line.
// The key is empty while the file has no complete line, unless the input is finite. It also returns the file's first
// bytes.
func readFileKey(file *os.File, isFinite bool) (key string, start []byte, err error) {
	info, err := file.Stat()
	if err != nil {
		return "", nil, err
	}
	start = make([]byte, fileKeyPrefixBytes)
	n, err := file.ReadAt(start, 0)
	if err != nil && err != io.EOF {
		return "", nil, err
	}
	start = start[:n]

	isFirstLineUnfinished := len(source.TrimPartialLine(start)) == 0 && n < fileKeyPrefixBytes
	if isFirstLineUnfinished && !isFinite && source.MayBeText(start) {
		return "", start, nil
	}
	return inodeKey(info, fileCreationTime(file)) + firstLineKey(start), start, nil
}

// firstLineKey returns the part of a file's key that depends on its first line, given the file's first
// fileKeyPrefixBytes bytes.
func firstLineKey(start []byte) string {
	line, _, _ := bytes.Cut(start, []byte{'\n'})
	if i := bytes.IndexByte(line, '\r'); i >= 0 && i < len(line)-1 { // a carriage return alone ends the line
		line = line[:i]
	}
	return fmt.Sprintf("-%x", crc32.ChecksumIEEE(line))
}

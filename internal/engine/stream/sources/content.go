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
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// errNoText means that a file can't be followed because it is not plain text.
var errNoText = errors.New("it is compressed or binary")

// content reads a file, and decompresses it if the input is finite.
type content struct {
	*os.File
	unpack   func() (io.ReadCloser, error) // nil if the file is not compressed
	unpacked io.ReadCloser
	at       int64 // the current offset in the decompressed data
}

// size returns the number of bytes that can be read from a listed file. For a compressed file the number is
// unknown, and size returns math.MaxInt64.
func (c *content) size(listed *workpb.Fragment) int64 {
	if c.unpack != nil {
		return math.MaxInt64
	}
	return listed.GetSizeBytes()
}

// read reads up to n bytes at a position. At the end of the file it returns no bytes.
func (c *content) read(from, n int64) ([]byte, error) {
	text := make([]byte, n)
	if c.unpack == nil {
		got, err := c.ReadAt(text, from)
		if err == io.EOF {
			err = nil
		}
		return text[:got], err
	}
	if c.unpacked == nil || from < c.at {
		c.closeUnpacked()
		var err error
		c.unpacked, err = c.unpack()
		if err != nil {
			return nil, err
		}
	}
	if _, err := io.CopyN(io.Discard, c.unpacked, from-c.at); err != nil && err != io.EOF {
		return nil, err
	}
	got, err := protocol.ReadChunk(c.unpacked, text)
	c.at = from + int64(got)
	if err == io.EOF {
		err = nil
	}
	return text[:got], err
}

// holeEnd returns the offset of the file's first byte that is not NUL. See cutter.passHole for why a file may
// start with NUL bytes.
func (c *content) holeEnd() (at int64, _ error) {
	for size := int64(1); ; size = chunkBytes {
		text, err := c.read(at, size)
		rest := withoutHole(text)
		at += int64(len(text) - len(rest))
		if err != nil || len(rest) > 0 || len(text) == 0 {
			return at, err
		}
	}
}

func (c *content) closeUnpacked() {
	if c.unpacked != nil {
		c.unpacked.Close()
		c.unpacked = nil
		c.at = 0
	}
}

// Close closes the file.
func (c *content) Close() error {
	c.closeUnpacked()
	return c.File.Close()
}

// open opens a file and returns it with its key (see identify). The content is nil if the file is gone or has no
// complete line yet.
func (f *Files) open(of *workpb.Fragment) (opened *content, key string, err error) {
	file, err := f.Roots.Open(of.GetPath())
	if errors.Is(err, os.ErrNotExist) {
		return nil, "", nil
	}
	if err != nil {
		return nil, "", err
	}
	key, start, err := identify(file, f.Ends)
	opened = &content{File: file}
	switch {
	case err != nil || source.IsText(start):
	case !f.Ends:
		err = errNoText
	default:
		opened.unpack = func() (io.ReadCloser, error) { return source.Unpack(of, start, source.Options{Roots: f.Roots}) }
		opened.unpacked, err = opened.unpack()
		if err == nil && opened.unpacked == nil {
			err = errNoText
		}
	}
	if err != nil || key == "" {
		opened.Close()
		return nil, "", err
	}
	return opened, key, nil
}

// identify returns the key that identifies a file across renames, which is made of its inode and its first line.
// The key is empty while the file has no complete line, unless the input is finite.
func identify(file *os.File, ends bool) (key string, start []byte, err error) {
	info, err := file.Stat()
	if err != nil {
		return "", nil, err
	}
	start = make([]byte, idBytes)
	n, err := file.ReadAt(start, 0)
	if err != nil && err != io.EOF {
		return "", nil, err
	}
	start = start[:n]
	if len(source.WholeLines(start)) == 0 && n < idBytes && !ends && source.IsText(start) {
		return "", start, nil
	}
	return place(info, birth(file)) + firstLineKey(start), start, nil
}

// firstLineKey returns the part of a file's key that depends on its first line, given the file's first idBytes
// bytes.
func firstLineKey(start []byte) string {
	line, _, _ := bytes.Cut(start, []byte{'\n'})
	if i := bytes.IndexByte(line, '\r'); i >= 0 && i < len(line)-1 { // a carriage return alone ends the line
		line = line[:i]
	}
	return fmt.Sprintf("-%x", crc32.ChecksumIEEE(line))
}

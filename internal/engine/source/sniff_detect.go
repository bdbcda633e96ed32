package source

import (
	"bytes"
	"encoding/json"
	"io"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// FormatCalled returns the format that a file's extension names; unspecified if there is none.
func FormatCalled(path string) pb.Format {
	_, name := jobspec.CompressionOf(strings.ToLower(location.Base(path)))
	ext := filepath.Ext(name)
	return formats.Find(func(r *formats.Row) bool { return slices.Contains(r.Extensions, ext) })
}

// FormatWritten is like FormatCalled, but for an output file. If Millrace itself can't write the format, the
// result is unspecified.
func FormatWritten(path string) pb.Format {
	if f := FormatCalled(path); !formats.Of(f).InputOnly {
		return f
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// emptyBzip2 is the end-of-stream marker, which an empty bzip2 file has in place of its first block.
const emptyBzip2 = "\x17rE8P\x90"

// compressionOf returns the compression that a file's first bytes show.
func compressionOf(b []byte) pb.Compression {
	switch {
	case bytes.HasPrefix(b, []byte{0x1f, 0x8b}):
		return pb.Compression_COMPRESSION_GZIP
	case bytes.HasPrefix(b, []byte{0x28, 0xb5, 0x2f, 0xfd}):
		return pb.Compression_COMPRESSION_ZSTD
	case len(b) > 9 && bytes.HasPrefix(b, []byte("BZh")) && (string(b[4:10]) == "1AY&SY" || string(b[4:10]) == emptyBzip2):
		return pb.Compression_COMPRESSION_BZIP2
	case bytes.HasPrefix(b, []byte("\xfd7zXZ\x00")):
		return pb.Compression_COMPRESSION_XZ
	}
	return pb.Compression_COMPRESSION_NONE
}

// IsText reports whether a file that begins with these bytes may be text. Only text files are expected to grow.
func IsText(start []byte) bool {
	return compressionOf(start) == pb.Compression_COMPRESSION_NONE &&
		foreignOf(start) == nil && binaryFormat(start) == pb.Format_FORMAT_UNSPECIFIED
}

// binaryFormat detects a binary format from a file's first decompressed bytes. For text, it returns the
// unspecified format.
func binaryFormat(b []byte) pb.Format {
	return formats.Find(func(r *formats.Row) bool {
		return r.Magic != "" && hasMark(b, 0, r.Magic) || r.Begins != nil && r.Begins(b)
	})
}

// isObject reports whether the first line consists of JSON objects. A long line may be cut off.
func isObject(b []byte) bool {
	b = bytes.TrimLeft(bytes.TrimPrefix(b, bom), " \t\r\n")
	if len(b) == 0 || b[0] != '{' {
		return false
	}
	if i := bytes.IndexByte(b, '\n'); i >= 0 {
		line := bytes.TrimSpace(b[:i])
		return json.Valid(line) || bytes.HasSuffix(line, []byte("}")) && beginsJSON(line)
	}
	return json.Valid(b) || len(b) > 1 && beginsJSON(b)
}

// beginsJSON reports whether b is valid JSON, or could be the beginning of valid JSON.
func beginsJSON(b []byte) bool {
	d := json.NewDecoder(bytes.NewReader(b))
	for {
		if _, err := d.Token(); err != nil {
			return err == io.EOF || err == io.ErrUnexpectedEOF
		}
	}
}

// Misnamed returns a note if an output file's content doesn't match the extension in its name, and otherwise nil.
// The argument start holds the file's first bytes, before Millrace compresses them.
func Misnamed(name string, start Start) *pb.Note {
	named, plain := jobspec.CompressionOf(name)
	called := FormatCalled(name)
	content := ""
	switch compression, binary := compressionOf(start), binaryFormat(start); {
	case called == pb.Format_FORMAT_UNSPECIFIED, len(bytes.TrimSpace(start)) == 0, compression == named, binary == called:
	case compression != pb.Compression_COMPRESSION_NONE:
		content = "compressed by " + jobspec.ShortName(compression)
	case binary != pb.Format_FORMAT_UNSPECIFIED:
		content = formats.Of(binary).Title
	case foreignOf(start) != nil:
		content = foreignOf(start).name
	case called == pb.Format_FORMAT_CSV && isObject(start):
		content = "JSON"
	case called == pb.Format_FORMAT_JSON && !beginsJSON(bytes.TrimPrefix(start, bom)), formats.Of(called).Binary():
		content = "not " + formats.Of(called).Title
	}
	if content == "" {
		return nil
	}
	return note.Misnamed.New("extension", filepath.Ext(plain)+name[len(plain):], "content", content)
}

// Start keeps the first bytes that are written to a file, for Misnamed.
type Start []byte

// Add appends bytes from p until s holds peekSize bytes.
func (s *Start) Add(p []byte) { *s = append(*s, p[:min(len(p), peekSize-len(*s))]...) }

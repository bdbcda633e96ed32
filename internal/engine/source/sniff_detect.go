package source

import (
	"bytes"
	"encoding/json"
	"io"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// FormatByExtension returns the format that a file's extension names; unspecified if there is none.
func FormatByExtension(path string) pb.Format {
	_, name := jobspec.CutCompressionSuffix(strings.ToLower(location.Base(path)))
	ext := filepath.Ext(name)
	return formats.Find(func(r *formats.Descriptor) bool { return slices.Contains(r.Extensions, ext) })
}

// OutputFormatByExtension is like FormatByExtension, but for an output file. If Millrace itself can't write the format,
// the result is unspecified.
func OutputFormatByExtension(path string) pb.Format {
	if f := FormatByExtension(path); !formats.Lookup(f).IsInputOnly {
		return f
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// bzip2EndOfStreamMagic is the end-of-stream marker, which an empty bzip2 file has in place of its first block.
const bzip2EndOfStreamMagic = "\x17rE8P\x90"

// detectCompression returns the compression that a file's first bytes show.
func detectCompression(b []byte) pb.Compression {
	switch {
	case bytes.HasPrefix(b, []byte{0x1f, 0x8b}):
		return pb.Compression_COMPRESSION_GZIP
	case bytes.HasPrefix(b, []byte{0x28, 0xb5, 0x2f, 0xfd}):
		return pb.Compression_COMPRESSION_ZSTD
	// After "BZh" and a digit for the block size, "1AY&SY" begins the first block.
	case len(b) > 9 && bytes.HasPrefix(b, []byte("BZh")) && (string(b[4:10]) == "1AY&SY" || string(b[4:10]) == bzip2EndOfStreamMagic):
		return pb.Compression_COMPRESSION_BZIP2
	case bytes.HasPrefix(b, []byte("\xfd7zXZ\x00")):
		return pb.Compression_COMPRESSION_XZ
	}
	return pb.Compression_COMPRESSION_NONE
}

// MayBeText reports whether a file that begins with these bytes may be text. Only text files are expected to grow.
func MayBeText(start []byte) bool {
	return detectCompression(start) == pb.Compression_COMPRESSION_NONE &&
		detectUnsupportedFormat(start) == nil && detectBinaryFormat(start) == pb.Format_FORMAT_UNSPECIFIED
}

// detectBinaryFormat detects a binary format from a file's first decompressed bytes. For text, it returns the
// unspecified format.
func detectBinaryFormat(b []byte) pb.Format {
	return formats.Find(func(r *formats.Descriptor) bool {
		return r.MagicBytes != "" && hasMagicBytes(b, 0, r.MagicBytes) || r.MatchesHeader != nil && r.MatchesHeader(b)
	})
}

// startsWithJSONObjectLine reports whether the first line consists of JSON objects. A long line may be cut off.
func startsWithJSONObjectLine(b []byte) bool {
	b = bytes.TrimLeft(b, " \t\r\n")
	if len(b) == 0 || b[0] != '{' {
		return false
	}
	if i := bytes.IndexByte(b, '\n'); i >= 0 {
		line := bytes.TrimSpace(b[:i])
		return json.Valid(line) || bytes.HasSuffix(line, []byte("}")) && isValidJSONPrefix(line)
	}
	return json.Valid(b) || len(b) > 1 && isValidJSONPrefix(b)
}

// isValidJSONPrefix reports whether b is valid JSON, or could be the beginning of valid JSON.
func isValidJSONPrefix(b []byte) bool {
	d := json.NewDecoder(bytes.NewReader(b))
	for {
		if _, err := d.Token(); err != nil {
			return err == io.EOF || err == io.ErrUnexpectedEOF
		}
	}
}

// ExtensionMismatchNote returns a note if an output file's content doesn't match the extension in its name, and
// otherwise nil. The argument start holds the file's first bytes, before Millrace compresses them.
func ExtensionMismatchNote(name string, start FilePrefix) *pb.Note {
	start = bom.Trim(start)
	named, plain := jobspec.CutCompressionSuffix(name)
	namedFormat := FormatByExtension(name)
	content := "" // describes the actual content; stays empty if it matches the name

	switch compression, binary := detectCompression(start), detectBinaryFormat(start); {
	case namedFormat == pb.Format_FORMAT_UNSPECIFIED, len(bytes.TrimSpace(start)) == 0: // nothing to compare
	case compression == named, binary == namedFormat: // the magic bytes confirm the name
	case compression != pb.Compression_COMPRESSION_NONE:
		content = "compressed by " + jobspec.EnumShortName(compression)
	case binary != pb.Format_FORMAT_UNSPECIFIED:
		content = formats.Lookup(binary).DisplayName
	case detectUnsupportedFormat(start) != nil:
		content = detectUnsupportedFormat(start).name
	case namedFormat == pb.Format_FORMAT_CSV && startsWithJSONObjectLine(start):
		content = "JSON"
	case namedFormat == pb.Format_FORMAT_JSON && !isValidJSONPrefix(start),
		formats.Lookup(namedFormat).IsBinary():
		content = "not " + formats.Lookup(namedFormat).DisplayName
	}

	if content == "" {
		return nil
	}
	return note.Misnamed.New("extension", filepath.Ext(plain)+name[len(plain):], "content", content)
}

// FilePrefix keeps the first bytes that are written to a file, for ExtensionMismatchNote.
type FilePrefix []byte

// AppendUntilFull appends bytes from p until the prefix holds sniffBytes bytes.
func (prefix *FilePrefix) AppendUntilFull(p []byte) {
	*prefix = append(*prefix, p[:min(len(p), sniffBytes-len(*prefix))]...)
}

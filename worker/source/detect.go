package source

import (
	"bytes"
	"encoding/json"
	"io"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// traits is how one file is written, as far as its name and start tell.
type traits struct {
	format      pb.Format // unspecified: nothing says
	compression pb.Compression
	// first is the first line of CSV; empty where it is long.
	first string
	// stream says that Arrow data isn't in the file format.
	stream bool
	// document says that JSON isn't an object a line.
	document bool
	// packed is what the file is, if it holds others or is compressed in a way that
	// isn't read.
	packed string
	utf16  bool
}

// byName is what a file's name says.
func byName(path string) traits {
	var t traits
	var name string
	t.compression, name = api.CompressionOf(strings.ToLower(filepath.Base(path)))
	switch filepath.Ext(name) {
	case ".csv", ".tsv", ".tab", ".psv":
		t.format = pb.Format_FORMAT_CSV
	case ".json", ".jsonl", ".ndjson":
		t.format = pb.Format_FORMAT_JSON
	case ".parquet", ".pq":
		t.format = pb.Format_FORMAT_PARQUET
	case ".arrow", ".arrows", ".feather", ".ipc":
		t.format = pb.Format_FORMAT_ARROW
	case ".txt", ".log", ".text":
		t.format = pb.Format_FORMAT_LINES
	}
	return t
}

// FormatCalled is the format that a file's name ends in; unspecified for none.
func FormatCalled(name string) pb.Format { return byName(name).format }

// emptyBzip2 stands in place of a first block where there is none.
const emptyBzip2 = "\x17rE8P\x90"

// compressionOf is what the first bytes of a file say.
func compressionOf(b []byte) pb.Compression {
	switch {
	case bytes.HasPrefix(b, []byte{0x1f, 0x8b}):
		return pb.Compression_COMPRESSION_GZIP
	case bytes.HasPrefix(b, []byte{0x28, 0xb5, 0x2f, 0xfd}):
		return pb.Compression_COMPRESSION_ZSTD
	case len(b) > 9 && bytes.HasPrefix(b, []byte("BZh")) && (string(b[4:10]) == "1AY&SY" || string(b[4:10]) == emptyBzip2):
		return pb.Compression_COMPRESSION_BZIP2
	}
	return pb.Compression_COMPRESSION_NONE
}

// packedFiles are known by bytes at a place.
var packedFiles = []struct {
	at         int
	mark, name string
}{
	{0, "PK\x03\x04", "a ZIP archive (perhaps .xlsx)"}, {257, "ustar", "a tar archive"},
	{0, "\xfd7zXZ\x00", "compressed by xz"}, {0, "7z\xbc\xaf\x27\x1c", "a 7z archive"}, {0, "Rar!\x1a\x07", "a RAR archive"},
	{0, "\x04\x22\x4d\x18", "compressed by lz4"},
}

func packedAs(b []byte) string {
	for _, p := range packedFiles {
		if len(b) > p.at && bytes.HasPrefix(b[p.at:], []byte(p.mark)) {
			return p.name
		}
	}
	return ""
}

// IsText says whether a file that begins so may be text: what is compressed, an archive or of
// a format of its own is whole, and does not grow.
func IsText(start []byte) bool {
	return compressionOf(start) == pb.Compression_COMPRESSION_NONE && packedAs(start) == "" && !isBinary(formatOf(start))
}

func isBinary(f pb.Format) bool { return f == pb.Format_FORMAT_PARQUET || f == pb.Format_FORMAT_ARROW }

// formatOf is what the first decompressed bytes of a file say; unspecified for
// text of no certain sort.
func formatOf(b []byte) pb.Format {
	switch {
	case bytes.HasPrefix(b, []byte("PAR1")):
		return pb.Format_FORMAT_PARQUET
	case bytes.HasPrefix(b, []byte("ARROW1")), isArrowStream(b):
		return pb.Format_FORMAT_ARROW
	case isObject(b):
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// isArrowStream knows the start of an IPC stream: a continuation mark, and a
// length that is a multiple of 8.
func isArrowStream(b []byte) bool {
	return len(b) >= 8 && bytes.HasPrefix(b, []byte{0xff, 0xff, 0xff, 0xff}) && b[4]%8 == 0 && b[7] == 0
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

// beginsJSON says that nothing is wrong with JSON text up to its end.
func beginsJSON(b []byte) bool {
	d := json.NewDecoder(bytes.NewReader(b))
	for {
		if _, err := d.Token(); err != nil {
			return err == io.EOF || err == io.ErrUnexpectedEOF
		}
	}
}

// merge is what a file is, by what its name and its content say; the content
// is right where they differ in a way that is certain.
func (t traits) merge(content pb.Format) traits {
	binary := func(f pb.Format) bool { return f == pb.Format_FORMAT_PARQUET || f == pb.Format_FORMAT_ARROW }
	switch {
	case content == pb.Format_FORMAT_UNSPECIFIED:
	case binary(content), t.format == pb.Format_FORMAT_UNSPECIFIED:
		t.format = content
	}
	return t
}

package source

import (
	"bytes"
	"encoding/json"
	"io"
	"path/filepath"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
)

// FormatCalled returns the format that a file's extension names; unspecified if there is none.
func FormatCalled(path string) pb.Format {
	_, name := jobspec.CompressionOf(strings.ToLower(location.Base(path)))
	switch filepath.Ext(name) {
	case ".csv", ".tsv", ".tab", ".psv":
		return pb.Format_FORMAT_CSV
	case ".json", ".jsonl", ".ndjson":
		return pb.Format_FORMAT_JSON
	case ".parquet", ".pq":
		return pb.Format_FORMAT_PARQUET
	case ".arrow", ".arrows", ".feather", ".ipc":
		return pb.Format_FORMAT_ARROW
	case ".txt", ".log", ".text":
		return pb.Format_FORMAT_LINES
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// emptyBzip2 replaces the first block in an empty bzip2 file.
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
	}
	return pb.Compression_COMPRESSION_NONE
}

// IsText reports whether a file with this start may be text. Other files don't grow.
func IsText(start []byte) bool {
	return compressionOf(start) == pb.Compression_COMPRESSION_NONE && foreignOf(start) == nil && isText(binaryFormat(start))
}

// binaryFormat returns Parquet or Arrow if a file's first decompressed bytes show it; otherwise unspecified.
func binaryFormat(b []byte) pb.Format {
	switch {
	case hasMark(b, 0, "PAR1"):
		return pb.Format_FORMAT_PARQUET
	case hasMark(b, 0, "ARROW1"), isArrowStream(b):
		return pb.Format_FORMAT_ARROW
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// isArrowStream recognizes the start of an IPC stream: a continuation mark, and a length that is a
// multiple of 8.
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

// beginsJSON reports whether a text is valid JSON as far as it goes.
func beginsJSON(b []byte) bool {
	d := json.NewDecoder(bytes.NewReader(b))
	for {
		if _, err := d.Token(); err != nil {
			return err == io.EOF || err == io.ErrUnexpectedEOF
		}
	}
}

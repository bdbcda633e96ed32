// Package formats is the table of file formats: one row says how a format is recognized, split, compressed,
// typed, read and written. It touches no data, so clients and the coordinator can link it. The code that
// reads and writes a format is its Codec in internal/engine/format.
package formats

import (
	"cmp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Row says what a format can do.
type Row struct {
	ID pb.Format
	// Title is the format's name in a sentence.
	Title string

	// Extensions are the format's file name extensions, in lower case. Messages to the user suggest the first one.
	Extensions []string
	// Magic is the byte sequence with which the format's files begin, or "" if there is none. For detecting a
	// file's format, it takes precedence over the file's name.
	Magic string
	// Begins recognizes the format from the first bytes of a file that doesn't start with Magic. It may be nil.
	Begins func(start []byte) bool
	// Functions are the SQL table functions that read this format. Messages to the user suggest the first one.
	Functions []string

	// Text marks a text format. Such input can be split at any byte, followed as it grows, or given inline in a
	// job, and a stream can print its results in this format. Files in other formats are split by row number.
	Text bool
	// Types says where the columns and their types come from.
	Types Types
	// ReadsCompressed and WritesCompressed allow compression of the whole file, as in a.csv.gz.
	ReadsCompressed, WritesCompressed bool
	// Scanned means that DuckDB reads the files itself, and fetches only the bytes that it needs.
	Scanned bool
	// Piped means that external programs can read and write the format through pipes, and that each batch can
	// write its own piece of a result. A result in any other format is produced by a single writer.
	Piped bool

	// InputOnly means that no encoder writes the format. The format "files" has no encoder either; a special step
	// writes it to folders.
	InputOnly bool
	// Metadata means that a file can store key-value metadata in addition to its records.
	Metadata bool
	// PartExtension is the extension of the files in an output folder. If it is empty, Add sets it to the first of
	// Extensions.
	PartExtension string
}

// Types says where a format's columns and their types come from.
type Types int

// The values of Row.Types.
const (
	Untyped Types = iota // no columns: each record is a single string
	Guessed              // inferred from a sample, unless the job declares the columns
	Stored               // each file has a schema
	Fixed                // every input has the same columns
)

var rows = []*Row{
	{
		ID: pb.Format_FORMAT_LINES, Title: "text lines", Extensions: []string{".txt", ".log", ".text"},
		Text: true, Types: Untyped, ReadsCompressed: true, WritesCompressed: true, Piped: true,
	},
	{
		ID: pb.Format_FORMAT_CSV, Title: "CSV", Extensions: []string{".csv", ".tsv", ".tab", ".psv"},
		Functions: []string{"read_csv", "read_csv_auto"}, PartExtension: ".csv",
		Text: true, Types: Guessed, ReadsCompressed: true, WritesCompressed: true, Piped: true,
	},
	{
		ID: pb.Format_FORMAT_JSON, Title: "JSON", Extensions: []string{".json", ".jsonl", ".ndjson"},
		Functions: []string{"read_json", "read_json_auto", "read_ndjson", "read_ndjson_auto"}, PartExtension: ".jsonl",
		Text: true, Types: Guessed, ReadsCompressed: true, WritesCompressed: true, Piped: true,
	},
	{
		ID: pb.Format_FORMAT_PARQUET, Title: "Parquet", Extensions: []string{".parquet", ".pq"}, Magic: "PAR1",
		Functions: []string{"read_parquet", "parquet_scan"}, PartExtension: ".parquet",
		Types: Stored, Scanned: true, Metadata: true,
	},
	{
		ID: pb.Format_FORMAT_ARROW, Title: "Arrow", Extensions: []string{".arrow", ".arrows", ".feather", ".ipc"},
		Magic: "ARROW1", Begins: isArrowStream, PartExtension: ".arrows",
		Types: Stored, ReadsCompressed: true, Piped: true, Metadata: true,
	},
	{ID: pb.Format_FORMAT_WEBDATASET, Title: "WebDataset", PartExtension: ".tar", Types: Stored, ReadsCompressed: true},
	{ID: pb.Format_FORMAT_DELTA, Title: "a Delta table", Functions: []string{"delta_scan"}, Types: Stored},
	{ID: pb.Format_FORMAT_ICEBERG, Title: "an Iceberg table", Functions: []string{"iceberg_scan"}, Types: Stored},
	{ID: pb.Format_FORMAT_FILES, Title: "whole files", Types: Fixed, InputOnly: true},
}

// media are the extensions of pictures, sound, video and PDFs.
var media = strings.Fields(`.jpg .jpeg .png .gif .bmp .tif .tiff .webp .heic .avif .ppm .pgm
	.wav .mp3 .flac .ogg .opus .m4a .aac .mp4 .mov .avi .mkv .webm .pdf`)

// IsMedia reports whether files with an extension are read in the format "files" by default.
func IsMedia(extension string) bool { return slices.Contains(media, strings.ToLower(extension)) }

// isArrowStream recognizes the start of an IPC stream: a continuation mark, and a length that is a
// multiple of 8.
func isArrowStream(b []byte) bool {
	return len(b) >= 8 && string(b[:4]) == "\xff\xff\xff\xff" && b[4]%8 == 0 && b[7] == 0
}

var (
	// unspecified is the row for FORMAT_UNSPECIFIED: raw bytes that are passed on unchanged.
	unspecified = &Row{Title: "bytes", ReadsCompressed: true, WritesCompressed: true, Piped: true}
	// unlinked is the fallback row for formats that are registered with Add. It is used in programs that don't
	// link the engine, such as a Go client.
	unlinked = &Row{Title: "an unknown format", Types: Stored}
)

// Add registers a format that a codec converts to and from Arrow. Only format.Register calls it. Clients validate
// jobs without seeing the added rows, and assume that an unknown format is binary and has stored types. Add panics
// if the row contradicts these assumptions.
func Add(r Row) {
	needsEngine := r.Text || r.Piped || r.Scanned
	if Of(r.ID) != unlinked || r.Types != Stored || needsEngine {
		panic("formats: " + r.Title + " needs its own ID and stored types, and can't be Text, Piped or Scanned")
	}
	if len(r.Extensions) > 0 {
		r.PartExtension = cmp.Or(r.PartExtension, r.Extensions[0])
	}
	rows = append(rows, &r)
}

// Of returns a format's row, which is never nil. The caller must not change it.
func Of(f pb.Format) *Row {
	for _, r := range rows {
		if r.ID == f {
			return r
		}
	}
	if f == pb.Format_FORMAT_UNSPECIFIED {
		return unspecified
	}
	return unlinked
}

// Find returns the first format whose row matches, or FORMAT_UNSPECIFIED if there is none.
func Find(matches func(*Row) bool) pb.Format {
	if i := slices.IndexFunc(rows, matches); i >= 0 {
		return rows[i].ID
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// Name returns the format's name in flags and job files.
func (r *Row) Name() string { return strings.ToLower(strings.TrimPrefix(r.ID.String(), "FORMAT_")) }

// HasColumns reports whether records have fields, as opposed to lines or bytes.
func (r *Row) HasColumns() bool { return r.Types != Untyped }

// Binary reports whether the format is known, and is not text.
func (r *Row) Binary() bool { return !r.Text && r != unspecified }

// Decoded reports whether the source converts the files to Arrow records for the first step.
func (r *Row) Decoded() bool { return r.Binary() && !r.Scanned }

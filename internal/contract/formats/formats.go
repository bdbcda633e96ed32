// Package formats lists the file formats. Each has a Descriptor, which says how it is recognized, split, compressed,
// typed, read and written. It touches no data, so clients and the coordinator can link it. The code that
// reads and writes a format is its Codec in internal/engine/format. A codec may be in a driver, but every descriptor
// is here, so that a worker recognizes a format even if it can't read it.
package formats

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
)

// Descriptor says what a format can do.
type Descriptor struct {
	ID pb.Format
	// DisplayName is the format's name in a sentence.
	DisplayName string

	// Extensions are the format's file name extensions, in lower case. Messages to the user suggest the first one.
	Extensions []string
	// MagicBytes is the byte sequence with which the format's files begin, or "" if there is none. For detecting a
	// file's format, it takes precedence over the file's name.
	MagicBytes string
	// MatchesHeader recognizes the format from the first bytes of a file that doesn't start with MagicBytes. It may be
	// nil.
	MatchesHeader func(start []byte) bool
	// SQLTableFunctions are the SQL table functions that read this format. Messages to the user suggest the first one.
	SQLTableFunctions []string

	// IsText marks a text format. Such input can be split at any byte, followed as it grows, or given inline in a
	// job, and a stream can print its results in this format. Files in other formats are split by row number.
	IsText bool
	// SchemaSource says where the columns and their types come from.
	SchemaSource SchemaSource
	// CanReadCompressed and CanWriteCompressed allow compression of the whole file, as in a.csv.gz.
	CanReadCompressed, CanWriteCompressed bool
	// IsScannedByDuckDB means that DuckDB reads the files itself, and fetches only the bytes that it needs.
	IsScannedByDuckDB bool
	// IsPipeable means that external programs can read and write the format through pipes, and that each batch can
	// write its own part of a result. A result in any other format is produced by a single writer.
	IsPipeable bool

	// IsInputOnly means that no encoder writes the format. The format "files" has no encoder either; a special step
	// writes it to folders.
	IsInputOnly bool
	// SupportsMetadata means that a file can store key-value metadata in addition to its records.
	SupportsMetadata bool
	// PartFileExtension is the extension of the files in an output folder.
	PartFileExtension string

	// Driver is the driver that reads and writes the format, or "" if the core does.
	Driver drivers.Name
}

// SchemaSource says where a format's columns and their types come from.
type SchemaSource int

// The values of Descriptor.SchemaSource.
const (
	NoSchema       SchemaSource = iota // no columns: each record is a single string
	InferredSchema                     // inferred from a sample, unless the job declares the columns
	StoredSchema                       // each file has a schema
	FixedSchema                        // every input has the same columns
)

var descriptors = []*Descriptor{
	{
		ID: pb.Format_FORMAT_LINES, DisplayName: "text lines", Extensions: []string{".txt", ".log", ".text"},
		IsText: true, SchemaSource: NoSchema, CanReadCompressed: true, CanWriteCompressed: true, IsPipeable: true,
	},
	{
		ID: pb.Format_FORMAT_CSV, DisplayName: "CSV", Extensions: []string{".csv", ".tsv", ".tab", ".psv"},
		SQLTableFunctions: []string{"read_csv", "read_csv_auto"}, PartFileExtension: ".csv",
		IsText: true, SchemaSource: InferredSchema, CanReadCompressed: true, CanWriteCompressed: true, IsPipeable: true,
	},
	{
		ID: pb.Format_FORMAT_JSON, DisplayName: "JSON", Extensions: []string{".json", ".jsonl", ".ndjson"},
		SQLTableFunctions: []string{"read_json", "read_json_auto", "read_ndjson", "read_ndjson_auto"}, PartFileExtension: ".jsonl",
		IsText: true, SchemaSource: InferredSchema, CanReadCompressed: true, CanWriteCompressed: true, IsPipeable: true,
	},
	{
		ID: pb.Format_FORMAT_PARQUET, DisplayName: "Parquet", Extensions: []string{".parquet", ".pq"}, MagicBytes: "PAR1",
		SQLTableFunctions: []string{"read_parquet", "parquet_scan"}, PartFileExtension: ".parquet",
		SchemaSource: StoredSchema, IsScannedByDuckDB: true, SupportsMetadata: true,
	},
	{
		ID: pb.Format_FORMAT_ARROW, DisplayName: "Arrow", Extensions: []string{".arrow", ".arrows", ".feather", ".ipc"},
		MagicBytes: "ARROW1", MatchesHeader: isArrowStream, PartFileExtension: ".arrows",
		SchemaSource: StoredSchema, CanReadCompressed: true, IsPipeable: true, SupportsMetadata: true,
	},
	{ID: pb.Format_FORMAT_WEBDATASET, DisplayName: "WebDataset", PartFileExtension: ".tar", SchemaSource: StoredSchema,
		CanReadCompressed: true},
	{ID: pb.Format_FORMAT_DELTA, DisplayName: "a Delta table", SQLTableFunctions: []string{"delta_scan"}, SchemaSource: StoredSchema,
		Driver: drivers.Lakehouse},
	{ID: pb.Format_FORMAT_ICEBERG, DisplayName: "an Iceberg table", SQLTableFunctions: []string{"iceberg_scan"},
		SchemaSource: StoredSchema, Driver: drivers.Lakehouse},
	{ID: pb.Format_FORMAT_FILES, DisplayName: "whole files", SchemaSource: FixedSchema, IsInputOnly: true},
	{
		ID: pb.Format_FORMAT_AVRO, DisplayName: "Avro", Extensions: []string{".avro"}, MagicBytes: "Obj\x01",
		SQLTableFunctions: []string{"read_avro"}, SchemaSource: StoredSchema, CanReadCompressed: true, IsInputOnly: true,
		Driver: drivers.Avro,
	},
}

// mediaExtensions are the extensions of pictures, sound, video and PDFs.
var mediaExtensions = strings.Fields(`.jpg .jpeg .png .gif .bmp .tif .tiff .webp .heic .avif .ppm .pgm
	.wav .mp3 .flac .ogg .opus .m4a .aac .mp4 .mov .avi .mkv .webm .pdf`)

// IsMediaExtension reports whether files with an extension are read in the format "files" by default.
func IsMediaExtension(extension string) bool {
	return slices.Contains(mediaExtensions, strings.ToLower(extension))
}

// isArrowStream recognizes the start of an Arrow IPC stream: the continuation marker 0xFFFFFFFF, and then a
// little-endian 32-bit length, which is a multiple of 8 and, in practice, below 16 MiB.
func isArrowStream(b []byte) bool {
	return len(b) >= 8 && string(b[:4]) == "\xff\xff\xff\xff" && b[4]%8 == 0 && b[7] == 0
}

var (
	// unspecifiedFormat describes FORMAT_UNSPECIFIED: raw bytes that are passed on unchanged.
	unspecifiedFormat = &Descriptor{DisplayName: "bytes", CanReadCompressed: true, CanWriteCompressed: true, IsPipeable: true}
	// unknownFormat stands in for a format that a later version has added.
	unknownFormat = &Descriptor{DisplayName: "an unknown format", SchemaSource: StoredSchema}
)

// Lookup returns a format's descriptor, which is never nil. The caller must not change it.
func Lookup(f pb.Format) *Descriptor {
	for _, d := range descriptors {
		if d.ID == f {
			return d
		}
	}
	if f == pb.Format_FORMAT_UNSPECIFIED {
		return unspecifiedFormat
	}
	return unknownFormat
}

// Find returns the first format whose descriptor matches, or FORMAT_UNSPECIFIED if there is none.
func Find(matches func(*Descriptor) bool) pb.Format {
	if i := slices.IndexFunc(descriptors, matches); i >= 0 {
		return descriptors[i].ID
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// Name returns the format's name in flags and job files.
func (d *Descriptor) Name() string {
	return strings.ToLower(strings.TrimPrefix(d.ID.String(), "FORMAT_"))
}

// HasColumns reports whether records have fields, as opposed to lines or bytes.
func (d *Descriptor) HasColumns() bool { return d.SchemaSource != NoSchema }

// IsBinary reports whether the format is known, and is not text.
func (d *Descriptor) IsBinary() bool { return !d.IsText && d != unspecifiedFormat }

// IsDecodedToArrow reports whether the source converts the files to Arrow records for the first step.
func (d *Descriptor) IsDecodedToArrow() bool { return d.IsBinary() && !d.IsScannedByDuckDB }

package format

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
)

// Codec holds the functions that read and write one of the formats in package formats. Text formats and Parquet
// have only an encoder here, because package textreader and DuckDB read them.
type Codec struct {
	// NewEncoder returns an encoder for a new file. It is nil for a format that can only be read.
	NewEncoder func(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error)
	// Read reads a file's decompressed content from its start. The caller validates the records.
	Read func(content *bufio.Reader) (array.RecordReader, error)
	// IsSplittable reports whether OpenBlocks can open a file that starts with the given bytes. IsSplittable and
	// OpenBlocks are both nil if the format's files can't be split.
	IsSplittable func(start []byte) bool
	// OpenBlocks opens an uncompressed file, so that several batches can share it.
	OpenBlocks func(file *io.SectionReader) (*FileBlocks, error)
	// InspectSchemas compares the distinct schemas of an input's files. For each schema, it returns the fields that
	// are read as NULL although another schema has their values, and the fields whose logical type is ignored. Only
	// Avro has it.
	InspectSchemas func(schemas []string) (readAsNull, ignoredTypes map[string][]string)
}

// AvroSchemaKey is the key under which an Avro file's header has the schema. The header's keys and values become the
// metadata of the file's Arrow schema.
const AvroSchemaKey = "avro.schema"

// FileBlocks describes the blocks of a file, which can be read independently of each other.
type FileBlocks struct {
	Schema *arrow.Schema
	// RowCounts has the number of rows in each block.
	RowCounts []int64
	// ReadBlock returns the records of block i.
	ReadBlock func(i int) (arrow.RecordBatch, error)
}

var codecsByFormat = map[pb.Format]Codec{
	pb.Format_FORMAT_LINES:   {NewEncoder: openLinesEncoder},
	pb.Format_FORMAT_CSV:     {NewEncoder: openCSVEncoder},
	pb.Format_FORMAT_JSON:    {NewEncoder: openJSONEncoder},
	pb.Format_FORMAT_PARQUET: {NewEncoder: openParquetEncoder},
	pb.Format_FORMAT_ARROW: {
		NewEncoder: openArrowEncoder, Read: readArrowContent, IsSplittable: isArrowFile, OpenBlocks: openArrowBlocks,
	},

	pb.Format_FORMAT_WEBDATASET: {NewEncoder: openWebDatasetEncoder}, // package source reads this format
}

// LookupCodec returns a format's codec, or the zero Codec if the format has none.
func LookupCodec(f pb.Format) Codec { return codecsByFormat[f] }

// RegisterCodec sets the codec of a format that has a driver. Call it only from that driver's init function.
func RegisterCodec(f pb.Format, codec Codec) { codecsByFormat[f] = codec }

func isArrowFile(start []byte) bool {
	return bytes.HasPrefix(start, []byte(formats.Lookup(pb.Format_FORMAT_ARROW).MagicBytes))
}

// unframedSchemaPrefix begins a schema that Polars has written without its length. No real length is this small.
const unframedSchemaPrefix = "\x04\x00\x00\x00"

// readArrowContent reads an Arrow stream. It also reads Arrow's file format, which is a stream between magic bytes
// and a footer. The reader fails if anything else follows the stream.
func readArrowContent(content *bufio.Reader) (array.RecordReader, error) {
	checkRest := checkOnlyPaddingRemains
	if start, _ := content.Peek(8); isArrowFile(start) {
		content.Discard(8) // the magic bytes and their padding
		checkRest = checkOnlyFooterRemains
		if start, _ := content.Peek(len(unframedSchemaPrefix)); string(start) == unframedSchemaPrefix {
			return nil, errors.New("this Arrow file, like those that Polars writes, can't be read while it is compressed: decompress it first")
		}
	}

	next := newArrowMessageSource(content)
	return arrowMessageSource(func() (*ipc.Message, error) {
		m, err := next()
		if err == io.EOF {
			err = cmp.Or(checkRest(content), io.EOF)
		}
		return m, err
	}).newIPCReader()
}

func checkOnlyPaddingRemains(rest io.Reader) error {
	_, err := io.Copy(TrailingDataChecker{}, rest)
	return err
}

// checkOnlyFooterRemains fails unless rest is the footer of one Arrow file.
func checkOnlyFooterRemains(rest io.Reader) error {
	end, err := io.ReadAll(io.LimitReader(rest, maxArrowMetadataBytes))
	if err != nil {
		return err
	}

	size, isComplete := arrowFooterSize(end)
	if !isComplete || int64(len(end)) > maxArrowPaddingBytes+size+arrowTrailerBytes {
		return errors.New("it doesn't end with its own footer, as if it were cut off, or several were joined by cat: " +
			"copy it again, or give them as separate files")
	}
	return nil
}

func openArrowBlocks(file *io.SectionReader) (*FileBlocks, error) {
	r, counts, err := ReadArrowFile(file)
	if err != nil {
		return nil, err
	}
	return &FileBlocks{Schema: r.Schema(), RowCounts: counts, ReadBlock: r.RecordBatchAt}, nil
}

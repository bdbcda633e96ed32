// Package avrofile is the Avro driver, which reads object container files. Their records are decoded like Kafka
// messages, through package schema and the JSON reader, so a schema gives the same columns for a file as for a
// topic. A file is never split: it has no index, so finding its blocks would take a full pass.
//
// Programs link the package through worker/drivers/avro.
package avrofile

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

func init() {
	drivers.MarkLinked(drivers.Avro)
	format.RegisterCodec(pb.Format_FORMAT_AVRO, format.Codec{Read: newRecordReader, InspectSchemas: inspectSchemas})
}

// inspectSchemas implements format.Codec.InspectSchemas.
func inspectSchemas(schemas []string) (readAsNull, ignoredTypes map[string][]string) {
	ignoredTypes = map[string][]string{}
	for _, text := range schemas {
		if parsed, err := schema.ParseAvro(text, nil); err == nil {
			ignoredTypes[text] = parsed.IgnoredLogicalTypes
		}
	}
	return schema.AvroFieldsReadAsNull(schemas), ignoredTypes
}

// targetBatchJSONBytes is the approximate amount of JSON text in one record batch.
const targetBatchJSONBytes = 1 << 20

// arrowConverter holds the state for converting the records of one Avro file to Arrow.
type arrowConverter struct {
	blockReader *containerReader
	avroSchema  *schema.Schema
	jsonDecoder *textreader.Decoder
	arrowSchema *arrow.Schema

	unreadBlockData      []byte // the unread part of the current block
	recordsLeftInBlock   int64  // the number of records in unreadBlockData
	convertedRecordCount int64  // the number of records converted so far
}

// newRecordReader reads the header of an Avro file, and returns a reader for the file's records.
func newRecordReader(content *bufio.Reader) (array.RecordReader, error) {
	blocks, err := openContainer(content)
	if err != nil {
		return nil, err
	}

	c := &arrowConverter{blockReader: blocks}
	c.avroSchema, err = schema.ParseAvro(blocks.headerMetadata[format.AvroSchemaKey], nil)
	if err != nil {
		return nil, fmt.Errorf("its schema: %.300v", err)
	}

	columns, _ := c.avroSchema.ExtendColumns(nil)
	request := format.ReadRequest{Columns: columns, FallbackParser: parseBlobOrInterval}
	input := processor.Input{Format: pb.Format_FORMAT_JSON, Columns: columns, MaxRecordBytes: 2 * maxBlockBytes}
	c.jsonDecoder, err = request.NewDecoder(input)
	if err != nil {
		return nil, err
	}

	fields := format.WithTypeTags(c.jsonDecoder.Schema(), columns).Fields()
	c.arrowSchema = arrow.NewSchema(fields, new(arrow.MetadataFrom(blocks.headerMetadata)))
	return array.ReaderFromIter(c.arrowSchema, c.yieldRecordBatches), nil
}

// yieldRecordBatches yields the file's records. It stops after the first error.
func (c *arrowConverter) yieldRecordBatches(yield func(arrow.RecordBatch, error) bool) {
	var text []byte
	for err := error(nil); err != io.EOF; {
		// Convert records to JSON lines until there is enough text, or the file ends.
		for text = text[:0]; len(text) < targetBatchJSONBytes && err == nil; {
			text, err = c.appendNextRecordJSON(text)
		}
		if err != nil && err != io.EOF {
			yield(nil, err)
			return
		}

		// Decode the lines. A bad record is fatal, because the columns come from the file's own schema.
		for rest := (textreader.Block{Text: text}); len(rest.Text) > 0; {
			rest = c.jsonDecoder.AddBlock(rest, &textreader.File{})
			batch := c.jsonDecoder.TakeBatch()
			if len(batch.BadRecords) > 0 {
				yield(nil, batch.BadRecords[0].Err)
				return
			}
			if !yield(array.NewRecordBatch(c.arrowSchema, batch.Columns(), batch.NumRows()), nil) {
				return
			}
		}
	}
}

// appendNextRecordJSON appends the next record as a line of JSON. It returns io.EOF after the last record.
func (c *arrowConverter) appendNextRecordJSON(text []byte) (_ []byte, err error) {
	for c.recordsLeftInBlock == 0 {
		if len(c.unreadBlockData) > 0 {
			return text, errors.New("a block has more bytes than its records")
		}
		c.unreadBlockData, c.recordsLeftInBlock, err = c.blockReader.readBlock()
		if err != nil {
			return text, err
		}
	}

	c.recordsLeftInBlock--
	c.convertedRecordCount++
	text, c.unreadBlockData, err = c.avroSchema.AppendJSONRecord(text, c.unreadBlockData, maxBlockBytes)
	if err != nil {
		return text, fmt.Errorf("record %d: %w", c.convertedRecordCount, err)
	}
	return append(text, '\n'), nil
}

// parseBlobOrInterval converts BLOB and INTERVAL values from the text that package schema writes for them to their
// binary form. The JSON reader calls it as its FallbackParser.
func parseBlobOrInterval(typ string, text []byte, _ bool) ([]byte, bool) {
	switch typ {
	case "BLOB":
		return format.ParseBlob(text), true
	case "INTERVAL":
		var v arrow.MonthDayNanoInterval
		_, err := fmt.Sscanf(string(text), "%d months %d days %d milliseconds", &v.Months, &v.Days, &v.Nanoseconds)
		v.Nanoseconds *= 1e6
		span, _ := binary.Append(nil, binary.LittleEndian, v) // can't fail: v has a fixed size
		return span, err == nil
	}
	return nil, false
}

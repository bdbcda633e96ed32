// Package avrofile registers Avro's object container files as a format for input. Their records take the way of a
// topic's messages, through package schema and the JSON reader, so that a schema gives the same columns in both.
// A file is not split, because it has no index: only a pass over all of it would find its blocks.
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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/schema"
	"github.com/millrace/millrace/internal/formats"
)

func init() {
	format.Register(formats.Row{
		ID: pb.Format_FORMAT_AVRO, Title: "Avro", Extensions: []string{".avro"}, Magic: magic, Functions: []string{"read_avro"},
		Types: formats.Stored, ReadsCompressed: true, InputOnly: true,
	}, format.Codec{Read: read})
}

// batchTextBytes is about how much JSON text makes one record batch.
const batchTextBytes = 1 << 20

// file converts the records of one file.
type file struct {
	blocks  *container
	values  *schema.Schema
	decoder *reader.Decoder
	schema  *arrow.Schema

	block     []byte // the unread part of the current block
	left      int64  // the records in block
	converted int64  // the records so far
}

// read begins to read a file.
func read(content *bufio.Reader) (array.RecordReader, error) {
	blocks, err := openContainer(content)
	if err != nil {
		return nil, err
	}
	f := &file{blocks: blocks}
	if f.values, err = schema.Avro(blocks.schema, nil); err != nil {
		return nil, fmt.Errorf("its schema: %.300v", err)
	}
	columns, _ := f.values.Extend(nil)
	request := format.Request{Columns: columns, Fallback: parseBinary}
	if f.decoder, err = request.Decoder(processor.Input{Format: pb.Format_FORMAT_JSON, Columns: columns, MaxRecordBytes: 2 * maxBlockBytes}); err != nil {
		return nil, err
	}
	f.schema = format.Marked(f.decoder.Schema(), columns)
	return array.ReaderFromIter(f.schema, f.batches), nil
}

// batches yields the records. An error ends them.
func (f *file) batches(yield func(arrow.RecordBatch, error) bool) {
	var text []byte
	for err := error(nil); err != io.EOF; {
		for text = text[:0]; len(text) < batchTextBytes && err == nil; {
			text, err = f.appendRecord(text)
		}
		if err != nil && err != io.EOF {
			yield(nil, err)
			return
		}
		for rest := (reader.Block{Text: text}); len(rest.Text) > 0; {
			rest = f.decoder.Add(rest, &reader.File{})
			batch := f.decoder.Take()
			if len(batch.Bad) > 0 {
				yield(nil, batch.Bad[0].Err)
				return
			}
			if !yield(array.NewRecordBatch(f.schema, batch.Columns(), batch.NumRows()), nil) {
				return
			}
		}
	}
}

// appendRecord appends the next record as a line of JSON; io.EOF after the last one.
func (f *file) appendRecord(text []byte) (_ []byte, err error) {
	for f.left == 0 {
		if len(f.block) > 0 {
			return text, errors.New("a block has more bytes than its records")
		}
		if f.block, f.left, err = f.blocks.next(); err != nil {
			return text, err
		}
	}
	f.left, f.converted = f.left-1, f.converted+1
	if text, f.block, err = f.values.AppendRecord(text, f.block, maxBlockBytes); err != nil {
		return text, fmt.Errorf("record %d: %w", f.converted, err)
	}
	return append(text, '\n'), nil
}

// parseBinary is the reader's Fallback for the texts that package schema gives to bytes and durations.
func parseBinary(typ string, text []byte, _ bool) ([]byte, bool) {
	switch typ {
	case "BLOB":
		return format.ParseBlob(text), true
	case "INTERVAL":
		var v arrow.MonthDayNanoInterval
		_, err := fmt.Sscanf(string(text), "%d months %d days %d milliseconds", &v.Months, &v.Days, &v.Nanoseconds)
		v.Nanoseconds *= 1e6
		span, _ := binary.Append(nil, binary.LittleEndian, v) // v has a fixed size
		return span, err == nil
	}
	return nil, false
}

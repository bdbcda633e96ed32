package source

import (
	"bytes"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Record is a record of a source, as it appears in its file. A row of Parquet or Arrow is converted to JSON.
type Record struct {
	// File is the path of the record's file. It is empty for inline records, which come from the job's spec.
	File string
	// Offset is the record's location in the decompressed file. Depending on the input, it counts bytes, rows or
	// inline records.
	Offset int64
	// Prefix is the record's first bytes, without its line end. It is valid until the next record.
	Prefix []byte
	// SizeBytes is the length of the whole record, in bytes.
	SizeBytes int64
}

// Each calls f for each record of the splits, until f fails. Record.Prefix is truncated to maxPrefixBytes.
func (r *Reader) Each(ctx context.Context, splits []*workpb.Split, maxPrefixBytes int, f func(Record) error) error {
	r = r.withPrefetching(splits)
	for i, part := range r.Parts(splits) {
		isSingleRecord, err := r.isSingleRecordFile(ctx, splits[i])
		switch {
		case err != nil:
		case r.input.Format == pb.Format_FORMAT_FILES: // describe the file by its path and size, without reading it
			object := format.FormatRowAsJSON(pathAndSizeRecord(splits[i].GetSource()), 0)
			err = f(Record{part.Name, 0, object[:min(len(object), maxPrefixBytes)], int64(len(object))})
		case isTopicSplit(splits[i]):
			err = r.forEachMessage(ctx, splits[i], maxPrefixBytes, f)
		case isSingleRecord:
			err = r.visitFileAsRecord(ctx, splits[i], maxPrefixBytes, f)
		case part.OpenText == nil:
			err = ForEachRow(ctx, part, maxPrefixBytes, f)
		default:
			err = r.forEachTextRecord(ctx, splits[i], maxPrefixBytes, f)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ForEachRow is like Each, but for a Parquet or Arrow part.
func ForEachRow(ctx context.Context, part processor.Part, maxPrefixBytes int, f func(Record) error) error {
	at := part.Offset
	for batch, err := range part.Records(ctx) {
		if err != nil {
			return err
		}
		for row := range int(batch.NumRows()) {
			object := format.FormatRowAsJSON(batch, row)
			if err := f(Record{part.Name, at, object[:min(len(object), maxPrefixBytes)], int64(len(object))}); err != nil {
				return err
			}
			at++
		}
	}
	return nil
}

// forEachTextRecord implements Each for a split of a text file.
func (r *Reader) forEachTextRecord(ctx context.Context, s *workpb.Split, maxPrefixBytes int, f func(Record) error) error {
	in, start, err := format.OpenPartText(ctx, r.newPart(s))
	if err != nil {
		return err
	}
	defer in.Close()

	inline := start < 0 // inline records have no byte offsets, so their offsets count records
	if inline {
		start = s.GetFrom()
	}
	record := Record{File: s.GetSource().GetPath(), Offset: start}

	// An oversized record arrives in several chunks, which accumulate in record until one of them completes it.
	for records := newRawRecordReader(r.dialect, cancellableReader{ctx, in}); ; {
		text, completed, err := records.readRecords(1)
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}

		next := record.Offset + record.SizeBytes + int64(len(text))
		if inline {
			next = record.Offset + 1
		}
		if completed > 0 {
			text = r.trimLineEnd(text)
		}
		record.Prefix = append(record.Prefix, text[:min(len(text), maxPrefixBytes-len(record.Prefix))]...)
		record.SizeBytes += int64(len(text))
		if completed == 0 {
			continue
		}

		if err := f(record); err != nil {
			return err
		}
		record = Record{record.File, next, record.Prefix[:0], 0}
	}
}

// trimLineEnd removes one trailing \n or \r\n. It also removes a lone \r if the dialect ends lines with it.
func (r *Reader) trimLineEnd(record []byte) []byte {
	if line, ended := bytes.CutSuffix(record, []byte{r.dialect.Newline()}); ended {
		return bytes.TrimSuffix(line, []byte{'\r'})
	}
	return record
}

// WithOneRecordPerFile returns a reader that treats each file as one record.
func (r *Reader) WithOneRecordPerFile() *Reader {
	clone := *r
	clone.isOneRecordPerFile = true
	return &clone
}

// isSingleRecordFile reports whether a whole file counts as one record. This is the case for a reader from
// WithOneRecordPerFile, for JSON documents, and for binary files that are read as lines.
func (r *Reader) isSingleRecordFile(ctx context.Context, s *workpb.Split) (bool, error) {
	if r.isOneRecordPerFile || r.input.IsJSONDocuments {
		return true, nil
	}
	if r.input.Format != pb.Format_FORMAT_LINES || !s.GetSource().GetUnit().IsBytes() {
		return false, nil
	}

	in, err := r.openerWithHeader(s)(ctx)
	if err != nil {
		return false, err
	}
	defer in.Close()
	start, err := io.ReadAll(io.LimitReader(in, binaryDetectionBytes))
	return bytes.IndexByte(start, 0) >= 0, err
}

// binaryDetectionBytes is how many bytes are searched for a NUL to recognize a binary file, as in git.
const binaryDetectionBytes = 8000

// visitFileAsRecord implements Each for a file that is a single record.
func (r *Reader) visitFileAsRecord(ctx context.Context, s *workpb.Split, maxPrefixBytes int, f func(Record) error) error {
	var in io.ReadCloser
	var err error
	if formats.Lookup(r.input.Format).IsText {
		in, err = r.openerWithHeader(s)(ctx)
	} else {
		in, err = openDecompressor(ctx, s.GetSource(), r.options)
	}
	if err != nil {
		return err
	}
	defer in.Close()

	start, err := io.ReadAll(io.LimitReader(in, int64(maxPrefixBytes)))
	if err != nil {
		return err
	}
	rest, err := io.Copy(io.Discard, in)
	if err != nil {
		return err
	}
	return f(Record{s.GetSource().GetPath(), 0, start, int64(len(start)) + rest})
}

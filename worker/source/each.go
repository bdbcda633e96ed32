package source

import (
	"bytes"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// Record is one of a source's, as its file has it; a row as JSON.
type Record struct {
	// File that it lies in; empty for records that the job itself has.
	File string
	// Offset is where it lies: in bytes of the file (decompressed), or in rows or records
	// where these are counted.
	Offset int64
	// Start is its first bytes, without what ends its line. It is valid until the next.
	Start []byte
	// Size is how many bytes it has in all.
	Size int64
}

// Each gives the records of splits one by one, of each at most so many bytes. It ends
// with the first error that f returns.
func (r *Reader) Each(ctx context.Context, splits []*pb.Split, most int, f func(Record) error) error {
	for i, part := range r.Parts(splits) {
		undivided, err := r.undivided(ctx, splits[i])
		switch {
		case err != nil:
		case undivided:
			err = r.eachFile(ctx, splits[i], most, f)
		case part.Open == nil:
			err = eachRow(ctx, part, most, f)
		default:
			err = r.eachText(ctx, splits[i], most, f)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eachRow gives rows as JSON.
func eachRow(ctx context.Context, part processor.Part, most int, f func(Record) error) error {
	at := part.Offset
	for batch, err := range part.Records(ctx) {
		if err != nil {
			return err
		}
		for row := range int(batch.NumRows()) {
			object := format.RowText(batch, row)
			if err := f(Record{part.Name, at, object[:min(len(object), most)], int64(len(object))}); err != nil {
				return err
			}
			at++
		}
	}
	return nil
}

// eachText gives the records of a split's text.
func (r *Reader) eachText(ctx context.Context, s *pb.Split, most int, f func(Record) error) error {
	in, start, err := format.Open(ctx, r.part(s))
	if err != nil {
		return err
	}
	defer in.Close()
	inline := start < 0
	if inline {
		start = s.GetFrom()
	}
	record := Record{File: s.GetSource().GetPath(), Offset: start}
	for records := newRecordReader(r.dialect, cancellable{ctx, in}); ; {
		text, ended, err := records.take(1)
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		next := record.Offset + record.Size + int64(len(text))
		if inline {
			next = record.Offset + 1
		}
		if ended > 0 {
			text = r.trimLineEnd(text)
		}
		record.Start = append(record.Start, text[:min(len(text), most-len(record.Start))]...)
		if record.Size += int64(len(text)); ended == 0 {
			continue
		}
		if err := f(record); err != nil {
			return err
		}
		record = Record{record.File, next, record.Start[:0], 0}
	}
}

// trimLineEnd removes one \n, \r\n or, where that ends lines, \r.
func (r *Reader) trimLineEnd(record []byte) []byte {
	if line, ended := bytes.CutSuffix(record, []byte{r.dialect.Newline()}); ended {
		return bytes.TrimSuffix(line, []byte{'\r'})
	}
	return record
}

// OfFiles is a reader for whom each file is one record, whatever is in it.
func (r *Reader) OfFiles() *Reader {
	whole := *r
	whole.files = true
	return &whole
}

// undivided says that a file is taken for one record: so it is meant, or only who reads
// the format knows where records end, or it is none of lines.
func (r *Reader) undivided(ctx context.Context, s *pb.Split) (bool, error) {
	if r.files || r.documents {
		return true, nil
	}
	if r.format != pb.Format_FORMAT_LINES || s.GetSource().GetUnit() > pb.Unit_UNIT_BYTES {
		return false, nil
	}
	in, err := r.withHead(s)(ctx)
	if err != nil {
		return false, err
	}
	defer in.Close()
	start, err := io.ReadAll(io.LimitReader(in, binaryStart))
	return bytes.IndexByte(start, 0) >= 0, err
}

// binaryStart is how much of a file is looked at for a byte that no text has, as git does.
const binaryStart = 8000

// eachFile gives a file as one record: its text where it has one, and else its bytes.
func (r *Reader) eachFile(ctx context.Context, s *pb.Split, most int, f func(Record) error) error {
	var in io.ReadCloser
	var err error
	if isText(r.format) {
		in, err = r.withHead(s)(ctx)
	} else {
		in, err = openCompressed(s.GetSource(), r.options)
	}
	if err != nil {
		return err
	}
	defer in.Close()
	start, err := io.ReadAll(io.LimitReader(in, int64(most)))
	if err != nil {
		return err
	}
	rest, err := io.Copy(io.Discard, in)
	if err != nil {
		return err
	}
	return f(Record{s.GetSource().GetPath(), 0, start, int64(len(start)) + rest})
}

package format

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

const (
	// batchBytes is about how much input makes one record batch, newlines included.
	batchBytes = 1 << 20
	// batchLines is the most lines in a record batch. Even an empty line takes memory for its
	// offset and its file's name.
	batchLines = 32 << 10
)

// LineColumns are the columns of text lines; `*` stands for the first.
func LineColumns() []*pb.Column { return lineColumns }

var lineColumns = []*pb.Column{{Name: "line", Type: "VARCHAR"}, {Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}

// lineSchema is that of lines without their file.
var lineSchema = arrow.NewSchema([]arrow.Field{
	{Name: "line", Type: arrow.BinaryTypes.String},
	{Name: "offset", Type: arrow.PrimitiveTypes.Int64},
}, nil)

// LineRecords reads a part's text as records with the columns line and offset, which is
// -1 where it says nothing. A line has at most limit bytes; one that isn't UTF-8 goes
// to skip. What was read is counted, in bytes, where count isn't nil.
func LineRecords(ctx context.Context, part processor.Part, limit int64, skip Skip, count func(records, bytes int64)) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		text, start, err := Open(ctx, part)
		if err != nil {
			yield(nil, err)
			return
		}
		defer text.Close()
		l := &liner{Lines: NewLines(text, max(start, 0), limit), file: part.Name, placed: start >= 0, skip: skip, room: batchBytes}
		if part.Bytes > 0 { // a small part is mostly done before so much memory is cleared
			l.room = min(l.room, int(part.Bytes))
		}
		for from, more := int64(-1), true; more && l.at > from; {
			from = l.at
			batch, err := l.batch()
			if err = cmp.Or(err, ctx.Err()); err != nil {
				yield(nil, err)
				return
			}
			if count != nil {
				count(batch.NumRows(), l.at-from)
			}
			more = batch.NumRows() == 0 || yield(batch, nil)
			batch.Release()
		}
	}
}

// liner makes record batches of lines.
type liner struct {
	*Lines
	file   string
	placed bool // offsets say something
	skip   Skip
	room   int // that the next batch probably needs, in bytes
	// the batch in the making, its lines next to each other as Arrow wants them
	text    []byte
	ends    []int32
	offsets []int64
}

// batch is the next lines; none at the end.
func (l *liner) batch() (arrow.RecordBatch, error) {
	spare := min(bufferSize, l.room)
	l.text, l.ends, l.offsets = make([]byte, 0, l.room+spare), make([]int32, 1, l.room/32+1), make([]int64, 0, l.room/32)
	for from := l.at; l.at-from < batchBytes && len(l.offsets) < batchLines; {
		if err := l.addWhole(); err != nil {
			return nil, err
		}
		if len(l.offsets) == batchLines || !l.Next() { // reads on
			break
		}
		if err := l.add(l.Bytes(), l.Offset(), false); err != nil {
			return nil, err
		}
	}
	if long, ok := errors.AsType[*TooLong](l.Err()); ok {
		return nil, long.In(l.file)
	}
	if len(l.text) > l.room { // it was compressed
		l.room = batchBytes
	}
	n := len(l.offsets)
	lines := array.NewData(arrow.BinaryTypes.String, n, []*memory.Buffer{nil, memory.NewBufferBytes(arrow.Int32Traits.CastToBytes(l.ends)), memory.NewBufferBytes(l.text)}, nil, 0, 0)
	places := array.NewData(arrow.PrimitiveTypes.Int64, n, []*memory.Buffer{nil, memory.NewBufferBytes(arrow.Int64Traits.CastToBytes(l.offsets))}, nil, 0, 0)
	return array.NewRecordBatch(lineSchema, []arrow.Array{array.MakeFromData(lines), array.MakeFromData(places)}, int64(n)), l.Err()
}

// addWhole adds the lines that were read already, whose encoding is checked at once.
func (l *liner) addWhole() (err error) {
	text, _ := l.in.Peek(l.in.Buffered())
	text = text[:bytes.LastIndexByte(text, '\n')+1]
	at := 0
	for valid := utf8.Valid(text); at < len(text) && len(l.offsets) < batchLines && err == nil; {
		n := bytes.IndexByte(text[at:], '\n')
		if int64(n) > l.limit {
			break // of which Next tells
		}
		err = l.add(dropCR(text[at:at+n]), l.at+int64(at), valid)
		at += n + 1
	}
	l.at += int64(at)
	_, _ = l.in.Discard(at)
	return err
}

func (l *liner) add(line []byte, offset int64, valid bool) error {
	if !l.placed {
		offset = -1
	}
	if !valid && !utf8.Valid(line) {
		return l.skip(NewBadRecord(l.file, offset, line, "invalid UTF-8"))
	}
	l.text = append(l.text, line...)
	l.ends, l.offsets = append(l.ends, int32(len(l.text))), append(l.offsets, offset)
	return nil
}

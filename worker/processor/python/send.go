package python

import (
	"io"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// sender gathers the records of a batch into blocks.
type sender struct {
	*talk
	to    io.Writer
	frame pickle // the block as far as it goes
	head  int    // the bytes of frame before the first record
	block block
	text  []byte // memory for reading lines
}

// begin begins a block of a file's records, all of which may use what kept keeps.
func (s *sender) begin(file string, kept pickle) {
	s.frame = append(s.frame[:0], make([]byte, headerBytes)...)
	s.frame = append(append(s.frame, 0x80, 4), kept...)
	s.frame = append(s.frame, ']', '(')
	s.head, s.block = len(s.frame), block{file: file}
}

// added counts a record that was added to the frame, and sends what is enough.
func (s *sender) added(offset, bytes int64) error {
	s.block.offsets = append(s.block.offsets, offset)
	s.block.bytes += bytes
	if int64(len(s.block.offsets)) < s.pace.Load() && len(s.frame) < blockBytes {
		return nil
	}
	return s.flush()
}

// flush sends the block, and begins another one like it.
func (s *sender) flush() error {
	switch {
	case s.enough.Load():
		return errEnough
	case len(s.block.offsets) == 0:
		return nil
	}
	s.mu.Lock()
	if len(s.blocks) == 0 {
		s.since = time.Now()
	}
	s.blocks = append(s.blocks, s.block)
	s.mu.Unlock()
	s.block = block{file: s.block.file, offsets: make([]int64, 0, len(s.block.offsets)), placed: s.block.placed}
	err := send(s.to, 'R', append(s.frame, 'e', '.'))
	s.frame = s.frame[:s.head]
	return err
}

// sendText writes the lines of a part, each as a str.
func (s *sender) sendText(part processor.Part) error {
	dialect, err := format.DialectOf(s.in)
	if err != nil {
		return err
	}
	if s.text == nil {
		s.text = make([]byte, 64<<10)
	}
	s.begin(part.Name, nil)
	for lines, err := range format.Blocks(s.ctx, part, dialect, func() []byte { return s.text }) {
		for err == nil && len(lines.Text) > 0 {
			size := dialect.End(lines.Text, true)
			err = s.line(reader.TrimLineEnd(lines.Text[:size]), lines.Offset)
			lines = lines.From(size)
		}
		if err != nil {
			return err
		}
	}
	return s.flush()
}

func (s *sender) line(line []byte, offset int64) error {
	if !utf8.Valid(line) {
		return s.attempt.Skip(format.NewBadRecord(s.block.file, offset, line, "the line isn't UTF-8"))
	}
	s.frame = s.frame.text(string(line))
	return s.added(offset, int64(len(line))+1)
}

// sendRows writes the records of a part, each as a dict.
func (s *sender) sendRows(part processor.Part) error {
	at := int64(-1)
	if part.Open == nil && part.Name != "" {
		at = part.Offset
	}
	for batch, err := range format.ToRecords(s.ctx, s.in, part, s.attempt.Skip) {
		if err == nil {
			err = s.rows(batch, part.Name, at)
		}
		if err != nil {
			return err
		}
		if at >= 0 {
			at += batch.NumRows()
		}
	}
	if s.attempt.Read != nil {
		s.attempt.Read(0, part.Bytes)
	}
	return nil
}

// rows writes the rows of a record batch, the first of which lies at a place in
// its file; -1 where that is unknown.
func (s *sender) rows(batch arrow.RecordBatch, file string, at int64) error {
	c := &columns{}
	row, err := c.row(batch)
	if err != nil {
		return processor.Fatal("%s can't be given the records: %v", s.called, err)
	}
	s.begin(file, c.prelude)
	s.block.placed, _ = batch.(processor.Placed)
	for i := range int(batch.NumRows()) {
		before := len(s.frame)
		s.frame = row(s.frame, i)
		offset := at
		if s.block.placed != nil || at >= 0 {
			offset = max(at, 0) + int64(i)
		}
		if c.fault != "" {
			file, offset := s.block.place(offset)
			err = s.attempt.Skip(format.NewBadRecord(file, offset, format.RowText(batch, i), c.fault))
			s.frame, c.fault = s.frame[:before], ""
		} else {
			err = s.added(offset, 0)
		}
		if err != nil {
			return err
		}
	}
	return s.flush()
}

// sendRecords writes the batch record by record.
func (t *talk) sendRecords(to io.Writer) error {
	s := &sender{talk: t, to: to}
	each := s.sendRows
	if t.in.Format == pb.Format_FORMAT_LINES {
		each = s.sendText
	}
	for _, part := range t.in.Parts {
		if err := each(part); err != nil {
			return err
		}
	}
	return nil
}

package python

import (
	"io"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// sender sends the records of a batch in blocks.
type sender struct {
	*talk
	to    io.Writer
	frame pickle // of the current block
	head  int    // the bytes of frame before the first record
	block block
}

// sendRecords sends lines as str, and other records as dict.
func (t *talk) sendRecords(to io.Writer) error {
	s := &sender{talk: t, to: to}
	if t.in.Format == pb.Format_FORMAT_LINES {
		return s.sendLines()
	}
	for rows, err := range format.PlacedRecords(t.ctx, t.attempt, t.in) {
		if err == nil {
			err = s.sendRows(rows)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// begin starts a block, whose records may use the values that the prelude memoizes.
func (s *sender) begin(prelude pickle, place func(key int64) (string, int64)) {
	s.frame = append(append(append(s.frame[:0], newFrame()...), prelude...), ']', '(')
	s.head, s.block = len(s.frame), block{place: place}
}

// added counts the last record of the frame, and sends the block if it is full.
func (s *sender) added(key, bytes int64) error {
	s.block.keys = append(s.block.keys, key)
	s.block.bytes += bytes
	if int64(len(s.block.keys)) < s.pace.Load() && len(s.frame) < blockBytes {
		return nil
	}
	return s.flush()
}

// flush sends the block, and starts another with the same prelude.
func (s *sender) flush() error {
	switch {
	case s.failed.Load():
		return errFailed
	case len(s.block.keys) == 0:
		return nil
	}
	s.mu.Lock()
	if len(s.blocks) == 0 {
		s.since = time.Now()
	}
	s.blocks = append(s.blocks, s.block)
	s.mu.Unlock()
	s.block = block{place: s.block.place, keys: make([]int64, 0, len(s.block.keys))}
	err := send(s.to, 'R', append(s.frame, 'e', '.'))
	s.frame = s.frame[:s.head]
	return err
}

func (s *sender) sendLines() error {
	dialect, err := format.DialectOf(s.in)
	if err != nil {
		return err
	}
	buffer := make([]byte, 64<<10)
	for _, part := range s.in.Parts {
		s.begin(nil, func(offset int64) (string, int64) { return part.Name, offset })
		for lines, err := range format.Blocks(s.ctx, part, dialect, func() []byte { return buffer }) {
			for err == nil && len(lines.Text) > 0 {
				size := dialect.End(lines.Text, true)
				err = s.addLine(part.Name, lines.Offset, reader.TrimLineEnd(lines.Text[:size]))
				lines = lines.From(size)
			}
			if err != nil {
				return err
			}
		}
		if err := s.flush(); err != nil {
			return err
		}
	}
	return nil
}

func (s *sender) addLine(file string, offset int64, line []byte) error {
	if !utf8.Valid(line) {
		return s.attempt.SkipUnread(format.NewBadRecord(file, offset, line, "the line isn't UTF-8"))
	}
	s.frame = s.frame.text(asString(line))
	return s.added(offset, int64(len(line))+1)
}

func (s *sender) sendRows(rows format.Rows) (err error) {
	c := &columns{}
	row := c.dict(rows.Schema().Fields(), rows.Column)
	if c.err != nil {
		return processor.Fatal("%s can't be given the records: %v", s.called, c.err)
	}
	s.begin(c.prelude, func(row int64) (string, int64) { return rows.Place(int(row)) })
	for i := range int(rows.NumRows()) {
		before := len(s.frame)
		if s.frame = row(s.frame, i); c.fault == "" {
			err = s.added(int64(i), 0)
		} else {
			err = s.attempt.SkipUnread(rows.Bad(i, c.fault))
			s.frame, c.fault = s.frame[:before], ""
		}
		if err != nil {
			return err
		}
	}
	return s.flush()
}

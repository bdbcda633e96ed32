package python

import (
	"cmp"
	"context"
	"iter"
	"math"
	"sort"
	"strings"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

const (
	// For a per-record function, a block ends when it has blockRecords records or blockBytes bytes.
	blockRecords, blockBytes = 16384, 256 << 10
	// sharedBlockBytes replaces blockBytes if hundreds of batches may run at once.
	sharedBlockBytes = 4 << 10
)

// eachBlock calls f for each block of the input. While f runs, the next block is prepared in the background.
func (t *talk) eachBlock(f func(*block) error) error {
	ctx, cancel := context.WithCancel(t.ctx)
	blocks := make(chan *block)
	c := cutter{function: t.function, ctx: ctx, attempt: t.attempt, in: leftUnread(t.in), inputs: t.options.GetInputs(),
		unwrapsLines: t.afterProgram, stateBy: t.options.GetStateBy(),
		emit: func(b *block) error {
			blocks <- b
			return context.Cause(ctx)
		}}
	var readErr error
	go func() {
		defer close(blocks)
		readErr = chain.Caught(c.cut)
	}()
	defer func() {
		cancel()
		for b := range blocks {
			b.release()
		}
	}()
	for {
		var b *block
		select {
		case b = <-blocks:
		// The next block isn't ready. Pass the results on now, so that they don't wait for a slow input.
		default:
			if err := t.passOn(); err != nil {
				return err
			}
			b = <-blocks
		}
		if b == nil {
			t.inputSchema = c.schema
			return readErr
		}
		err := f(b)
		b.release()
		if err != nil {
			return err
		}
	}
}

// cutter cuts an input into blocks. It runs ahead of the calls, so it doesn't count or skip any records itself.
type cutter struct {
	*function
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	emit    func(*block) error
	inputs  []string // the columns to pass to the function; nil for all
	stateBy []string // the columns of a record's key; nil unless the records go to a function with state
	// unwrapsLines means that a record whose only column is `line` is passed as a str.
	unwrapsLines bool

	next     block                  // collects the bad records and byte counts for the next block
	schema   *arrow.Schema          // the schema of the latest record batch; nil if there was none
	badLines []*processor.BadRecord // lines that the reader rejected, not yet assigned to a block
}

func (c *cutter) cut() error {
	if c.options.GetBatches() {
		return c.cutBatches()
	}
	return c.cutRecords()
}

// flush emits a block with the records.
func (c *cutter) flush(r records) error {
	b := c.next
	b.records = r
	c.next = block{}
	return c.emit(&b)
}

// rows reads the input as record batches.
func (c *cutter) rows() iter.Seq2[format.Rows, error] {
	all := format.PlacedRecords(c.ctx, &processor.Attempt{
		Read: func(_, bytes int64) { c.next.partBytes += bytes },
		Skip: func(bad *processor.BadRecord) error {
			c.badLines = append(c.badLines, format.NewBadRecord(bad.File, bad.Offset, bad.Record, bad.Reason))
			return nil
		},
	}, c.in)
	return func(yield func(format.Rows, error) bool) {
		all(func(rows format.Rows, err error) bool {
			if err == nil {
				c.schema = rows.Schema()
				rows.RecordBatch, err = c.prepare(rows.RecordBatch)
			}
			return yield(rows, err)
		})
	}
}

// cutRecords cuts the input into blocks for a per-record function. It pickles lines as str, and other records as
// dict.
func (c *cutter) cutRecords() error {
	if c.in.Format == pb.Format_FORMAT_LINES {
		for _, part := range c.in.Parts {
			if err := c.cutLines(part); err != nil {
				return err
			}
		}
		return nil
	}
	for rows, err := range c.rows() {
		if err == nil {
			err = c.cutRows(rows)
		}
		if err != nil {
			return err
		}
	}
	// Flush an empty block, so that the bytes of the last part are counted.
	return c.flush(newPickled(nil, format.Rows{}, 0))
}

// isFull reports whether the block must end. A bad record ends the block, because that record may fail the job.
func (c *cutter) isFull(p *pickled) bool {
	return p.len() >= blockRecords || len(p.data)-p.starts[0] >= c.blockBytes || len(c.next.unfit) > 0
}

func (c *cutter) cutLines(part processor.Part) error {
	dialect, err := format.DialectOf(c.in)
	if err != nil {
		return err
	}
	size := int64(c.blockBytes / 4)
	if part.Bytes > 0 && !part.Compressed {
		// Allow some extra room, because the last line may extend beyond the part.
		size = min(size, part.Bytes+512)
	}
	buffer := make([]byte, size)
	file := format.Rows{File: part.Name}
	p := newPickled(nil, file, 0)
	for lines, err := range format.Blocks(c.ctx, part, dialect, func() []byte { return buffer }) {
		for err == nil && len(lines.Text) > 0 {
			if text, offset := lines.Next(dialect); utf8.Valid(text) {
				p.data = p.data.text(asString(text))
				p.starts = append(p.starts, len(p.data))
				p.lines = append(p.lines, line{offset, int64(len(text))})
			} else {
				c.next.unfit = []unfit{{format.NewBadRecord(part.Name, offset, text, "the line isn't UTF-8"), p.len()}}
			}
			if c.isFull(p) {
				err = c.flush(p)
				p = newPickled(nil, file, 0)
			}
		}
		if err != nil {
			return err
		}
	}
	return c.flush(p)
}

func (c *cutter) cutRows(rows format.Rows) error {
	columns := &columns{report: c.attempt.Note}
	given := onlyInputs(rows, c.inputs)
	defer given.Release()
	row := columns.record(given)
	if c.unwrapsLines && rows.NumCols() == 1 && rows.ColumnName(0) == "line" {
		row = columns.item(rows.Schema().Field(0), rows.Column(0))
	}
	if columns.err != nil {
		return processor.Fatal("%s can't be given the records: %v", c.called, columns.err)
	}
	keys, err := keysOf(rows, c.stateBy)
	if err != nil {
		return processor.Fatal("%s can't be given the records: %v", c.called, err)
	}
	for i, n := 0, int(rows.NumRows()); i < n; {
		p := newPickled(columns.prelude, rows, i)
		for ; i < n && !c.isFull(p); i++ {
			p.data = row(p.data, i)
			if keys != nil && keys[i] == "" {
				columns.fault = "the record lacks a column of its key, " + strings.Join(c.stateBy, ", ")
			}
			if columns.fault == "" {
				p.starts = append(p.starts, len(p.data))
				if keys != nil {
					c.next.keys = append(c.next.keys, keys[i])
				}
			} else {
				c.next.unfit = []unfit{{rows.Bad(i, columns.fault), p.len()}}
				columns.fault = ""
			}
		}
		if err := c.flush(p); err != nil {
			return err
		}
	}
	return nil
}

// cutBatches cuts the input into blocks for a batch function, one block for each call.
func (c *cutter) cutBatches() error {
	size := cmp.Or(int(jobspec.CallRecords(c.options)), math.MaxInt)
	s := &spans{function: c.function, attempt: c.attempt, in: c.in}
	for rows, err := range c.rows() {
		if err == nil {
			s.schema = rows.Schema()
		}
		for from := 0; err == nil && from < int(rows.NumRows()); {
			part := span{rows, from, min(int(rows.NumRows())-from, size-s.count)}
			c.placeBadLines(part, s.count)
			rows.Retain()
			s.all = append(s.all, part)
			s.count += part.count
			from += part.count
			if s.count == size {
				err = c.flushSpans(s)
				s = &spans{function: c.function, attempt: c.attempt, in: c.in, schema: rows.Schema()}
			}
		}
		if err != nil {
			s.release()
			return err
		}
	}
	for _, bad := range c.badLines {
		c.next.unfit = append(c.next.unfit, unfit{bad, s.count})
	}
	if s.schema == nil && c.in.Format == pb.Format_FORMAT_LINES {
		s.schema = format.SchemaOf(format.LineColumns())
	} else if s.schema == nil {
		s.schema = format.SchemaOf(c.in.Columns)
	}
	return c.flushSpans(s)
}

func (c *cutter) flushSpans(s *spans) error {
	if err := s.unite(); err != nil {
		s.release()
		return err
	}
	return c.flush(s)
}

// placeBadLines assigns bad lines to the next block. It takes those bad lines that come before the last row of
// `part` in the input. The `first` argument is the index in the block at which `part` starts.
func (c *cutter) placeBadLines(part span, first int) {
	for ; len(c.badLines) > 0; c.badLines = c.badLines[1:] {
		bad := c.badLines[0]
		before := sort.Search(part.count, func(i int) bool {
			file, offset := part.Place(part.from + i)
			return file != bad.File || offset >= bad.Offset
		})
		if before == part.count {
			return
		}
		c.next.unfit = append(c.next.unfit, unfit{bad, first + before})
	}
}

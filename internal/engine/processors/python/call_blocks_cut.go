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
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// This file cuts a batch's input into blocks (see call_blocks.go). A goroutine reads and converts the input one block
// ahead of the calls, so that Python doesn't wait for it. For a per-record function, a block is limited by its number
// of records and bytes. For a batch function, a block is the argument of one call, or several small groups.

const (
	// For a per-record function, a block ends when it has maxBlockRecords records or defaultBlockBytes bytes.
	maxBlockRecords, defaultBlockBytes = 16384, 256 << 10
	// sharedProcessBlockBytes replaces defaultBlockBytes if hundreds of batches may run at once.
	sharedProcessBlockBytes = 4 << 10
)

// forEachBlock calls f for each block of the input. While f runs, the next block is prepared in the background.
func (s *callSession) forEachBlock(f func(*recordBlock) error) error {
	ctx, cancel := context.WithCancel(s.ctx)
	blocks := make(chan *recordBlock)
	c := blockCutter{
		functionStep:         s.functionStep,
		ctx:                  ctx,
		attempt:              s.attempt,
		in:                   withLazyContent(s.in),
		inputColumns:         s.options.GetInputs(),
		passesLinesAsStrings: s.readsProgramOutput,
		stateKeyColumns:      s.options.GetStateBy(),
		emitBlock: func(b *recordBlock) error {
			blocks <- b
			return context.Cause(ctx)
		},
	}

	// The cutter's goroutine owns readErr and c until it closes the channel. On an early return, draining the channel
	// unblocks the goroutine and waits for it.
	var readErr error
	go func() {
		defer close(blocks)
		readErr = chain.CatchPanic(c.cutInput)
	}()
	defer func() {
		cancel()
		for b := range blocks {
			b.release()
		}
	}()

	for {
		var b *recordBlock
		select {
		case b = <-blocks:
		// The next block isn't ready. Pass the results on now, so that they don't wait for a slow input.
		default:
			if err := s.flushResults(); err != nil {
				return err
			}
			b = <-blocks
		}
		if b == nil {
			s.inputSchema = c.latestSchema
			return readErr
		}

		err := f(b)
		b.release()
		if err != nil {
			return err
		}
	}
}

// blockCutter cuts an input into blocks. It runs ahead of the calls, so it doesn't count or skip any records itself.
type blockCutter struct {
	*functionStep
	ctx             context.Context
	attempt         *processor.Attempt
	in              processor.Input
	emitBlock       func(*recordBlock) error
	inputColumns    []string // the columns to pass to the function; nil for all
	stateKeyColumns []string // the columns of a record's key; nil unless the records go to a function with state
	// passesLinesAsStrings means that a record whose only column is `line` is passed as a str.
	passesLinesAsStrings bool

	pendingBlock recordBlock            // collects the bad records and byte counts for the next block
	latestSchema *arrow.Schema          // the schema of the latest record batch; nil if there was none
	badLines     []*processor.BadRecord // lines that the reader rejected, not yet assigned to a block
}

func (c *blockCutter) cutInput() error {
	// A deployed function over batches receives a list of records, so its lines need not become Arrow.
	takesListOfLines := c.deployed != nil && c.in.Format == pb.Format_FORMAT_LINES
	if c.options.GetBatches() && !takesListOfLines {
		return c.cutForBatchFunction()
	}
	return c.cutForRecordFunction()
}

// flushBlock emits a block with the given records, and with the bad records and byte counts collected since the last
// block.
func (c *blockCutter) flushBlock(r recordList) error {
	b := c.pendingBlock
	b.recordList = r
	c.pendingBlock = recordBlock{}
	return c.emitBlock(&b)
}

// readRecordBatches reads the input as record batches.
func (c *blockCutter) readRecordBatches() iter.Seq2[format.PositionedBatch, error] {
	all := format.ReadPositionedBatches(c.ctx, &processor.Attempt{
		ReportRead: func(_, bytes int64) { c.pendingBlock.inputBytes += bytes },
		SkipBadRecord: func(bad *processor.BadRecord) error {
			c.badLines = append(c.badLines, format.NewBadRecord(bad.File, bad.Offset, bad.Record, bad.Reason))
			return nil
		},
	}, c.in)
	return func(yield func(format.PositionedBatch, error) bool) {
		all(func(rows format.PositionedBatch, err error) bool {
			if err != nil {
				return yield(rows, err)
			}
			c.latestSchema = rows.Schema()
			rows.RecordBatch, err = c.maybePreloadContent(rows.RecordBatch)
			return yield(rows, err)
		})
	}
}

// cutForRecordFunction cuts the input into blocks for a per-record function. It pickles lines as str, and other records
// as dict.
func (c *blockCutter) cutForRecordFunction() error {
	if c.in.Format == pb.Format_FORMAT_LINES {
		for _, part := range c.in.Parts {
			if err := c.cutLines(part); err != nil {
				return err
			}
		}
		return nil
	}
	for rows, err := range c.readRecordBatches() {
		if err != nil {
			return err
		}
		if err := c.cutRows(rows); err != nil {
			return err
		}
	}
	// Flush an empty block, so that the bytes of the last part are counted.
	return c.flushBlock(newPickledRecords(nil, format.PositionedBatch{}, 0))
}

// isBlockFull reports whether the block must end. A bad record ends the block, because that record may fail the job.
func (c *blockCutter) isBlockFull(p *pickledRecords) bool {
	maxRecords := maxBlockRecords
	if c.deployed != nil && c.deployed.CallSize > 0 {
		maxRecords = c.deployed.CallSize
	}
	return p.len() >= maxRecords || len(p.data)-p.recordOffsets[0] >= c.maxBlockBytes || len(c.pendingBlock.badRecords) > 0
}

// cutLines cuts one part of a text input into blocks. It pickles the lines directly, without converting them to Arrow.
func (c *blockCutter) cutLines(part processor.Part) error {
	dialect, err := format.InputDialect(c.in)
	if err != nil {
		return err
	}

	size := int64(c.maxBlockBytes / 4)
	if part.EstimatedBytes > 0 && !part.IsCompressed {
		// Allow some extra room, because the last line may extend beyond the part.
		size = min(size, part.EstimatedBytes+512)
	}
	buffer := make([]byte, size)

	takesBytes := c.deployed != nil && c.deployed.signature.itemEncoding == callspec.Bytes
	file := format.PositionedBatch{File: part.Name}
	records := newPickledRecords(nil, file, 0)
	for lines, err := range format.ReadTextBlocks(c.ctx, part, dialect, func() []byte { return buffer }) {
		if err != nil {
			return err
		}
		for len(lines.Text) > 0 {
			if text, offset := lines.PopRecord(dialect); takesBytes || utf8.Valid(text) {
				if takesBytes {
					records.data = append(records.data.appendBytesHeader(len(text)), text...)
				} else {
					records.data = records.data.appendString(unsafeString(text))
				}
				records.recordOffsets = append(records.recordOffsets, len(records.data))
				records.lineRanges = append(records.lineRanges, lineRange{offset, int64(len(text))})
			} else {
				bad := format.NewBadRecord(part.Name, offset, text, "the line isn't UTF-8")
				c.pendingBlock.badRecords = []unsendableRecord{{bad, records.len()}}
			}
			if c.isBlockFull(records) {
				if err := c.flushBlock(records); err != nil {
					return err
				}
				records = newPickledRecords(nil, file, 0)
			}
		}
	}
	return c.flushBlock(records)
}

// argumentAppender returns the appender that pickles each row as a function's argument. See blockCutter for
// passesLinesAsStrings.
func (vp *valuePickler) argumentAppender(rows arrow.RecordBatch, passesLinesAsStrings bool) pickleAppender {
	if passesLinesAsStrings && rows.NumCols() == 1 && rows.ColumnName(0) == "line" {
		return vp.nullableAppender(rows.Schema().Field(0), rows.Column(0))
	}
	return vp.recordAppender(rows)
}

// cutRows pickles the rows of one record batch, and emits them as one or more blocks.
func (c *blockCutter) cutRows(rows format.PositionedBatch) error {
	pickler := &valuePickler{reportNote: c.attempt.EmitNote}
	inputs := selectInputColumns(rows, c.inputColumns)
	defer inputs.Release()
	appendRow := pickler.argumentAppender(inputs, c.passesLinesAsStrings && rows.NumCols() == 1)
	if pickler.unsupportedTypeErr != nil {
		return processor.Fatal("%s can't be given the records: %v", c.displayName, pickler.unsupportedTypeErr)
	}

	keys, err := computeStateKeys(rows, c.stateKeyColumns)
	if err != nil {
		return processor.Fatal("%s can't be given the records: %v", c.displayName, err)
	}

	for i, n := 0, int(rows.NumRows()); i < n; {
		p := newPickledRecords(pickler.memoPrelude, rows, i)
		for ; i < n && !c.isBlockFull(p); i++ {
			// The appender sets badValueReason if Python can't represent a value of the row. The bytes of that row are
			// never sent, because it gets no offset and ends the block.
			p.data = appendRow(p.data, i)
			if keys != nil && keys[i] == "" {
				pickler.badValueReason = "the record lacks a column of its key, " + strings.Join(c.stateKeyColumns, ", ")
			}
			if pickler.badValueReason == "" {
				p.recordOffsets = append(p.recordOffsets, len(p.data))
				if keys != nil {
					c.pendingBlock.stateKeys = append(c.pendingBlock.stateKeys, keys[i])
				}
			} else {
				c.pendingBlock.badRecords = []unsendableRecord{{rows.ToBadRecord(i, pickler.badValueReason), p.len()}}
				pickler.badValueReason = ""
			}
		}
		if err := c.flushBlock(p); err != nil {
			return err
		}
	}
	return nil
}

// cutForBatchFunction cuts the input into blocks for a batch function, one block for each call or for several groups.
func (c *blockCutter) cutForBatchFunction() error {
	size := cmp.Or(int(jobspec.RecordsPerCall(c.options)), math.MaxInt)
	arg := &batchArgument{function: c.functionStep, attempt: c.attempt, input: c.in}

	for rows, err := range c.readRecordBatches() {
		if err != nil {
			arg.release()
			return err
		}
		arg.schema = rows.Schema()

		// A record batch may complete one argument, and continue into further ones.
		for from := 0; from < int(rows.NumRows()); {
			if c.takesGroups() {
				size = c.groupsPerBlock(rows, from)
			}
			span := rowSpan{rows, from, min(int(rows.NumRows())-from, size-arg.rowCount)}
			c.assignBadLinesToBlock(span, arg.rowCount)
			rows.Retain()
			arg.spans = append(arg.spans, span)
			arg.rowCount += span.rowCount
			from += span.rowCount
			if arg.rowCount == size {
				if err := c.unifyAndFlushBlock(arg); err != nil {
					return err
				}
				arg = &batchArgument{function: c.functionStep, attempt: c.attempt, input: c.in, schema: rows.Schema()}
			}
		}
	}

	// The last block is emitted even if it is empty, because it carries the remaining bad lines and byte counts.
	for _, bad := range c.badLines {
		c.pendingBlock.badRecords = append(c.pendingBlock.badRecords, unsendableRecord{bad, arg.rowCount})
	}
	if arg.schema == nil && c.in.Format == pb.Format_FORMAT_LINES {
		arg.schema = format.ToArrowSchema(format.LineColumns())
	} else if arg.schema == nil {
		arg.schema = format.ToArrowSchema(c.in.Columns)
	}
	return c.unifyAndFlushBlock(arg)
}

func (c *blockCutter) unifyAndFlushBlock(arg *batchArgument) error {
	if err := arg.unifySchemas(); err != nil {
		arg.release()
		return err
	}
	return c.flushBlock(arg)
}

// assignBadLinesToBlock moves the bad lines that precede the span's last row in the input to the pending block. The
// span starts at firstIndex in that block.
func (c *blockCutter) assignBadLinesToBlock(span rowSpan, firstIndex int) {
	for ; len(c.badLines) > 0; c.badLines = c.badLines[1:] {
		bad := c.badLines[0]
		before := sort.Search(span.rowCount, func(i int) bool {
			file, offset := span.LocateRow(span.firstRow + i)
			return file != bad.File || offset >= bad.Offset
		})
		if before == span.rowCount {
			return
		}
		c.pendingBlock.badRecords = append(c.pendingBlock.badRecords, unsendableRecord{bad, firstIndex + before})
	}
}

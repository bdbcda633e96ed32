package python

import (
	"bytes"
	"context"
	"io"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

// A block is a run of consecutive input records that has been prepared for Python (call_blocks_cut.go cuts the input
// into blocks). One request covers a range of one block. The records are stored in one of two ways:
//
//   - pickledRecords, for a per-record function, are pickled once, and each request copies a range of the bytes.
//   - batchArgument, for a batch function, keeps the Arrow data, and each request converts a range of the rows.
//
// Records finish in input order, so the index firstUnfinished describes a block's progress. Records that can't be sent
// to Python have no index. They are listed in badRecords, and are skipped when the progress reaches them.

// recordBlock holds consecutive input records, and the state of their calls.
type recordBlock struct {
	recordList
	stateKeys       []string           // the key of each record, for a function with state
	badRecords      []unsendableRecord // the block's bad records, in input order
	inputBytes      int64              // input bytes that count as read once the block is finished
	firstUnfinished int                // the first record that is not finished
	// repeatedCallsEnd is the end of the records for which the function may have been called already. Calls for
	// unfinished records before this index are reported as repeats.
	repeatedCallsEnd int
}

// summarizeRecord describes a record whose call is slow. It omits arrays, because formatting them may take longer than
// the call.
func (b *recordBlock) summarizeRecord(i int) *processor.BadRecord {
	isArray := func(f arrow.Field) bool { return listElementType(f.Type) != nil && becomesNumpyArray(f) }
	hasArrays := func(f arrow.Field) bool { return format.AnyNestedField(f, isArray) }
	if b.recordSchema() == nil || !slices.ContainsFunc(b.recordSchema().Fields(), hasArrays) {
		return b.toBadRecord(i, "")
	}
	names := []string{""} // an empty list would select all columns
	for _, f := range slices.DeleteFunc(b.recordSchema().Fields(), hasArrays) {
		names = append(names, f.Name)
	}
	row := b.sliceRecords(i, i+1)
	rest := selectInputColumns(row[0], names)
	defer releaseBatches(append(row, rest))
	file, offset := b.recordPosition(i)
	return format.NewBadRecord(file, offset, format.FormatRowAsJSON(rest, 0), "")
}

// maskedColumnsPerCall returns the maskedColumnNames of each call for the block's unfinished records up to end. It
// returns nil if no call has any.
func (b *recordBlock) maskedColumnsPerCall(end int) (calls [][]string) {
	arg, ok := b.recordList.(*batchArgument)
	if !ok || arg.function.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY {
		return nil
	}
	switch all := arg.maskedColumnNames(b.firstUnfinished, end); {
	case all == nil:
		return nil
	case arg.function.callsOncePerRequest():
		return [][]string{all}
	}
	for i := b.firstUnfinished; i < end; i++ {
		calls = append(calls, arg.maskedColumnNames(i, i+1))
	}
	return calls
}

// maskedColumnNames returns the names of the columns that a batch function receives as masked numpy arrays. These are
// the integer and boolean columns that contain NULLs. The array holds a masked 0 for each NULL.
func (arg *batchArgument) maskedColumnNames(from, end int) (names []string) {
	batches := arg.sliceArguments(from, end)
	defer releaseBatches(batches)
	for _, batch := range batches {
		for i, column := range batch.Columns() {
			if id := column.DataType().ID(); (arrow.IsInteger(id) || id == arrow.BOOL) && column.NullN() > 0 {
				names = append(names, batch.ColumnName(i))
			}
		}
	}
	return names
}

// unsendableRecord is a bad record that can't be sent to the function.
type unsendableRecord struct {
	*processor.BadRecord
	nextGoodIndex int // the index of the next good record
}

// recordList is a list of records for the Python process. Any range [from, end) of the list can be sent any number of
// times. A retry therefore gets the original record, even if the failed call modified its argument.
type recordList interface {
	len() int
	// writeRequest writes the request that calls the function for the records [from, end). The argument states is nil,
	// except for a function with state.
	writeRequest(to io.Writer, request uint32, from, end int, states pickle) error
	// inputByteCount returns how many input bytes the records [from, end) take up, or 0 if that is unknown.
	inputByteCount(from, end int) int64
	recordPosition(i int) (file string, offset int64)
	toBadRecord(i int, reason string) *processor.BadRecord
	// encodeArgument returns a record in the form that pb.PythonCall stores.
	encodeArgument(ctx context.Context, i int) []byte
	// unreadFiles returns the files among the records [from, end) whose content is read only if the call requests it.
	// It returns either all files of the range or none.
	unreadFiles(from, end int) []*processor.LazyFileRecord
	// recordSchema returns the records' schema, or nil if the records are lines.
	recordSchema() *arrow.Schema
	// sliceRecords returns the records [from, end) as Arrow record batches. The caller releases the batches.
	sliceRecords(from, end int) []arrow.RecordBatch
	release()
}

// pickledRecords holds the pickled records for a function that takes one record at a time. The records are either lines
// of text, or consecutive rows of a record batch.
type pickledRecords struct {
	data          pickle                 // the opcodes that open a list, followed by the records
	recordOffsets []int                  // the offset of each record in data, and the end of the last record
	rows          format.PositionedBatch // for lines, only File is set
	firstRow      int
	lineRanges    []lineRange
}

// lineRange is the offset and length of a line in its file, in bytes.
type lineRange struct{ offset, length int64 }

var pickledRecordsPool = sync.Pool{New: func() any { return new(pickledRecords) }}

// newPickledRecords returns an empty list of records. The prelude comes first in the pickle, so the records can refer
// to the values that it memoizes.
func newPickledRecords(prelude pickle, rows format.PositionedBatch, firstRow int) *pickledRecords {
	p := pickledRecordsPool.Get().(*pickledRecords)
	p.data = append(append(append(p.data[:0], newPickle()...), prelude...), opEmptyList, opMark)
	p.recordOffsets = append(p.recordOffsets[:0], len(p.data))
	p.lineRanges = p.lineRanges[:0]
	p.rows = rows
	p.firstRow = firstRow
	if !p.isLines() {
		rows.Retain()
	}
	return p
}

func (p *pickledRecords) isLines() bool { return p.rows.RecordBatch == nil }
func (p *pickledRecords) len() int      { return len(p.recordOffsets) - 1 }

func (p *pickledRecords) recordSchema() *arrow.Schema {
	if p.isLines() {
		return nil
	}
	return p.rows.Schema()
}

// recordsPerPickle is how many records Python unpickles at once. It is small enough for the resulting objects to fit
// into the CPU's cache.
const recordsPerPickle = 128

// writeRequest writes a frameCallPerRecord. Its content is a pickled list of bytes objects, each of which is itself a
// pickled list of up to recordsPerPickle records. The states, if any, are the outer list's last item.
func (p *pickledRecords) writeRequest(to io.Writer, request uint32, from, end int, states pickle) error {
	head := p.data[:p.recordOffsets[0]]
	tail := []byte{opAppends, opStop}
	parts := [][]byte{append(newPickle(), opEmptyList, opMark)}
	for ; from < end; from += recordsPerPickle {
		group := p.data[p.recordOffsets[from]:p.recordOffsets[min(from+recordsPerPickle, end)]]
		if p.unreadFiles(from, end) != nil {
			group = wrapLazyContent(group, request)
		}
		parts = append(parts, pickle{}.appendBytesHeader(len(head)+len(group)+len(tail)), head, group, tail)
	}
	return writeFrame(to, frameCallPerRecord, request, append(parts, states, tail)...)
}

func (p *pickledRecords) inputByteCount(from, end int) (n int64) {
	if p.isLines() {
		for _, l := range p.lineRanges[from:end] {
			n += l.length + 1 // with the line break
		}
	}
	return n
}

func (p *pickledRecords) recordPosition(i int) (string, int64) {
	if p.isLines() {
		return p.rows.File, p.lineRanges[i].offset
	}
	return p.rows.LocateRow(p.firstRow + i)
}

// lineText returns a line's text, which is at the end of the line's pickle.
func (p *pickledRecords) lineText(i int) []byte {
	return p.data[p.recordOffsets[i+1]-int(p.lineRanges[i].length) : p.recordOffsets[i+1]]
}

func (p *pickledRecords) toBadRecord(i int, reason string) *processor.BadRecord {
	if p.isLines() {
		return format.NewBadRecord(p.rows.File, p.lineRanges[i].offset, p.lineText(i), reason)
	}
	return rowToBadRecord(p.rows, p.firstRow+i, reason)
}

func (p *pickledRecords) unreadFiles(_, _ int) []*processor.LazyFileRecord {
	if file, ok := p.rows.RecordBatch.(*processor.LazyFileRecord); ok {
		return []*processor.LazyFileRecord{file}
	}
	return nil
}

func (p *pickledRecords) encodeArgument(ctx context.Context, i int) []byte {
	if files := p.unreadFiles(i, i+1); files != nil {
		pickler := &valuePickler{}
		whole := readFileIfSmall(ctx, files[0])
		if whole == nil {
			return nil
		}
		record := pickler.recordAppender(whole)(pickle{opEmptyList}, 0)
		return slices.Concat(newPickle(), pickler.memoPrelude, record, pickle{opAppend, opStop})
	}
	return slices.Concat(p.data[:p.recordOffsets[0]], p.data[p.recordOffsets[i]:p.recordOffsets[i+1]], pickle{opAppends, opStop})
}

func (p *pickledRecords) release() {
	if !p.isLines() {
		p.rows.Release()
	}
	p.rows = format.PositionedBatch{}
	// Don't keep a buffer that a huge record has enlarged.
	if cap(p.data) <= 2*defaultBlockBytes {
		pickledRecordsPool.Put(p)
	}
}

// batchArgument holds the records for one call of a function that takes batches, or the groups for several calls.
type batchArgument struct {
	function *functionStep
	attempt  *processor.Attempt
	input    processor.Input
	schema   *arrow.Schema
	spans    []rowSpan
	rowCount int
}

// rowSpan is the rows [firstRow, firstRow+rowCount) of a record batch.
type rowSpan struct {
	format.PositionedBatch
	firstRow, rowCount int
}

func (arg *batchArgument) len() int                      { return arg.rowCount }
func (arg *batchArgument) inputByteCount(_, _ int) int64 { return 0 }

// writeRequest writes an empty frameCallWithBatch, and then the argument. A single group is also sent in this way,
// because it may be too large to copy into a frame.
func (arg *batchArgument) writeRequest(to io.Writer, request uint32, from, end int, _ pickle) error {
	if arg.function.deployed != nil {
		return arg.writeRecordsRequest(to, request, from, end)
	}
	if arg.function.takesGroups() && end-from > 1 {
		return arg.writeGroupsRequest(to, request, from, end)
	}
	if err := writeFrame(to, frameCallWithBatch, request); err != nil {
		return err
	}
	return arg.writeArgument(to, request, from, end)
}

// writeArgument writes the records [from, end) in the function's batch format.
func (arg *batchArgument) writeArgument(to io.Writer, request uint32, from, end int) error {
	batchFormat := jobspec.EnumShortName(arg.function.options.GetFormat())
	if !slices.Contains([]string{"numpy", "pandas", "polars"}, batchFormat) {
		return arg.writeArrowStream(to, from, end)
	}
	pickler := &batchPickler{valuePickler: valuePickler{reportNote: arg.attempt.EmitNote}}
	batches := arg.sliceArguments(from, end)
	defer releaseBatches(batches)
	value := pickler.pickleBatches(batchFormat, batches)
	if pickler.unsupportedTypeErr != nil {
		return processor.Fatal("%s can't be given the records: %v", arg.function.displayName, pickler.unsupportedTypeErr)
	}
	if batchFormat == "numpy" && arg.unreadFiles(from, end) != nil {
		value = wrapLazyContent(value, request)
	}
	return pickler.writeMessage(to, value)
}

func (arg *batchArgument) unreadFiles(from, end int) (files []*processor.LazyFileRecord) {
	for i := from; i < min(end, len(arg.spans)); i++ { // each file is a span
		if file, ok := arg.spans[i].RecordBatch.(*processor.LazyFileRecord); ok {
			files = append(files, file)
		}
	}
	return files
}

func (arg *batchArgument) encodeArgument(ctx context.Context, i int) []byte {
	if files := arg.unreadFiles(i, i+1); files != nil {
		one, whole := *arg, readFileIfSmall(ctx, files[0])
		if whole == nil {
			return nil
		}
		one.spans = []rowSpan{{format.PositionedBatch{RecordBatch: whole}, 0, 1}}
		return one.encodeArgument(ctx, 0)
	}
	var stream bytes.Buffer
	if arg.writeArrowStream(&stream, i, i+1) != nil {
		return nil
	}
	return stream.Bytes()
}

func (arg *batchArgument) writeArrowStream(to io.Writer, from, end int) error {
	batches := arg.sliceArguments(from, end)
	defer releaseBatches(batches)
	stream := command.NewArrowWriter(arg.attempt, arg.input, batches[0].Schema(), to)
	for _, batch := range batches {
		if err := stream.Write(batch); err != nil {
			return err
		}
	}
	return stream.Close()
}

// sliceRecords returns the records [from, end) as one or more record batches. The caller releases the batches.
func (arg *batchArgument) sliceRecords(from, end int) (batches []arrow.RecordBatch) {
	if from == end {
		return []arrow.RecordBatch{processor.NewEmptyBatch(arg.schema)}
	}

	// In each iteration, from and end are relative to the start of the span.
	for _, span := range arg.spans {
		if first, last := max(from, 0), min(end, span.rowCount); first < last {
			batches = append(batches, span.NewSlice(int64(span.firstRow+first), int64(span.firstRow+last)))
		}
		from -= span.rowCount
		end -= span.rowCount
	}
	return batches
}

// locateRow returns the record batch and the row of a record.
func (arg *batchArgument) locateRow(i int) (format.PositionedBatch, int) {
	rest := arg.spans
	for ; i >= rest[0].rowCount; rest = rest[1:] {
		i -= rest[0].rowCount
	}
	return rest[0].PositionedBatch, rest[0].firstRow + i
}

func (arg *batchArgument) recordPosition(i int) (string, int64) {
	rows, row := arg.locateRow(i)
	return rows.LocateRow(row)
}

func (arg *batchArgument) toBadRecord(i int, reason string) *processor.BadRecord {
	rows, row := arg.locateRow(i)
	bad := rowToBadRecord(rows, row, reason)
	if arg.input.Format == pb.Format_FORMAT_LINES {
		bad.Record = []byte(rows.Column(0).ValueStr(row))
	}
	return bad
}

func (arg *batchArgument) release() {
	for _, span := range arg.spans {
		span.Release()
	}
}

package format

import (
	"math"

	"github.com/apache/arrow-go/v18/arrow/ipc"
	flatbuffers "github.com/google/flatbuffers/go"
)

// This file validates the counts and lengths in Arrow's metadata before the Arrow library sees them, because that
// library allocates whatever sizes its input declares. The metadata is a flatbuffer: a tree of tables whose fields are
// found by number, and which refer to each other by offsets. The checker walks that tree without decoding it.
//
// Like the flatbuffers package, the code panics on malformed data, so callers must defer recoverMalformed.

// Field numbers in Arrow's Message.fbs, Schema.fbs and File.fbs.
const (
	fbMessageType, fbMessageHeader, fbMessageMetadata     = 1, 2, 4
	fbMessageBodyLength                                   = 3
	fbSchemaEndianness, fbSchemaFields, fbSchemaMetadata  = 0, 1, 2
	fbFieldName, fbFieldChildren, fbFieldMetadata         = 0, 5, 6
	fbPairKey, fbPairValue                                = 0, 1
	fbBatchLength, fbBatchNodes, fbBatchVariadicCounts    = 0, 1, 4
	fbFieldType, fbFieldDictionary                        = 2, 4
	fbDictionaryID, fbDictionaryData                      = 0, 1
	fbFooterSchema, fbFooterDictionaries, fbFooterBatches = 1, 2, 3
)

// Members of the union Type in Schema.fbs.
const fbRunEndEncoded, fbBinaryView, fbStringView, fbListView, fbLargeListView = 22, 23, 24, 25, 26

// maxArrowDepth is the deepest nesting of types that the Arrow library reads.
const maxArrowDepth = 64

// flatbufferTable is a table in a flatbuffer.
type flatbufferTable struct {
	flatbuffers.Table
	// decodeBudgetBytes is how many bytes the decoded tables may still take. Tables can share
	// children, so a small buffer can describe a huge tree.
	decodeBudgetBytes *int
}

func rootTable(data []byte) flatbufferTable {
	return flatbufferTable{flatbuffers.Table{Bytes: data}, new(maxArrowMetadataBytes)}.followOffset(0)
}

// vtableSlot returns the position of a field's entry in a vtable, which has a 4-byte header and 2 bytes per field.
func vtableSlot(field int) flatbuffers.VOffsetT { return flatbuffers.VOffsetT(4 + 2*field) }

func panicIfOutOfRange(n, limit int64) {
	if n < 0 || n > limit {
		panic(errArrowSize)
	}
}

func (t flatbufferTable) spendDecodeBudget(bytes int) {
	panicIfOutOfRange(int64(bytes), int64(*t.decodeBudgetBytes))
	*t.decodeBudgetBytes -= bytes
}

// followOffset reads the offset that is stored at a position, and returns the table that it points to.
func (t flatbufferTable) followOffset(at flatbuffers.UOffsetT) flatbufferTable {
	const decodedBytes = 128 // the estimated memory of one decoded table
	t.spendDecodeBudget(decodedBytes)
	t.Pos = t.Indirect(at)
	return t
}

func (t flatbufferTable) childTable(field int) flatbufferTable {
	offset := t.Offset(vtableSlot(field))
	if offset == 0 {
		panic("a required table is missing")
	}
	return t.followOffset(t.Pos + flatbuffers.UOffsetT(offset))
}

// vectorLength is the length of a vector or a string; 0 if it is absent.
func (t flatbufferTable) vectorLength(field int) int {
	if offset := t.Offset(vtableSlot(field)); offset != 0 {
		return t.VectorLen(flatbuffers.UOffsetT(offset))
	}
	return 0
}

// vectorPositions returns the positions of a vector's elements, which have width bytes each.
func (t flatbufferTable) vectorPositions(field, width int) []flatbuffers.UOffsetT {
	n := t.vectorLength(field)
	panicIfOutOfRange(int64(n), int64(len(t.Bytes)/width))
	t.spendDecodeBudget(n * width)
	positions := make([]flatbuffers.UOffsetT, n)
	for i := range positions {
		positions[i] = t.Vector(flatbuffers.UOffsetT(t.Offset(vtableSlot(field)))) + flatbuffers.UOffsetT(i*width)
	}
	return positions
}

// arrowMetadataChecker checks the metadata of one stream or file. It counts how many of the schema's fields have a view
// type, because the Arrow library reads a buffer count for each such field without a bounds check.
type arrowMetadataChecker struct {
	isBigEndian              bool
	viewFieldCount           int
	viewFieldsByDictionaryID map[int64]int // the number of view fields in each dictionary, by dictionary ID
}

// checkMessage checks the header of one message. A stream's schema must be checked before its batches.
func (c *arrowMetadataChecker) checkMessage(data []byte) {
	m := rootTable(data)
	m.checkKeyValuePairs(fbMessageMetadata)
	panicIfOutOfRange(m.GetInt64Slot(vtableSlot(fbMessageBodyLength), 0), maxArrowBodyBytes)

	switch header := m.childTable(fbMessageHeader); ipc.MessageType(m.GetByteSlot(vtableSlot(fbMessageType), 0)) {
	case ipc.MessageSchema:
		c.checkSchema(header)
	case ipc.MessageDictionaryBatch:
		id := header.GetInt64Slot(vtableSlot(fbDictionaryID), 0)
		header.childTable(fbDictionaryData).checkRecordBatch(c.viewFieldsByDictionaryID[id])
	default:
		header.checkRecordBatch(c.viewFieldCount)
	}
}

// A Block of a file's footer has the offset of a message, and then the lengths of its header and its body.
const footerBlockBytes, blockHeaderLengthOffset, blockBodyLengthOffset = 24, 8, 16

// lastBlockEndOffset returns the offset at which the last message that a footer lists ends.
func lastBlockEndOffset(footer []byte) (end int64) {
	f := rootTable(footer)
	dictionaries := f.vectorPositions(fbFooterDictionaries, footerBlockBytes)
	batches := f.vectorPositions(fbFooterBatches, footerBlockBytes)
	for _, at := range append(dictionaries, batches...) {
		end = max(end, f.GetInt64(at)+int64(f.GetInt32(at+blockHeaderLengthOffset))+f.GetInt64(at+blockBodyLengthOffset))
	}
	return end
}

// checkFooter checks a file's footer, and the message of each block. The function read returns the message at an
// offset.
func (c *arrowMetadataChecker) checkFooter(data []byte, read func(offset int64) (*ipc.Message, error)) error {
	f := rootTable(data)
	c.checkSchema(f.childTable(fbFooterSchema))

	for field, want := range map[int]ipc.MessageType{
		fbFooterDictionaries: ipc.MessageDictionaryBatch,
		fbFooterBatches:      ipc.MessageRecordBatch,
	} {
		for _, at := range f.vectorPositions(field, footerBlockBytes) {
			m, err := read(f.GetInt64(at))
			if err != nil {
				return err
			}
			if m.Type() != want {
				panic("its footer points to the wrong message")
			}
		}
	}
	return nil
}

func (c *arrowMetadataChecker) checkSchema(t flatbufferTable) {
	t.checkKeyValuePairs(fbSchemaMetadata)
	c.isBigEndian = t.GetInt16Slot(vtableSlot(fbSchemaEndianness), 0) != 0
	c.viewFieldsByDictionaryID = map[int64]int{}
	c.viewFieldCount = c.checkFields(t, fbSchemaFields, 0)
}

// checkFields checks a vector of fields, and returns how many have a view type, not counting those inside
// dictionaries.
func (c *arrowMetadataChecker) checkFields(t flatbufferTable, field, depth int) (views int) {
	if depth > maxArrowDepth {
		panic(errArrowDepth)
	}

	for _, at := range t.vectorPositions(field, flatbuffers.SizeUOffsetT) {
		f := t.followOffset(at)
		f.spendDecodeBudget(f.vectorLength(fbFieldName))
		f.checkKeyValuePairs(fbFieldMetadata)

		// The Arrow library can't convert the byte order of these types, and would return wrong values.
		kind := f.GetByteSlot(vtableSlot(fbFieldType), 0)
		if c.isBigEndian && fbRunEndEncoded <= kind && kind <= fbLargeListView {
			panic(errArrowByteOrder)
		}

		fieldViews := c.checkFields(f, fbFieldChildren, depth+1)
		if kind == fbBinaryView || kind == fbStringView {
			fieldViews++
		}
		if f.Offset(vtableSlot(fbFieldDictionary)) == 0 {
			views += fieldViews
			continue
		}

		// The values of a dictionary arrive in messages of their own, so they are counted separately.
		encoding := f.childTable(fbFieldDictionary)
		id := encoding.GetInt64Slot(vtableSlot(fbDictionaryID), 0)
		c.viewFieldsByDictionaryID[id] = max(c.viewFieldsByDictionaryID[id], fieldViews)
	}
	return views
}

func (t flatbufferTable) checkKeyValuePairs(field int) {
	for _, at := range t.vectorPositions(field, flatbuffers.SizeUOffsetT) {
		pair := t.followOffset(at)
		pair.spendDecodeBudget(pair.vectorLength(fbPairKey) + pair.vectorLength(fbPairValue))
	}
}

// checkRecordBatch checks the lengths of a batch and of its arrays, and the buffer count of each of its view fields.
func (t flatbufferTable) checkRecordBatch(views int) {
	const nodeBytes, bufferBytes = 16, 16
	panicIfOutOfRange(t.GetInt64Slot(vtableSlot(fbBatchLength), 0), math.MaxInt32)
	for _, at := range t.vectorPositions(fbBatchNodes, nodeBytes) {
		panicIfOutOfRange(t.GetInt64(at), math.MaxInt32)
	}

	panicIfOutOfRange(int64(views), int64(t.vectorLength(fbBatchVariadicCounts)))
	for _, at := range t.vectorPositions(fbBatchVariadicCounts, flatbuffers.SizeInt64) {
		panicIfOutOfRange(t.GetInt64(at), int64(len(t.Bytes)/bufferBytes))
	}
}

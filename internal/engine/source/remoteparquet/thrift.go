package remoteparquet

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/thrift/lib/go/thrift"
)

// A Parquet footer is a Thrift structure. The footer of an excerpt has new row groups, but all other fields are
// copied byte for byte. Decoding and re-encoding them could lose types that DuckDB knows but the Arrow library
// doesn't.

// numRowsFieldID and rowGroupsFieldID are the Thrift IDs of two fields of a footer. maxFooterFields limits the number
// of a footer's fields; the Parquet format currently defines 9.
const (
	numRowsFieldID, rowGroupsFieldID = 3, 4
	maxFooterFields                  = 32
)

// maxThriftValueBytes limits the encoded size in bytes of each row group in a footer, and of each of the footer's other
// fields. The limit is needed because the decoded form can be 40 times as large.
const maxThriftValueBytes = 16 << 20

var (
	errCorruptFooter    = errors.New("its footer is damaged")
	errEncrypted        = errors.New("it is encrypted")
	errMetadataTooLarge = fmt.Errorf("its schema or its metadata has more than %d MiB: read a local copy", maxThriftValueBytes>>20)
)

// thriftField is an encoded field of a footer.
type thriftField struct {
	id           int16
	wireType     thrift.TType
	encodedValue []byte
}

// thriftCodec reads or writes Thrift in memory, so its writes can't fail.
type thriftCodec struct {
	*thrift.TCompactProtocol
	buffer *bytes.Buffer
}

// newThriftCodec returns a codec for the given data. The codec rejects any list or string that claims to be longer than
// that data.
func newThriftCodec(data []byte) thriftCodec {
	buffer := bytes.NewBuffer(data)
	limits := &thrift.TConfiguration{MaxMessageSize: int32(min(len(data), maxThriftValueBytes))}
	return thriftCodec{thrift.NewTCompactProtocolConf(&thrift.TMemoryBuffer{Buffer: buffer}, limits), buffer}
}

// readRawValue returns the bytes of the next value.
func (c thriftCodec) readRawValue(kind thrift.TType) ([]byte, error) {
	rest := c.buffer.Bytes()
	err := c.Skip(context.Background(), kind)
	// The codec rejects a length that exceeds either the data or the limit. Only the former means corruption.
	refused, ok := errors.AsType[thrift.TProtocolException](err)
	hasLongValue := ok && refused.TypeId() == thrift.SIZE_LIMIT && len(rest) > maxThriftValueBytes
	switch size := len(rest) - c.buffer.Len(); {
	case size > maxThriftValueBytes || hasLongValue:
		return nil, errMetadataTooLarge
	case err != nil:
		return nil, errCorruptFooter
	default:
		return rest[:size], nil
	}
}

// newOfSameType and newOfElementType allocate structs of the Arrow library. They infer the type from their argument,
// because the types are in an internal package and can't be named here.
func newOfSameType[T any](*T) *T { return new(T) }

func newOfElementType[T any]([]*T) *T { return new(T) }

func newMetadata() (m metadata.FileMetaData) {
	m.FileMetaData = newOfSameType(m.FileMetaData)
	return m
}

// decode parses and validates an untrusted footer. To bound the memory that it needs, it decodes one row group at a
// time, and keeps only their encoded form.
func (f *Footer) decode(encoded []byte) error {
	groups, err := f.splitFields(newThriftCodec(encoded))
	if err != nil {
		return err
	}

	// Decode everything but the row groups, to obtain the schema.
	m := newMetadata()
	if m.Read(context.Background(), newThriftCodec(f.encodeWithRowGroups(nil, 0))) != nil {
		return errCorruptFooter
	}
	if m.IsSetEncryptionAlgorithm() {
		return errEncrypted
	}
	f.leafColumns, err = parseLeafColumns(m)
	if err != nil {
		return err
	}

	data := span{int64(len(magic)), f.object.size - trailerBytes - int64(len(encoded))}
	f.summary = newSummary(f.object.size, int64(len(encoded)))
	rows := int64(0)
	// Limit the total size of the chunks. Otherwise a file with overlapping chunks could make the same bytes be
	// fetched many times. The factor 2 allows for writers that overstate a chunk's size.
	remainingBytes := 2 * data.size()
	for _, encoded := range groups {
		g, err := decodeRowGroup(encoded)
		if err != nil {
			return err
		}
		if g.rowCount < 0 || g.rowCount > math.MaxInt64-rows {
			return errCorruptFooter
		}
		f.summary.addRowGroups(&g.singleGroupFooter)
		if g.rowCount == 0 {
			continue
		}

		isOutsideData := func(c columnChunk) bool { return !data.contains(c.span) }
		if len(g.columnChunks) != len(f.leafColumns) || slices.ContainsFunc(g.columnChunks, isOutsideData) {
			return errCorruptFooter
		}
		remainingBytes -= g.sizeBytes
		if remainingBytes < 0 {
			return errCorruptFooter
		}

		f.rowGroups = append(f.rowGroups, encodedRowGroup{rows, g.rowCount, g.sizeBytes, encoded})
		rows += g.rowCount
		validOffsets := slices.DeleteFunc(g.sectionOffsets, func(at int64) bool { return !data.contains(span{at, at}) })
		f.sectionOffsets = append(f.sectionOffsets, validOffsets...)
	}

	f.sectionOffsets = append(f.sectionOffsets, data.to)
	slices.Sort(f.sectionOffsets)
	return nil
}

// splitFields splits a footer into its fields without decoding them. It sets f.thriftFields, and returns the encoded
// row groups.
func (f *Footer) splitFields(c thriftCodec) (groups [][]byte, err error) {
	for range maxFooterFields {
		_, wireType, id, err := c.ReadFieldBegin(context.Background())
		field := thriftField{id: id, wireType: wireType}
		switch {
		case err != nil:
			return nil, errCorruptFooter
		case wireType == thrift.STOP:
			return groups, nil
		case id == rowGroupsFieldID && wireType == thrift.LIST:
			groups, err = splitRowGroups(c)
		default:
			field.encodedValue, err = c.readRawValue(wireType)
		}
		if err != nil {
			return nil, err
		}

		// Skip boolean fields. Thrift stores no separate value bytes for them, and Parquet defines none in the
		// footer.
		if wireType != thrift.BOOL {
			f.thriftFields = append(f.thriftFields, field)
		}
	}
	return nil, errCorruptFooter
}

// maxRowGroups limits the row groups of a file.
const maxRowGroups = 1 << 20

func splitRowGroups(c thriftCodec) (groups [][]byte, err error) {
	_, count, err := c.ReadListBegin(context.Background())
	if err != nil {
		return nil, errCorruptFooter
	}
	if count > maxRowGroups {
		return nil, fmt.Errorf("it has more row groups than the limit of %d: write larger ones", maxRowGroups)
	}

	groups = make([][]byte, count)
	for i := 0; i < count && err == nil; i++ {
		groups[i], err = c.readRawValue(thrift.STRUCT)
	}
	return groups, err
}

// encodeWithRowGroups returns the footer with its row groups replaced by the given ones, followed by the trailer.
func (f *Footer) encodeWithRowGroups(groups [][]byte, rows int64) []byte {
	c := newThriftCodec(nil)
	ctx := context.Background()
	for _, field := range f.thriftFields {
		_ = c.WriteFieldBegin(ctx, "", field.wireType, field.id)
		switch field.id {
		case numRowsFieldID:
			_ = c.WriteI64(ctx, rows)
		case rowGroupsFieldID:
			_ = c.WriteListBegin(ctx, thrift.STRUCT, len(groups))
			c.buffer.Write(slices.Concat(groups...))
		default:
			c.buffer.Write(field.encodedValue)
		}
	}
	_ = c.WriteFieldStop(ctx)
	return append(binary.LittleEndian.AppendUint32(c.buffer.Bytes(), uint32(c.buffer.Len())), magic...)
}

// decodedRowGroup is the decoded metadata of a row group.
type decodedRowGroup struct {
	rowCount, sizeBytes int64
	columnChunks        []columnChunk // one for each leaf
	sectionOffsets      []int64       // the offsets of its chunks, Bloom filters and page indexes
	// singleGroupFooter is a footer that has only this row group. It holds the library's form of the group, whose type
	// can't be named.
	singleGroupFooter metadata.FileMetaData
	// encodeWithOffsets encodes the row group again, with the given start offsets for its chunks. Call it only once.
	encodeWithOffsets func(starts []int64) ([]byte, error)
}

// columnChunk describes a column chunk, which holds the pages of one column in one row group.
type columnChunk struct {
	span
	chunkStatistics
}

func decodeRowGroup(encoded []byte) (*decodedRowGroup, error) {
	stored := newOfElementType(newMetadata().RowGroups)
	if stored.Read(context.Background(), newThriftCodec(encoded)) != nil {
		return nil, errCorruptFooter
	}

	g := &decodedRowGroup{rowCount: stored.NumRows, singleGroupFooter: newMetadata()}
	g.singleGroupFooter.RowGroups = append(g.singleGroupFooter.RowGroups, stored)
	for _, column := range stored.Columns {
		m := column.MetaData
		if m == nil || column.GetFilePath() != "" {
			return nil, errors.New("its columns are in other files")
		}
		c := columnChunk{span: span{from: m.DataPageOffset}}
		if m.GetDictionaryPageOffset() >= int64(len(magic)) { // some writers use offset 0 for "no dictionary"
			c.from = m.GetDictionaryPageOffset()
		}
		c.to = c.from + m.TotalCompressedSize
		if m.Statistics != nil {
			s := m.Statistics
			c.chunkStatistics = chunkStatistics{encodedBounds{s.MinValue, s.MaxValue}, encodedBounds{s.Min, s.Max}, s.NullCount}
		}
		g.columnChunks = append(g.columnChunks, c)
		g.sizeBytes += c.size()
		g.sectionOffsets = append(g.sectionOffsets,
			c.from, m.GetBloomFilterOffset(), column.GetColumnIndexOffset(), column.GetOffsetIndexOffset())
	}

	// This is a closure because the type of stored can't be named. It modifies stored, so it works only once.
	g.encodeWithOffsets = func(starts []int64) ([]byte, error) {
		stored.FileOffset = nil
		stored.TotalCompressedSize = nil
		stored.Ordinal = nil
		for i, column := range stored.Columns {
			m := column.MetaData
			// Shift the data pages by as much as the chunk moves. Any bytes before them are the dictionary page.
			m.DataPageOffset += starts[i] - g.columnChunks[i].from
			m.DictionaryPageOffset = nil
			if m.DataPageOffset != starts[i] {
				m.DictionaryPageOffset = &starts[i]
			}
			// Drop the Bloom filters and page indexes. They only help to skip reads, and the data is already
			// fetched.
			m.IndexPageOffset = nil
			m.BloomFilterOffset = nil
			m.BloomFilterLength = nil
			stored.Columns[i] = newOfSameType(column)
			stored.Columns[i].MetaData = m
		}

		c := newThriftCodec(nil)
		err := stored.Write(context.Background(), c)
		return c.buffer.Bytes(), err
	}
	return g, nil
}

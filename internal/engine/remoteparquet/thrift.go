package remoteparquet

import (
	"bytes"
	"cmp"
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

// rowsField and groupsField are the Thrift IDs of two fields of a footer. maxFields limits the number of a
// footer's fields; the Parquet format currently defines 9.
const (
	rowsField, groupsField = 3, 4
	maxFields              = 32
)

// maxPart limits the encoded size in bytes of each row group in a footer, and of each of the footer's other
// fields. The limit is needed because the decoded form can be 40 times as large.
const maxPart = 16 << 20

var (
	errDamaged   = errors.New("its footer is damaged")
	errEncrypted = errors.New("it is encrypted")
	errTooWide   = fmt.Errorf("its schema or its metadata has more than %d MiB: read a local copy", maxPart>>20)
)

// field is an encoded field of a footer.
type field struct {
	number int16
	kind   thrift.TType
	value  []byte
}

// codec reads or writes Thrift in memory, so its writes can't fail.
type codec struct {
	*thrift.TCompactProtocol
	buffer *bytes.Buffer
}

// newCodec returns a codec for the given data. The codec rejects any list or string that claims to be longer than
// that data.
func newCodec(data []byte) codec {
	buffer := bytes.NewBuffer(data)
	limits := &thrift.TConfiguration{MaxMessageSize: int32(min(len(data), maxPart))}
	return codec{thrift.NewTCompactProtocolConf(&thrift.TMemoryBuffer{Buffer: buffer}, limits), buffer}
}

// next returns the bytes of the next value.
func (c codec) next(kind thrift.TType) ([]byte, error) {
	rest := c.buffer.Bytes()
	err := c.Skip(context.Background(), kind)
	refused, ok := errors.AsType[thrift.TProtocolException](err)
	hasLongValue := ok && refused.TypeId() == thrift.SIZE_LIMIT && len(rest) > maxPart
	switch size := len(rest) - c.buffer.Len(); {
	case size > maxPart || hasLongValue:
		return nil, errTooWide
	case err != nil:
		return nil, errDamaged
	default:
		return rest[:size], nil
	}
}

// newLike and newIn allocate structs of the Arrow library. They infer the type from their argument, because the
// types are in an internal package and can't be named here.
func newLike[T any](*T) *T { return new(T) }

func newIn[T any]([]*T) *T { return new(T) }

func newMetadata() (m metadata.FileMetaData) {
	m.FileMetaData = newLike(m.FileMetaData)
	return m
}

// decode reads and checks a footer.
func (f *Footer) decode(encoded []byte) error {
	groups, err := f.splitFields(newCodec(encoded))
	if err != nil {
		return err
	}
	m := newMetadata()
	if m.Read(context.Background(), newCodec(f.encode(nil, 0))) != nil {
		return errDamaged
	}
	if m.IsSetEncryptionAlgorithm() {
		return errEncrypted
	}
	f.leaves, err = leavesOf(m)
	if err != nil {
		return err
	}
	data := span{int64(len(magic)), f.of.size - trailerBytes - int64(len(encoded))}
	f.summary = newSummary(f.of.size, int64(len(encoded)))
	rows := int64(0)
	// Limit the total size of the chunks. Otherwise a file with overlapping chunks could make the same bytes be
	// fetched many times. The factor 2 allows for writers that overstate a chunk's size.
	room := 2 * data.size()
	for _, encoded := range groups {
		g, err := decodeGroup(encoded)
		if err != nil || g.rows < 0 || g.rows > math.MaxInt64-rows {
			return cmp.Or(err, errDamaged)
		}
		f.summary.add(&g.alone)
		if g.rows == 0 {
			continue
		}
		if len(g.chunks) != len(f.leaves) || slices.ContainsFunc(g.chunks, func(c chunk) bool { return !data.holds(c.span) }) {
			return errDamaged
		}
		room -= g.bytes
		if room < 0 {
			return errDamaged
		}
		f.groups = append(f.groups, group{rows, g.rows, g.bytes, encoded})
		rows += g.rows
		f.starts = append(f.starts, slices.DeleteFunc(g.starts, func(at int64) bool { return !data.holds(span{at, at}) })...)
	}
	f.starts = append(f.starts, data.to)
	slices.Sort(f.starts)
	return nil
}

// splitFields sets f.fields, and returns the encoded row groups.
func (f *Footer) splitFields(c codec) (groups [][]byte, err error) {
	for range maxFields {
		_, kind, number, err := c.ReadFieldBegin(context.Background())
		next := field{number: number, kind: kind}
		switch {
		case err != nil:
			return nil, errDamaged
		case kind == thrift.STOP:
			return groups, nil
		case number == groupsField && kind == thrift.LIST:
			groups, err = splitGroups(c)
		default:
			next.value, err = c.next(kind)
		}
		if err != nil {
			return nil, err
		}
		// Skip boolean fields. Thrift stores no separate value bytes for them, and Parquet defines none in the
		// footer.
		if kind != thrift.BOOL {
			f.fields = append(f.fields, next)
		}
	}
	return nil, errDamaged
}

// maxGroups limits the row groups of a file.
const maxGroups = 1 << 20

func splitGroups(c codec) (groups [][]byte, err error) {
	_, count, err := c.ReadListBegin(context.Background())
	if err != nil {
		return nil, errDamaged
	} else if count > maxGroups {
		return nil, fmt.Errorf("it has more row groups than the limit of %d: write larger ones", maxGroups)
	}
	groups = make([][]byte, count)
	for i := 0; i < count && err == nil; i++ {
		groups[i], err = c.next(thrift.STRUCT)
	}
	return groups, err
}

// encode returns the footer with its row groups replaced by the given ones, followed by the trailer.
func (f *Footer) encode(groups [][]byte, rows int64) []byte {
	c := newCodec(nil)
	ctx := context.Background()
	for _, field := range f.fields {
		_ = c.WriteFieldBegin(ctx, "", field.kind, field.number)
		switch field.number {
		case rowsField:
			_ = c.WriteI64(ctx, rows)
		case groupsField:
			_ = c.WriteListBegin(ctx, thrift.STRUCT, len(groups))
			c.buffer.Write(slices.Concat(groups...))
		default:
			c.buffer.Write(field.value)
		}
	}
	_ = c.WriteFieldStop(ctx)
	return append(binary.LittleEndian.AppendUint32(c.buffer.Bytes(), uint32(c.buffer.Len())), magic...)
}

// decodedGroup is a row group's description.
type decodedGroup struct {
	rows, bytes int64
	chunks      []chunk // one for each leaf
	starts      []int64 // the offsets of its chunks, Bloom filters and page indexes
	// alone is a footer that has only this row group. It holds the library's form of the group, whose type can't be named.
	alone metadata.FileMetaData
	// moved encodes the row group again, with the given start offsets for its chunks. Call it only once.
	moved func(starts []int64) ([]byte, error)
}

// chunk describes a column chunk, which holds the pages of one column in one row group.
type chunk struct {
	span
	statistics
}

func decodeGroup(encoded []byte) (*decodedGroup, error) {
	stored := newIn(newMetadata().RowGroups)
	if stored.Read(context.Background(), newCodec(encoded)) != nil {
		return nil, errDamaged
	}
	g := &decodedGroup{rows: stored.NumRows, alone: newMetadata()}
	g.alone.RowGroups = append(g.alone.RowGroups, stored)
	for _, column := range stored.Columns {
		m := column.MetaData
		if m == nil || column.GetFilePath() != "" {
			return nil, errors.New("its columns are in other files")
		}
		c := chunk{span: span{from: m.DataPageOffset}}
		if m.GetDictionaryPageOffset() >= int64(len(magic)) { // some writers use offset 0 for "no dictionary"
			c.from = m.GetDictionaryPageOffset()
		}
		c.to = c.from + m.TotalCompressedSize
		if m.Statistics != nil {
			s := m.Statistics
			c.statistics = statistics{bounds{s.MinValue, s.MaxValue}, bounds{s.Min, s.Max}, s.NullCount}
		}
		g.chunks = append(g.chunks, c)
		g.bytes += c.size()
		g.starts = append(g.starts, c.from, m.GetBloomFilterOffset(), column.GetColumnIndexOffset(), column.GetOffsetIndexOffset())
	}
	g.moved = func(starts []int64) ([]byte, error) {
		stored.FileOffset = nil
		stored.TotalCompressedSize = nil
		stored.Ordinal = nil
		for i, column := range stored.Columns {
			m := column.MetaData
			m.DataPageOffset += starts[i] - g.chunks[i].from
			m.DictionaryPageOffset = nil
			if m.DataPageOffset != starts[i] {
				m.DictionaryPageOffset = &starts[i]
			}
			// Drop the Bloom filters and page indexes. They only help to skip reads, and the data is already
			// fetched.
			m.IndexPageOffset = nil
			m.BloomFilterOffset = nil
			m.BloomFilterLength = nil
			stored.Columns[i] = newLike(column)
			stored.Columns[i].MetaData = m
		}
		c := newCodec(nil)
		err := stored.Write(context.Background(), c)
		return c.buffer.Bytes(), err
	}
	return g, nil
}

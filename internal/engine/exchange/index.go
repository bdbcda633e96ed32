package exchange

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/internal/engine/processor"
)

// A keyed output has the frames of any output of records, and then one frame with its index:
//
//	frame    = head, block..., CRC-32 of these, their length    (the last two have 4 bytes each)
//	head     = length, the output's frames before its first records (the schema and dictionaries)
//	block    = size, number of keys, (length, key)...           (numbers are varints)
//
// A block is one or more neighbouring frames. The blocks follow the head without gaps.
const (
	// maxKeyBytes is the length to which the index cuts keys.
	maxKeyBytes = 64
	// maxIndexBytes limits an index.
	maxIndexBytes = 16 << 20
	// trailerBytes is the size of the checksum, the index's length, and the output's end.
	trailerBytes = 12
	// blockShare lets a block grow to this fraction of the bytes before it. An index therefore grows with
	// the logarithm of a large output's size.
	blockShare = 1024
	// The first denseBlocks blocks have up to denseKeys keys, so that small outputs divide evenly too.
	denseBlocks, denseKeys = 4, 32
)

// block is an entry of an index.
type block struct {
	size int64    // in bytes
	keys [][]byte // cut and ascending: the first row's, the last row's, and possibly some between them
}

// keyColumn is the last column of a keyed batch. Partition numbers are big-endian, so that all keys compare
// as bytes.
type keyColumn struct {
	numbers []uint32
	blobs   interface{ Value(int) []byte }
	number  [4]byte
}

// keysOf returns a batch's keys. It fails unless they ascend.
func keysOf(batch arrow.RecordBatch) (*keyColumn, error) {
	if batch.NumCols() < 2 {
		return nil, errors.New("the records need a column and a key")
	}
	column, k, sorted := batch.Column(int(batch.NumCols())-1), &keyColumn{}, true
	switch column := column.(type) {
	case *array.Uint32:
		k.numbers = column.Uint32Values()
		sorted = slices.IsSorted(k.numbers)
	case *array.Binary:
		k.blobs = column
	case *array.LargeBinary:
		k.blobs = column
	default:
		return nil, fmt.Errorf("the key has the type %s, and not UINTEGER or BLOB", column.DataType())
	}
	if column.NullN() > 0 {
		return nil, errors.New("a key is NULL")
	}
	for row := 1; k.blobs != nil && sorted && row < column.Len(); row++ {
		sorted = bytes.Compare(k.blobs.Value(row-1), k.blobs.Value(row)) <= 0
	}
	if !sorted {
		return nil, errUnsorted
	}
	return k, nil
}

var errUnsorted = errors.New("the records are not sorted by their key")

// at returns a row's key. It is valid until the next call.
func (k *keyColumn) at(row int) []byte {
	if k.blobs != nil {
		return k.blobs.Value(row)
	}
	return binary.BigEndian.AppendUint32(k.number[:0], k.numbers[row])
}

// indexer builds the index of a keyed output while the output is written.
type indexer struct {
	head   []byte
	blocks []block
	last   []byte // the last row's whole key
	began  bool   // the first frame of records has begun
	end    int64  // of the last block, in the output
}

// writeKeyed writes a batch, and adds it to the index.
func (w *Writer) writeKeyed(batch arrow.RecordBatch) error {
	x, rows := w.index, int(batch.NumRows())
	keys, err := keysOf(batch)
	if err == nil && rows > 0 && bytes.Compare(x.last, keys.at(0)) > 0 {
		err = errUnsorted
	}
	if err != nil {
		return processor.Fatal("the stage's output can't be exchanged: %v", err)
	}
	if rows == 0 {
		return nil
	}
	if err := w.stream.Write(batch); err != nil {
		return err
	}
	x.add(keys, rows, w.output.GetBytes())
	return nil
}

// add notes a frame of records that ends at an offset.
func (x *indexer) add(keys *keyColumn, rows int, end int64) {
	size := end - max(x.end, int64(len(x.head)))
	x.end, x.last = end, append(x.last[:0], keys.at(rows-1)...)
	if n := len(x.blocks); n > 0 && x.blocks[n-1].size < (end-size)/blockShare {
		open := &x.blocks[n-1]
		open.size, open.keys = open.size+size, [][]byte{open.keys[0], cut(x.last)}
		return
	}
	b, count := block{size: size}, min(rows, 2)
	if len(x.blocks) < denseBlocks {
		count = min(rows, denseKeys)
	}
	for i := range count {
		b.keys = append(b.keys, cut(keys.at(i*(rows-1)/max(count-1, 1))))
	}
	x.blocks = append(x.blocks, b)
}

// cut copies the start of a key.
func cut(key []byte) []byte { return bytes.Clone(key[:min(len(key), maxKeyBytes)]) }

// encode returns the content of the index's frame.
func (x *indexer) encode() ([]byte, error) {
	data := protowire.AppendBytes(nil, x.head)
	for _, b := range x.blocks {
		data = protowire.AppendVarint(protowire.AppendVarint(data, uint64(b.size)), uint64(len(b.keys)))
		for _, key := range b.keys {
			data = protowire.AppendBytes(data, key)
		}
	}
	if len(data) > maxIndexBytes {
		return nil, processor.Fatal("the stage's output can't be exchanged: its column types and its index take %d bytes (at most %d)", len(data), maxIndexBytes)
	}
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(data, crc32.ChecksumIEEE(data)), uint32(len(data))), nil
}

// index is the index of one batch's output. Its blocks stay encoded, which takes a fraction of the memory.
type index struct {
	head, encoded []byte
	from, to      int64 // the offsets of the blocks in their object
}

// indexLength returns the length of the index that ends some bytes, with its trailer.
func indexLength(tail []byte) (int64, error) {
	if len(tail) < trailerBytes || binary.BigEndian.Uint32(tail[len(tail)-4:]) != 0 {
		return 0, errors.New("it has no index")
	}
	n := int64(binary.BigEndian.Uint32(tail[len(tail)-8:]))
	if n > maxIndexBytes {
		return 0, errors.New("its index is too long")
	}
	return n + trailerBytes, nil
}

// parseIndex checks and copies the index of the output at the offsets [from, to). Tail is the output's end.
func parseIndex(tail []byte, from, to int64) (index, error) {
	n, err := indexLength(tail)
	if err != nil {
		return index{}, err
	}
	if n > int64(len(tail)) {
		return index{}, errors.New("its index is longer than all of it")
	}
	data := bytes.Clone(tail[int64(len(tail))-n : len(tail)-trailerBytes])
	head, used := protowire.ConsumeBytes(data)
	if used < 0 || crc32.ChecksumIEEE(data) != binary.BigEndian.Uint32(tail[len(tail)-trailerBytes:]) {
		return index{}, errors.New("its index doesn't match its checksum")
	}
	x := index{head: head, encoded: data[used:], from: from + int64(len(head)), to: to - n - lengthBytes}
	if !x.each(func(int64, block) {}) {
		return index{}, errors.New("its index doesn't describe it")
	}
	return x, nil
}

// each calls f with every block and its offset, and reports whether the blocks are valid. The list of a
// block's keys is reused.
func (x index) each(f func(offset int64, b block)) bool {
	data, offset := x.encoded, x.from
	number := func(most int64) int64 { // 0 if it is invalid
		v, n := protowire.ConsumeVarint(data)
		if n < 0 || most < 0 || v > uint64(most) {
			return 0
		}
		data = data[n:]
		return int64(v)
	}
	var b block
	var last []byte
	for len(data) > 0 {
		b.size, b.keys = number(x.to-offset), b.keys[:0]
		for range number(min(denseKeys, b.size)) {
			key, n := protowire.ConsumeBytes(data)
			if n < 0 || len(key) > maxKeyBytes || bytes.Compare(last, key) > 0 {
				return false
			}
			data, last, b.keys = data[n:], key, append(b.keys, key)
		}
		if len(b.keys) == 0 {
			return false
		}
		f(offset, b)
		offset += b.size
	}
	return offset == x.to
}

package exchange

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// A keyed output starts with the same frames as any other output of records, and ends with two more, the index and
// the locator:
//
//	index    = head, the first block's offset, block...    (numbers are varints)
//	head     = length, the output's frames before its first records (the schema and dictionaries)
//	block    = stored size, uncompressed size, number of keys, (length, key)...
//	locator  = the stored size of the index's frame, as 4 big-endian bytes
//
// A block is one or more neighbouring frames. The blocks follow each other without gaps, up to the index.
const (
	// maxKeyBytes limits the length of a key in an index. Keys whose first maxKeyBytes bytes are equal go to the
	// same share.
	maxKeyBytes = 16 << 10
	// ownKeyBytes says where an index truncates a key: this many bytes after the prefix that the key shares with a
	// neighbouring key.
	ownKeyBytes = 32
	// maxIndexBytes is the maximum size of an index.
	maxIndexBytes = 16 << 20
	// maxBlockBytes limits the uncompressed size that an index claims for a block.
	maxBlockBytes = 1 << 36
	// trailerBytes is the stored size of everything after the index: the locator frame, and the frame that ends
	// the output.
	trailerBytes = 4 + 2*output.HeaderBytes
	// blockShare limits a block to 1/blockShare of the bytes that precede it. So the size of an index is
	// logarithmic in the size of a large output.
	blockShare = 1024
	// The first denseBlocks blocks have up to denseKeys keys each, and later blocks have fewer and fewer. The
	// extra keys let small outputs be divided evenly too.
	denseBlocks, denseKeys = 4, 32
)

// block is an entry of an index.
type block struct {
	stored int64 // its size in the object, in bytes
	size   int64 // its uncompressed size, in bytes
	// keys holds the keys of the block's first and last rows, and possibly of some rows in between. They are
	// truncated, and in ascending order.
	keys [][]byte
}

// keyColumn is the last column of a keyed batch. Partition numbers are big-endian, so that all keys compare
// as bytes.
type keyColumn struct {
	numbers []uint32
	blobs   interface{ Value(int) []byte }
	number  [4]byte
}

// keysOf returns a batch's keys. It fails unless they are in ascending order.
func keysOf(batch arrow.RecordBatch) (*keyColumn, error) {
	if batch.NumCols() < 2 {
		return nil, errors.New("the records need a column and a key")
	}
	column := batch.Column(int(batch.NumCols()) - 1)
	k := &keyColumn{}
	sorted := true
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

// at returns a row's key. The result is valid until the next call.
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
	from   int64  // the offset of the first block; 0 until it begins
	to     int64  // the offset after the last block
	size   int64  // the uncompressed size of all blocks
	stored int64  // the stored size of the index and everything after it; 0 until written

	blockBytes int64 // if not 0, a fixed block size that overrides blockShare
}

// note records an Arrow message that is about to be written at an offset. Messages that precede the first record
// batch, such as the schema, are copied into the index, because readers start in the middle of the output.
func (x *indexer) note(metadata *memory.Buffer, frame [][]byte, offset int64) error {
	message := ipc.NewMessage(metadata, memory.NewBufferBytes(nil))
	defer message.Release()
	switch records := message.Type() == ipc.MessageRecordBatch; {
	case records && x.from == 0:
		x.from = offset
		x.to = offset
	case !records && x.from == 0:
		x.head = output.Append(x.head, frame...)
	case !records:
		return processor.Fatal("the stage's output can't be exchanged: the dictionary of a column changes; cast the column to VARCHAR")
	}
	return nil
}

// writeKeyed writes a batch, and adds it to the index.
func (w *Writer) writeKeyed(batch arrow.RecordBatch) error {
	x := w.index
	rows := int(batch.NumRows())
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
	before := w.output.GetBytes()
	if err := w.stream.Write(batch); err != nil {
		return err
	}
	x.add(keys, rows, w.output.GetBytes()-before, w.frames.Size())
	return nil
}

// add adds a frame of records to the index, given its uncompressed size and the offset at which it ends.
func (x *indexer) add(keys *keyColumn, rows int, size, end int64) {
	stored := end - x.to
	before := x.size
	x.to = end
	x.size += size
	x.last = append(x.last[:0], keys.at(rows-1)...)
	if n := len(x.blocks); n > 0 && x.blocks[n-1].size < cmp.Or(x.blockBytes, before/blockShare) {
		open := &x.blocks[n-1]
		open.stored += stored
		open.size += size
		open.keys = [][]byte{open.keys[0], cut(x.last)}
		return
	}
	b := block{stored: stored, size: size}
	count := min(rows, denseKeys, max(denseBlocks*denseKeys/(len(x.blocks)+1), 2))
	for i := range count {
		b.keys = append(b.keys, cut(keys.at(i*(rows-1)/max(count-1, 1))))
	}
	x.blocks = append(x.blocks, b)
}

// cut returns a copy of a key, truncated to maxKeyBytes.
func cut(key []byte) []byte { return bytes.Clone(key[:min(len(key), maxKeyBytes)]) }

// shorten truncates each key shortly after the first byte that distinguishes it from its neighbours, which keeps
// their order. If the keys would still take more than half of maxIndexBytes, all are truncated to the same length.
func (x *indexer) shorten() {
	var keys []*[]byte
	for _, b := range x.blocks {
		for i := range b.keys {
			keys = append(keys, &b.keys[i])
		}
	}
	if len(keys) < 2 {
		return
	}
	before := 0
	total := 0
	for i, key := range keys {
		after := 0
		if i+1 < len(keys) {
			after = commonPrefix(*key, *keys[i+1])
		}
		*key = (*key)[:min(len(*key), max(before, after)+ownKeyBytes)]
		before = after
		total += len(*key)
	}
	if total > maxIndexBytes/2 {
		for _, key := range keys {
			*key = (*key)[:min(len(*key), maxIndexBytes/2/len(keys))]
		}
	}
}

func commonPrefix(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// writeIndex writes the index and its locator.
func (w *Writer) writeIndex() error {
	x := w.index
	start := w.frames.Size()
	x.shorten()
	data := protowire.AppendVarint(protowire.AppendBytes(nil, x.head), uint64(cmp.Or(x.from, start)))
	for _, b := range x.blocks {
		for _, n := range []int64{b.stored, b.size, int64(len(b.keys))} {
			data = protowire.AppendVarint(data, uint64(n))
		}
		for _, key := range b.keys {
			data = protowire.AppendBytes(data, key)
		}
	}
	if len(data) > maxIndexBytes {
		return processor.Fatal("the stage's output can't be exchanged: its column types and its index take %d bytes (at most %d)", len(data), maxIndexBytes)
	}
	if err := w.WriteFrame(data); err != nil {
		return err
	}
	w.index.stored = w.frames.Size() - start + trailerBytes
	return w.WriteFrame(binary.BigEndian.AppendUint32(nil, uint32(w.frames.Size()-start)))
}

// index is the index of one batch's output. Its blocks are kept in encoded form, which takes far less memory.
type index struct {
	head, encoded []byte
	from, to      int64 // the offsets of the blocks in their object
}

// readIndex reads the index of the batch output that lies in span s. The argument tail holds the last bytes of the
// span. If the index doesn't fit in tail, readIndex makes another read.
func readIndex(ctx context.Context, from store.Store, s span, tail []byte) (index, error) {
	if len(tail) < trailerBytes {
		return index{}, damaged(ctx, s.of, "it has no index")
	}
	end := s.to - trailerBytes
	locator, err := onlyFrame(frames(ctx, from, s.of, tail[len(tail)-trailerBytes:], end))
	if err != nil {
		return index{}, err
	}
	if len(locator) != 4 {
		return index{}, damaged(ctx, s.of, "it has no index")
	}
	stored := int64(binary.BigEndian.Uint32(locator))
	if stored > min(end-s.from, 2*maxIndexBytes) {
		return index{}, damaged(ctx, s.of, "its index is too long")
	}
	start := end - stored
	if s.to-start > int64(len(tail)) {
		if tail, err = (span{s.of, start, s.to}).load(ctx, from); err != nil {
			return index{}, err
		}
	}
	data, err := firstFrame(frames(ctx, from, s.of, tail[int64(len(tail))-(s.to-start):], start))
	if err != nil {
		return index{}, err
	}
	x, ok := parseIndex(data, s.from, start)
	if !ok {
		return index{}, damaged(ctx, s.of, "its index doesn't describe it")
	}
	return x, nil
}

// firstFrame reads the next frame. It fails if the frame is longer than an index may be.
func firstFrame(from *output.Reader) ([]byte, error) {
	switch n, err := from.Frame(); {
	case err != nil:
		return nil, err
	case n > maxIndexBytes:
		return nil, from.Damaged("its index is too long")
	}
	return from.Rest(nil)
}

// onlyFrame reads the next frame. It fails unless that frame is the last one of the output.
func onlyFrame(from *output.Reader) ([]byte, error) {
	frame, err := firstFrame(from)
	if err != nil {
		return nil, err
	}
	_, err = from.OwnFrame()
	switch err {
	case io.EOF:
		return frame, nil
	case nil:
		return nil, from.Damaged("it has no index")
	}
	return nil, err
}

// parseIndex decodes and checks an index. The indexed output begins at offset from, and its blocks end at offset
// to.
func parseIndex(data []byte, from, to int64) (x index, ok bool) {
	head, n := protowire.ConsumeBytes(data)
	if n < 0 {
		return index{}, false
	}
	first, used := protowire.ConsumeVarint(data[n:])
	if used < 0 || first > uint64(to-from) {
		return index{}, false
	}
	x = index{head: head, encoded: data[n+used:], from: from + int64(first), to: to}
	return x, x.each(func(int64, block) {})
}

// each calls f with every block and its offset, and reports whether the blocks are valid. The slice b.keys is
// reused between calls, so f must not keep it.
func (x index) each(f func(offset int64, b block)) bool {
	data := x.encoded
	offset := x.from
	number := func(most int64) int64 { // reads a number; returns 0 if it is invalid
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
		b.stored = number(x.to - offset)
		b.keys = b.keys[:0]
		b.size = number(maxBlockBytes)
		for range number(min(denseKeys, b.stored, b.size)) {
			key, n := protowire.ConsumeBytes(data)
			if n < 0 || len(key) > maxKeyBytes || bytes.Compare(last, key) > 0 {
				return false
			}
			data = data[n:]
			last = key
			b.keys = append(b.keys, key)
		}
		if len(b.keys) == 0 {
			return false
		}
		f(offset, b)
		offset += b.stored
	}
	return offset == x.to
}

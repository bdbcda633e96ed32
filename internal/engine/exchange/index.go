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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A keyed output contains records that are sorted by their last column, the key. Its index lists sampled keys together
// with their offsets, so that a reader can divide the key space evenly and fetch only its own range. The output starts
// with the same frames as any other output of records, and ends with two more, the index and the locator:
//
//	index    = head, the first block's offset, block...    (numbers are varints)
//	head     = length, the output's frames before its first records (the schema and dictionaries)
//	block    = stored size, uncompressed size, number of keys, (length, key)...
//	locator  = the stored size of the index's frame, as 4 big-endian bytes
//
// A block is one or more neighbouring frames. The blocks follow each other without gaps, up to the index.
const (
	// maxKeyBytes limits the length of a key in an index. Keys whose first maxKeyBytes bytes are equal go to the
	// same reading batch.
	maxKeyBytes = 16 << 10
	// keyBytesAfterSharedPrefix says where an index truncates a key: this many bytes after the prefix that the key
	// shares with a neighbouring key.
	keyBytesAfterSharedPrefix = 32
	// maxIndexBytes is the maximum size of an index.
	maxIndexBytes = 16 << 20
	// maxBlockBytes limits the uncompressed size that an index claims for a block.
	maxBlockBytes = 1 << 36
	// trailerBytes is the stored size of everything after the index: the locator frame, and the frame that ends
	// the output.
	trailerBytes = 4 + 2*jobdata.ChunkHeaderBytes
	// blockSizeDivisor limits a block to 1/blockSizeDivisor of the bytes that precede it. So the size of an index is
	// logarithmic in the size of a large output.
	blockSizeDivisor = 1024
	// The first denselySampledBlocks blocks have up to maxKeysPerBlock keys each, and later blocks have fewer and
	// fewer. The extra keys let small outputs be divided evenly too.
	denselySampledBlocks, maxKeysPerBlock = 4, 32
)

// indexBlock is an entry of an index.
type indexBlock struct {
	storedBytes       int64 // its size in the object, in bytes
	uncompressedBytes int64 // its uncompressed size, in bytes
	// sampledKeys holds the keys of the block's first and last rows, and possibly of some rows in between. They are
	// truncated, and in ascending order.
	sampledKeys [][]byte
}

// keyColumn is the last column of a keyed batch. Partition numbers are big-endian, so that all keys compare
// as bytes.
type keyColumn struct {
	partitionNumbers []uint32
	binaryKeys       interface{ Value(int) []byte }
	encodeBuffer     [4]byte
}

// sortedKeyColumn returns a batch's keys. It fails unless they are in ascending order.
func sortedKeyColumn(batch arrow.RecordBatch) (*keyColumn, error) {
	if batch.NumCols() < 2 {
		return nil, errors.New("the records need a column and a key")
	}

	column := batch.Column(int(batch.NumCols()) - 1)
	k := &keyColumn{}
	sorted := true
	switch column := column.(type) {
	case *array.Uint32:
		k.partitionNumbers = column.Uint32Values()
		sorted = slices.IsSorted(k.partitionNumbers)
	case *array.Binary:
		k.binaryKeys = column
	case *array.LargeBinary:
		k.binaryKeys = column
	default:
		return nil, fmt.Errorf("the key has the type %s, and not UINTEGER or BLOB", column.DataType())
	}

	if column.NullN() > 0 {
		return nil, errors.New("a key is NULL")
	}
	for row := 1; k.binaryKeys != nil && sorted && row < column.Len(); row++ {
		sorted = bytes.Compare(k.binaryKeys.Value(row-1), k.binaryKeys.Value(row)) <= 0
	}
	if !sorted {
		return nil, errUnsorted
	}
	return k, nil
}

var errUnsorted = errors.New("the records are not sorted by their key")

// keyAt returns a row's key. The result is valid until the next call.
func (k *keyColumn) keyAt(row int) []byte {
	if k.binaryKeys != nil {
		return k.binaryKeys.Value(row)
	}
	return binary.BigEndian.AppendUint32(k.encodeBuffer[:0], k.partitionNumbers[row])
}

// indexBuilder builds the index of a keyed output while the output is written.
type indexBuilder struct {
	schemaFrames      []byte
	blocks            []indexBlock
	lastKey           []byte // the last row's whole key
	startOffset       int64  // the offset of the first block; 0 until it begins
	endOffset         int64  // the offset after the last block
	uncompressedBytes int64  // the uncompressed size of all blocks
	storedIndexBytes  int64  // the stored size of the index and everything after it; 0 until written

	fixedBlockBytes int64 // if not 0, a fixed block size that overrides blockSizeDivisor
}

// recordArrowMessage records an Arrow message that is about to be written at an offset. Messages that precede the first
// record batch, such as the schema, are copied into the index, because readers start in the middle of the output.
func (x *indexBuilder) recordArrowMessage(metadata *memory.Buffer, frame [][]byte, offset int64) error {
	message := ipc.NewMessage(metadata, memory.NewBufferBytes(nil))
	defer message.Release()
	switch isRecordBatch := message.Type() == ipc.MessageRecordBatch; {
	case isRecordBatch && x.startOffset == 0:
		x.startOffset = offset
		x.endOffset = offset
	case !isRecordBatch && x.startOffset == 0:
		x.schemaFrames = jobdata.AppendFrame(x.schemaFrames, frame...)
	case !isRecordBatch:
		return processor.Fatal("the stage's output can't be exchanged: the dictionary of a column changes; cast the column to VARCHAR")
	}
	return nil
}

// writeKeyedFrame writes a batch, and adds it to the index.
func (w *Writer) writeKeyedFrame(batch arrow.RecordBatch) error {
	x := w.index
	rows := int(batch.NumRows())
	keys, err := sortedKeyColumn(batch)
	if err == nil && rows > 0 && bytes.Compare(x.lastKey, keys.keyAt(0)) > 0 {
		err = errUnsorted
	}
	if err != nil {
		return processor.Fatal("the stage's output can't be exchanged: %v", err)
	}
	if rows == 0 {
		return nil
	}

	before := w.output.GetBytes()
	if err := w.arrowStream.Write(batch); err != nil {
		return err
	}
	x.addFrame(keys, rows, w.output.GetBytes()-before, w.frameWriter.Size())
	return nil
}

// addFrame adds a frame of records to the index, given its uncompressed size and the offset at which it ends.
func (x *indexBuilder) addFrame(keys *keyColumn, rows int, uncompressedBytes, end int64) {
	storedBytes := end - x.endOffset
	precedingBytes := x.uncompressedBytes
	x.endOffset = end
	x.uncompressedBytes += uncompressedBytes
	x.lastKey = append(x.lastKey[:0], keys.keyAt(rows-1)...)

	// Extend the last block while it is below its target size. It then keeps only its first and last key.
	if n := len(x.blocks); n > 0 && x.blocks[n-1].uncompressedBytes < cmp.Or(x.fixedBlockBytes, precedingBytes/blockSizeDivisor) {
		block := &x.blocks[n-1]
		block.storedBytes += storedBytes
		block.uncompressedBytes += uncompressedBytes
		block.sampledKeys = [][]byte{block.sampledKeys[0], cloneTruncatedKey(x.lastKey)}
		return
	}

	// Start a new block, and sample evenly spaced rows, including the first and the last. The first four blocks get 32
	// keys each, the eighth gets 16, and from the 43rd on they get 2.
	b := indexBlock{storedBytes: storedBytes, uncompressedBytes: uncompressedBytes}
	count := min(rows, maxKeysPerBlock, max(denselySampledBlocks*maxKeysPerBlock/(len(x.blocks)+1), 2))
	for i := range count {
		b.sampledKeys = append(b.sampledKeys, cloneTruncatedKey(keys.keyAt(i*(rows-1)/max(count-1, 1))))
	}
	x.blocks = append(x.blocks, b)
}

// cloneTruncatedKey returns a copy of a key, truncated to maxKeyBytes.
func cloneTruncatedKey(key []byte) []byte { return bytes.Clone(key[:min(len(key), maxKeyBytes)]) }

// shortenKeys truncates each key shortly after the first byte that distinguishes it from its neighbours, which keeps
// their order. If the keys would still take more than half of maxIndexBytes, all are truncated to the same length.
func (x *indexBuilder) shortenKeys() {
	var keys []*[]byte
	for _, b := range x.blocks {
		for i := range b.sampledKeys {
			keys = append(keys, &b.sampledKeys[i])
		}
	}
	if len(keys) < 2 {
		return
	}

	sharedWithPrevious := 0
	total := 0
	for i, key := range keys {
		sharedWithNext := 0
		if i+1 < len(keys) {
			sharedWithNext = commonPrefixLen(*key, *keys[i+1])
		}
		*key = (*key)[:min(len(*key), max(sharedWithPrevious, sharedWithNext)+keyBytesAfterSharedPrefix)]
		sharedWithPrevious = sharedWithNext
		total += len(*key)
	}

	if total > maxIndexBytes/2 {
		for _, key := range keys {
			*key = (*key)[:min(len(*key), maxIndexBytes/2/len(keys))]
		}
	}
}

func commonPrefixLen(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// writeIndex writes the index and its locator.
func (w *Writer) writeIndex() error {
	x := w.index
	start := w.frameWriter.Size()
	x.shortenKeys()
	data := protowire.AppendVarint(protowire.AppendBytes(nil, x.schemaFrames), uint64(cmp.Or(x.startOffset, start)))
	for _, b := range x.blocks {
		for _, n := range []int64{b.storedBytes, b.uncompressedBytes, int64(len(b.sampledKeys))} {
			data = protowire.AppendVarint(data, uint64(n))
		}
		for _, key := range b.sampledKeys {
			data = protowire.AppendBytes(data, key)
		}
	}

	if len(data) > maxIndexBytes {
		return processor.Fatal("the stage's output can't be exchanged: its column types and its index take %d bytes (at most %d)", len(data), maxIndexBytes)
	}
	if err := w.WriteFrame(data); err != nil {
		return err
	}
	w.index.storedIndexBytes = w.frameWriter.Size() - start + trailerBytes
	return w.WriteFrame(binary.BigEndian.AppendUint32(nil, uint32(w.frameWriter.Size()-start)))
}

// outputIndex is the index of one batch's output. Its blocks are kept in encoded form, which takes far less memory.
type outputIndex struct {
	schemaFrames, encodedBlocks []byte
	startOffset, endOffset      int64 // the offsets of the blocks in their object
}

// readIndex reads the index of the batch output that lies in span s. The argument tail holds the last bytes of the
// span. If the index doesn't fit in tail, readIndex makes another read.
func readIndex(ctx context.Context, from store.Store, s outputSpan, tail []byte) (outputIndex, error) {
	if len(tail) < trailerBytes {
		return outputIndex{}, damageError(ctx, s.output, "it has no index")
	}

	end := s.to - trailerBytes
	locator, err := readFinalFrame(newFrameReader(ctx, from, s.output, tail[len(tail)-trailerBytes:], end))
	if err != nil {
		return outputIndex{}, err
	}
	if len(locator) != 4 {
		return outputIndex{}, damageError(ctx, s.output, "it has no index")
	}
	stored := int64(binary.BigEndian.Uint32(locator))
	if stored > min(end-s.from, 2*maxIndexBytes) {
		return outputIndex{}, damageError(ctx, s.output, "its index is too long")
	}

	start := end - stored
	if s.to-start > int64(len(tail)) {
		if tail, err = (outputSpan{s.output, start, s.to}).readBytes(ctx, from); err != nil {
			return outputIndex{}, err
		}
	}
	data, err := readIndexFrame(newFrameReader(ctx, from, s.output, tail[int64(len(tail))-(s.to-start):], start))
	if err != nil {
		return outputIndex{}, err
	}

	x, ok := parseIndex(data, s.from, start)
	if !ok {
		return outputIndex{}, damageError(ctx, s.output, "its index is malformed or doesn't match its content")
	}
	return x, nil
}

// readIndexFrame reads the next frame. It fails if the frame is longer than an index may be.
func readIndexFrame(from *jobdata.Reader) ([]byte, error) {
	switch n, err := from.NextFrame(); {
	case err != nil:
		return nil, err
	case n > maxIndexBytes:
		return nil, from.ReportDamage("its index is too long")
	}
	return from.ReadRestOfFrame(nil)
}

// readFinalFrame reads the next frame. It fails unless that frame is the last one of the output.
func readFinalFrame(from *jobdata.Reader) ([]byte, error) {
	frame, err := readIndexFrame(from)
	if err != nil {
		return nil, err
	}
	_, err = from.NextFrameOfSingleOutput()
	switch err {
	case io.EOF:
		return frame, nil
	case nil:
		return nil, from.ReportDamage("it has no index")
	}
	return nil, err
}

// parseIndex decodes and checks an index. The indexed output begins at offset from, and its blocks end at offset
// to.
func parseIndex(data []byte, from, to int64) (x outputIndex, ok bool) {
	head, n := protowire.ConsumeBytes(data)
	if n < 0 {
		return outputIndex{}, false
	}

	firstBlockOffset, used := protowire.ConsumeVarint(data[n:])
	if used < 0 || firstBlockOffset > uint64(to-from) {
		return outputIndex{}, false
	}
	x = outputIndex{schemaFrames: head, encodedBlocks: data[n+used:], startOffset: from + int64(firstBlockOffset), endOffset: to}
	return x, x.forEachBlock(func(int64, indexBlock) {})
}

// forEachBlock calls f with every block and its offset, and reports whether the blocks are valid. The slice
// b.sampledKeys is reused between calls, so f must not keep it.
func (x outputIndex) forEachBlock(f func(offset int64, b indexBlock)) bool {
	data := x.encodedBlocks
	offset := x.startOffset
	readNumber := func(limit int64) int64 { // reads a number; returns 0 if it is invalid
		v, n := protowire.ConsumeVarint(data)
		if n < 0 || limit < 0 || v > uint64(limit) {
			return 0
		}
		data = data[n:]
		return int64(v)
	}

	var b indexBlock
	var last []byte
	for len(data) > 0 {
		// An invalid size is read as 0. The block then gets no keys, and is rejected below.
		b.storedBytes = readNumber(x.endOffset - offset)
		b.sampledKeys = b.sampledKeys[:0]
		b.uncompressedBytes = readNumber(maxBlockBytes)
		for range readNumber(min(maxKeysPerBlock, b.storedBytes, b.uncompressedBytes)) {
			key, n := protowire.ConsumeBytes(data)
			if n < 0 || len(key) > maxKeyBytes || bytes.Compare(last, key) > 0 {
				return false
			}
			data = data[n:]
			last = key
			b.sampledKeys = append(b.sampledKeys, key)
		}
		if len(b.sampledKeys) == 0 {
			return false
		}
		f(offset, b)
		offset += b.storedBytes
	}
	return offset == x.endOffset
}

package format

import (
	"bytes"
	"encoding/binary"
	"hash/maphash"
	"math/bits"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
)

// maxPageBytes is the most text that is written as one page.
const maxPageBytes = 2 * rowGroupBytes

// textBytes returns the size of a column's texts; 0 for other types.
func textBytes(column *arrow.Chunked) (size int) {
	for _, chunk := range column.Chunks() {
		if texts, ok := chunk.(*array.String); ok && texts.Len() > 0 {
			size += len(texts.ValueBytes())
		}
	}
	return size
}

// plainWidth returns the size in bytes of values that are the same in Arrow and in Parquet; 0 for
// text. It returns false for other types.
func plainWidth(t arrow.DataType) (width int, ok bool) {
	switch t.ID() {
	case arrow.STRING:
		return 0, true
	case arrow.INT32, arrow.FLOAT32, arrow.DATE32:
		return 4, true
	case arrow.INT64, arrow.FLOAT64:
		return 8, true
	case arrow.TIMESTAMP:
		return 8, t.(*arrow.TimestampType).Unit != arrow.Second
	}
	return 0, false
}

// columnWriter writes columns of the most common types, each as one page and perhaps a dictionary.
// Arrow's writer takes more than twice as long, because it handles one value at a time.
type columnWriter struct {
	bytes.Buffer // the columns so far

	width      int    // of the current column's values; 0 for text
	page       []byte // its definition levels, and then its values
	valid      []byte // its bitmap of the rows that are not NULL
	dictionary dictionary
	scratch    bytes.Buffer // empty between columns
}

// Tell returns the offset of the next byte.
func (w *columnWriter) Tell() int64 { return int64(w.Len()) }

// writePlain writes a column whose values have a plainWidth.
func (w *columnWriter) writePlain(meta *metadata.ColumnChunkMetaDataBuilder, column *arrow.Chunked, width int) error {
	pages, err := file.NewPageWriter(w, compress.Codecs.Snappy, 0, meta, 0, 0, memory.DefaultAllocator, false, nil, nil)
	if err != nil {
		return err
	}
	if w.width, w.page = width, w.page[:0]; meta.Descr().MaxDefinitionLevel() > 0 {
		w.appendLevels(column)
	}
	levels := len(w.page)
	for _, chunk := range column.Chunks() {
		w.appendValues(chunk)
	}
	values, encoding, d := w.page[levels:], parquet.Encodings.Plain, &w.dictionary
	if d.build(values, width) {
		values, encoding, w.page = d.values, parquet.Encodings.RLEDict, d.appendIndices(w.page[:levels])
		if _, err := pages.WriteDictionaryPage(file.NewDictionaryPage(memory.NewBufferBytes(values), int32(len(d.keys)), parquet.Encodings.Plain)); err != nil {
			return err
		}
	}
	if err := w.setStatistics(meta, values, int64(column.NullN())); err != nil {
		return err
	}
	data, rle := memory.NewBufferBytes(pages.Compress(&w.scratch, w.page)), parquet.Encodings.RLE
	if _, err := pages.WriteDataPage(file.NewDataPageV1(data, int32(column.Len()), encoding, rle, rle, int32(len(w.page)))); err != nil {
		return err
	}
	return pages.Close(encoding == parquet.Encodings.RLEDict, false)
}

// appendLevels begins the page with the definition levels: a run of ones, or the bitmap of valid rows.
func (w *columnWriter) appendLevels(column *arrow.Chunked) {
	header, at := 2*column.Len(), 0
	if w.valid = append(w.valid[:0], 1); column.NullN() > 0 {
		w.valid = append(w.valid[:0], make([]byte, (column.Len()+7)/8)...)
		header = 2*len(w.valid) + 1
		for _, chunk := range column.Chunks() {
			if chunk.NullN() > 0 {
				bitutil.CopyBitmap(chunk.NullBitmapBytes(), chunk.Data().Offset(), chunk.Len(), w.valid, at)
			} else {
				bitutil.SetBitsTo(w.valid, int64(at), int64(chunk.Len()), true)
			}
			at += chunk.Len()
		}
	}
	w.page = append(binary.AppendUvarint(append(w.page, 0, 0, 0, 0), uint64(header)), w.valid...)
	binary.LittleEndian.PutUint32(w.page, uint32(len(w.page)-4))
}

// appendValues appends the values that are not NULL, in the encoding PLAIN.
func (w *columnWriter) appendValues(chunk arrow.Array) {
	page, nulls := w.page, chunk.NullN() > 0
	if texts, ok := chunk.(*array.String); ok {
		for i := range texts.Len() {
			if !nulls || texts.IsValid(i) {
				text := texts.Value(i)
				page = append(binary.LittleEndian.AppendUint32(page, uint32(len(text))), text...)
			}
		}
	} else if chunk.NullN() < chunk.Len() {
		values := chunk.Data().Buffers()[1].Bytes()[chunk.Data().Offset()*w.width:]
		for from, to := 0, chunk.Len(); from < chunk.Len(); from = to + 1 {
			if nulls {
				for to = from; to < chunk.Len() && chunk.IsValid(to); {
					to++
				}
			}
			page = append(page, values[from*w.width:to*w.width]...)
		}
	}
	w.page = page
}

// setStatistics notes the least and the greatest of some PLAIN values.
func (w *columnWriter) setStatistics(meta *metadata.ColumnChunkMetaDataBuilder, values []byte, nulls int64) error {
	all := metadata.NewStatistics(meta.Descr(), memory.DefaultAllocator)
	switch s := all.(type) {
	case *metadata.Int32Statistics:
		s.Update(arrow.GetData[int32](values), nulls)
	case *metadata.Int64Statistics:
		s.Update(arrow.GetData[int64](values), nulls)
	case *metadata.Float32Statistics:
		s.Update(arrow.GetData[float32](values), nulls)
	case *metadata.Float64Statistics:
		s.Update(arrow.GetData[float64](values), nulls)
	case *metadata.ByteArrayStatistics:
		s.Update(extremeTexts(values), nulls)
	}
	encoded, err := all.Encode()
	encoded.ApplyStatSizeLimits(int(parquet.DefaultMaxStatsSize))
	encoded.Signed = w.width > 0
	meta.SetStats(encoded)
	return err
}

// textSize returns the size of the first PLAIN text, with its four bytes of length.
func textSize(values []byte) int { return 4 + int(binary.LittleEndian.Uint32(values)) }

// extremeTexts returns copies of the least and the greatest of some PLAIN texts; nil if there are none.
func extremeTexts(values []byte) []parquet.ByteArray {
	if len(values) == 0 {
		return nil
	}
	least, greatest := values[4:textSize(values)], values[4:textSize(values)]
	for ; len(values) > 0; values = values[textSize(values):] {
		if text := values[4:textSize(values)]; bytes.Compare(text, least) < 0 {
			least = text
		} else if bytes.Compare(text, greatest) > 0 {
			greatest = text
		}
	}
	return []parquet.ByteArray{bytes.Clone(least), bytes.Clone(greatest)}
}

// dictionary numbers the distinct values of a column.
type dictionary struct {
	values  []byte   // distinct and PLAIN
	keys    []uint64 // of each: its bytes if they fit, or else a hash
	starts  []int32  // of each in values
	indices []uint16 // of the column's values
	// slots is a hash table of indices, plus one. It is at most half full: a value has four bytes or more.
	slots [1 << slotBits]uint16
}

const slotBits = 15

var textSeed = maphash.MakeSeed()

// build numbers some PLAIN values. It returns false if there are none, or if the distinct ones
// exceed dictionaryBytes.
func (d *dictionary) build(values []byte, width int) bool {
	d.values, d.keys, d.starts, d.indices = d.values[:0], d.keys[:0], d.starts[:0], d.indices[:0]
	clear(d.slots[:])
	values = slices.Grow(values, 8) // so that the last value's key can be read
	for at, size := 0, width; at < len(values); at += size {
		key := binary.LittleEndian.Uint64(values[at : at+8])
		if width == 0 {
			size = 4 + int(uint32(key))
		}
		value := values[at : at+size]
		if size <= 8 {
			key &= ^uint64(0) >> ((64 - 8*size) & 63)
		} else {
			key = maphash.Bytes(textSeed, value) | 1<<31 // no short text has that bit in its length
		}
		for slot := key * 0x9e3779b97f4a7c15 >> (64 - slotBits); ; slot = (slot + 1) % (1 << slotBits) {
			if d.slots[slot] == 0 {
				if len(d.values)+size > dictionaryBytes {
					return false
				}
				d.keys, d.starts, d.values = append(d.keys, key), append(d.starts, int32(len(d.values))), append(d.values, value...)
				d.slots[slot] = uint16(len(d.keys))
			}
			if i := d.slots[slot] - 1; d.keys[i] == key && (size <= 8 || bytes.HasPrefix(d.values[d.starts[i]:], value)) {
				d.indices = append(d.indices, i)
				break
			}
		}
	}
	return len(values) > 0
}

// appendIndices appends the indices as one bit-packed run. Snappy shortens repetitions in it.
func (d *dictionary) appendIndices(page []byte) []byte {
	width := max(bits.Len(uint(len(d.keys)-1)), 1)
	indices := append(d.indices, make([]uint16, -len(d.indices)&7)...) // a run has groups of eight
	page = binary.AppendUvarint(append(page, byte(width)), uint64(len(indices)/8*2+1))
	var pending, have uint64
	for _, i := range indices {
		pending |= uint64(i) << (have & 63)
		if have += uint64(width); have >= 32 {
			page, pending, have = binary.LittleEndian.AppendUint32(page, uint32(pending)), pending>>32, have-32
		}
	}
	return binary.LittleEndian.AppendUint32(page, uint32(pending))[:len(page)+int(have/8)]
}

package python

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file converts records to the argument of a batch function, in the format that --python-batches specifies:
//
//   - numpy: a dict with an array for each column.
//   - pandas: a dict of columns, from which arguments.py builds a DataFrame.
//   - Polars and Arrow: an Arrow IPC stream.
//
// The pickle describes only the structure, as calls of helper functions in arguments.py. Bulk data follows it in
// out-of-band buffers, which Python uses without copying. Columns without a native representation fall back to one
// Python object per value (see columns.go).

// batchPickler encodes many records as one Python value. The function `receive` in arguments.py reads it.
type batchPickler struct {
	valuePickler
	// stacksEqualLengthLists means that a column of number lists becomes one array with an additional dimension,
	// provided that all the lists have the same length.
	stacksEqualLengthLists bool
	outOfBandBuffers       [][][]byte // the parts of each bytearray that is sent outside the pickle
}

// writeMessage writes the number of buffers, and then each buffer's length and content. The first buffer is the pickle.
func (bp *batchPickler) writeMessage(to io.Writer, value pickle) error {
	if bp.badValueReason != "" {
		value = bp.appendHelperRef(nil, "refuse").appendString(bp.badValueReason).appendCall(1)
	}
	buffers := append([][][]byte{{newPickle(), bp.memoPrelude, value, {opStop}}}, bp.outOfBandBuffers...)
	all := net.Buffers{binary.LittleEndian.AppendUint64(nil, uint64(len(buffers)))}
	for _, parts := range buffers {
		all = append(append(all, binary.LittleEndian.AppendUint64(nil, uint64(totalBytes(parts)))), parts...)
	}
	_, err := all.WriteTo(to)
	return err
}

// appendOutOfBandBuffer is like pickle.appendBytearray, but doesn't copy the data.
func (bp *batchPickler) appendOutOfBandBuffer(p pickle, parts ...[]byte) pickle {
	bp.outOfBandBuffers = append(bp.outOfBandBuffers, parts)
	return append(p, opNextBuffer)
}

func (bp *batchPickler) appendHelperRef(p pickle, name string) pickle {
	return p.appendMemoRef(bp.memoizeGlobal(helperModuleName, name))
}

// pickleBatches pickles one or more record batches with the same schema, in one of the formats of --python-batches.
func (bp *batchPickler) pickleBatches(batchFormat string, batches []arrow.RecordBatch) pickle {
	switch batchFormat {
	case "numpy":
		if isWholeFileSchema(batches[0].Schema()) {
			return bp.appendColumnDict(bp.appendHelperRef(nil, "File"), batches, bp.appendNumpyColumn).appendCall(1)
		}
		return bp.appendColumnDict(nil, batches, bp.appendNumpyColumn)
	case "pandas":
		return bp.appendColumnDict(bp.appendHelperRef(nil, "frame"), batches, bp.appendPandasColumn).appendCall(1)
	case "polars":
		batches = bp.convertForPolars(batches)
		defer releaseBatches(batches)
		return bp.pickleArrowStream("polars_frame", batches)
	}
	return bp.pickleArrowStream("arrow_table", batches)
}

// forEachColumn calls f for each column. It renames the field that it passes to f, so that the name is the column's
// key in the Python dict.
func (bp *batchPickler) forEachColumn(batches []arrow.RecordBatch, f func(arrow.Field, []arrow.Array)) {
	fields := batches[0].Schema().Fields()
	bp.forEachDictKey(fields, func(k int, key string) {
		field := fields[k]
		chunks := make([]arrow.Array, len(batches))
		for i, batch := range batches {
			chunks[i] = batch.Column(k)
		}
		if narrow := bp.narrowTo64Bits(field, chunks); narrow != nil {
			field = arrow.Field{Type: narrow[0].DataType(), Nullable: true}
			chunks = narrow
		}
		field.Name = key
		f(field, chunks)
	})
}

// columnAppender pickles a whole column, which is given as one chunk per record batch.
type columnAppender func(p pickle, f arrow.Field, chunks []arrow.Array) pickle

// appendColumnDict pickles a dict that maps each column's name to its values.
func (bp *batchPickler) appendColumnDict(p pickle, batches []arrow.RecordBatch, column columnAppender) pickle {
	p = append(p, opEmptyDict, opMark)
	bp.forEachColumn(batches, func(f arrow.Field, chunks []arrow.Array) { p = column(p.appendString(f.Name), f, chunks) })
	return append(p, opSetItems)
}

// narrowTo64Bits converts intervals and sums of integers to 64-bit types, which DataFrames can compute with. It returns
// nil for other types, and if a value doesn't fit.
func (bp *batchPickler) narrowTo64Bits(f arrow.Field, chunks []arrow.Array) (narrow []arrow.Array) {
	for _, chunk := range chunks {
		to, read := bp.int64Reader(f, chunk)
		if read == nil {
			return nil
		}
		b := array.NewInt64Builder(memory.DefaultAllocator)
		for i := range chunk.Len() {
			if chunk.IsNull(i) {
				b.AppendNull()
			} else if n, fits := read(i); fits {
				b.Append(n)
			} else {
				return nil
			}
		}
		narrow = append(narrow, array.MakeFromData(array.NewData(to, chunk.Len(), b.NewArray().Data().Buffers(), nil, chunk.NullN(), 0)))
	}
	return narrow
}

// int64Reader returns the 64-bit type for a column and a function that reads its values, or nil if there is no such
// type.
func (bp *batchPickler) int64Reader(f arrow.Field, chunk arrow.Array) (arrow.DataType, func(row int) (n int64, fits bool)) {
	switch v := chunk.(type) {
	case *array.Decimal128:
		if format.SQLTypeName(f.Type) == "DECIMAL(38,0)" && originalPythonType(f) == "" {
			return arrow.PrimitiveTypes.Int64, func(i int) (int64, bool) { return decimalToInt64(v, i) }
		}
	case *array.MonthInterval, *array.DayTimeInterval, *array.MonthDayNanoInterval:
		length := bp.intervalReader(v)
		return arrow.FixedWidthTypes.Duration_us, func(i int) (int64, bool) {
			seconds, micros := length(i)
			return seconds*1e6 + micros, max(seconds, -seconds) < math.MaxInt64/1_000_000
		}
	}
	return nil, nil
}

// isNumericListField reports whether a column holds lists of numbers that a batch function receives as arrays, although
// a per-record function receives them as lists.
func isNumericListField(f arrow.Field) bool {
	hasNumbers := listElementType(f.Type) != nil && isFixedShapeNumeric(listElementType(f.Type))
	return hasNumbers && originalPythonType(f) == "" && !hasTensorElements(f.Type)
}

// appendNumpyColumn pickles a column as a typed numpy array if it can, and otherwise as an array of objects.
func (bp *batchPickler) appendNumpyColumn(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	addsDimensions := becomesNumpyArray(f) || bp.stacksEqualLengthLists && isNumericListField(f)
	if numpyType(f.Type) == "" && !addsDimensions {
		return bp.appendObjectColumn(p, f, chunks)
	}
	rows := make([]arraySlice, len(chunks))
	for i, chunk := range chunks {
		rows[i] = arraySlice{chunk, 0, chunk.Len()}
	}
	d, ok := flattenNestedLists(rows...)
	if !ok {
		return bp.appendObjectColumn(p, f, chunks)
	}
	if shape := bp.argumentTensorShape(f); shape != nil {
		d.shape = append(d.shape[:1], shape...)
	}
	return d.appendPickle(bp.appendHelperRef(p, "array"), bp.appendOutOfBandBuffer)
}

// appendObjectColumn pickles a column as a numpy array of objects. The objects are the values that a per-record
// function would get.
func (bp *batchPickler) appendObjectColumn(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	p = append(bp.appendHelperRef(p, "objects"), opEmptyList)
	for _, chunk := range chunks {
		item := bp.nullableAppender(f, chunk)
		if isNumericListField(f) {
			item = bp.tensorAppender(f, chunk, item)
		}
		p = append(p, opMark)
		for i := range chunk.Len() {
			// Grow the pickle in one large step, because append would take many small ones.
			if len(p) > cap(p)/4*3 {
				p = slices.Grow(p, 2*len(p))
			}
			p = item(p, i)
		}
		p = append(p, opAppends)
	}
	return p.appendCall(1)
}

func (bp *batchPickler) appendPandasColumn(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	isParsed := format.FieldSQLType(f) == "JSON" || format.FieldSQLType(f) == "UUID"
	switch t := f.Type.(type) {
	case *arrow.TimestampType:
		if t.TimeZone != "" {
			return bp.appendNumpyColumn(bp.appendHelperRef(p, "zoned"), f, chunks).appendMemoRef(bp.memoizeTimeZone(t.TimeZone)).appendCall(2)
		}
	case *arrow.StringType, *arrow.LargeStringType, *arrow.StringViewType:
		if !isParsed {
			return bp.appendStringColumn(p, chunks)
		}
	case *arrow.DictionaryType:
		if _, ok := chunks[0].(*array.Dictionary).Dictionary().(stringArray); ok && !isParsed {
			return bp.appendCategoricalColumn(p, chunks).appendBool(t.Ordered).appendCall(3)
		}
	// These types are passed as Python objects, because pandas has no date type and its columns have only one
	// dimension.
	case *arrow.Date32Type, arrow.ListLikeType:
		return bp.appendObjectColumn(p, f, chunks)
	}
	return bp.appendNumpyColumn(p, f, chunks)
}

// stringArray is an Arrow array of any string type.
type stringArray interface {
	arrow.Array
	Value(row int) string
}

// appendStringColumn pickles strings without creating an object for each string.
func (bp *batchPickler) appendStringColumn(p pickle, chunks []arrow.Array) pickle {
	rows := 0
	for _, chunk := range chunks {
		rows += chunk.Len()
	}

	// Use Arrow's layout: the strings' offsets, their concatenated bytes, and a validity bitmap.
	bounds := make([]int64, 1, rows+1)
	data := make([][]byte, len(chunks))
	valid := make([]byte, rows/8+1)
	for k, chunk := range chunks {
		v := chunk.(stringArray)
		start := bounds[len(bounds)-1]
		if plain, ok := chunk.(*array.String); ok && v.Len() > 0 {
			data[k] = make([]byte, 0, len(plain.ValueBytes()))
		}
		for i := range v.Len() {
			if v.IsValid(i) {
				bitutil.SetBit(valid, len(bounds)-1)
				data[k] = append(data[k], v.Value(i)...)
			}
			bounds = append(bounds, start+int64(len(data[k])))
		}
	}

	p = bp.appendOutOfBandBuffer(bp.appendHelperRef(p, "texts"), arrow.GetBytes(bounds))
	return bp.appendOutOfBandBuffer(bp.appendOutOfBandBuffer(p, data...), valid).appendCall(3)
}

// appendCategoricalColumn pickles a dictionary column: first the helper function `categories`, then the codes and the
// category names. It merges the chunks' dictionaries, which may differ.
func (bp *batchPickler) appendCategoricalColumn(p pickle, chunks []arrow.Array) pickle {
	codes := array.NewInt32Builder(memory.DefaultAllocator)
	names := pickle{opEmptyList, opMark}
	known := map[string]int32{} // each category's code plus 1
	for _, chunk := range chunks {
		v := chunk.(*array.Dictionary)
		dictionary := v.Dictionary().(stringArray)
		for i := range dictionary.Len() {
			if dictionary.IsValid(i) && known[dictionary.Value(i)] == 0 {
				names = names.appendString(dictionary.Value(i))
				known[dictionary.Value(i)] = int32(len(known) + 1)
			}
		}
		for i := range v.Len() {
			if v.IsValid(i) && dictionary.IsValid(v.GetValueIndex(i)) {
				codes.Append(known[dictionary.Value(v.GetValueIndex(i))] - 1)
			} else {
				codes.Append(-1)
			}
		}
	}

	p = bp.appendNumpyColumn(bp.appendHelperRef(p, "categories"), arrow.Field{Type: codes.Type()}, []arrow.Array{codes.NewArray()})
	return append(append(p, names...), opAppends)
}

// polarsUnsupportedTypes are the types on which Polars fails or panics.
var polarsUnsupportedTypes = []arrow.Type{
	arrow.SPARSE_UNION, arrow.DENSE_UNION, arrow.RUN_END_ENCODED, arrow.LIST_VIEW, arrow.LARGE_LIST_VIEW, arrow.DECIMAL256,
	arrow.INTERVAL_MONTHS, arrow.INTERVAL_DAY_TIME, arrow.INTERVAL_MONTH_DAY_NANO,
}

func isUnsupportedInPolars(f arrow.Field) bool {
	if t, ok := f.Type.(*arrow.StructType); ok {
		return slices.ContainsFunc(t.Fields(), func(child arrow.Field) bool { return len(t.FieldIndices(child.Name)) > 1 })
	}
	return slices.Contains(polarsUnsupportedTypes, f.Type.ID())
}

// convertForPolars returns the batches with unique column names and narrowed types. It sets unsupportedTypeErr if
// Polars can't read a column. The caller releases the result.
func (bp *batchPickler) convertForPolars(batches []arrow.RecordBatch) (converted []arrow.RecordBatch) {
	var fields []arrow.Field
	arrays := make([][]arrow.Array, len(batches))
	bp.forEachColumn(batches, func(f arrow.Field, chunks []arrow.Array) {
		if format.AnyNestedField(f, isUnsupportedInPolars) {
			bp.unsupportedTypeErr = fmt.Errorf(
				"column %q: Polars lacks the type %s: cast it in an earlier SQL stage, or use another format", f.Name, f.Type)
		}
		fields = append(fields, f)
		for i, chunk := range chunks {
			arrays[i] = append(arrays[i], chunk)
		}
	})
	for i, batch := range batches {
		converted = append(converted, array.NewRecordBatch(arrow.NewSchema(fields, nil), arrays[i], batch.NumRows()))
	}
	return converted
}

// pickleArrowStream pickles a call of the named Python function, with the batches as an Arrow IPC stream.
func (bp *batchPickler) pickleArrowStream(function string, batches []arrow.RecordBatch) pickle {
	var stream bytes.Buffer
	writer := ipc.NewWriter(&stream, ipc.WithSchema(batches[0].Schema()))
	for _, batch := range batches {
		bp.unsupportedTypeErr = cmp.Or(bp.unsupportedTypeErr, writer.Write(batch))
	}
	bp.unsupportedTypeErr = cmp.Or(bp.unsupportedTypeErr, writer.Close())
	return bp.appendOutOfBandBuffer(bp.appendHelperRef(nil, function), stream.Bytes()).appendCall(1)
}

func releaseBatches(batches []arrow.RecordBatch) {
	for _, batch := range batches {
		batch.Release()
	}
}

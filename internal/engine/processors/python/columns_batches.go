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

// message encodes many records as one Python value. The function `receive` in arguments.py reads it.
type message struct {
	columns
	// stacks means that a column of number lists becomes one array with an additional dimension, provided that all
	// the lists have the same length.
	stacks  bool
	buffers [][][]byte // the parts of each bytearray that is sent outside the pickle
}

// write writes the number of buffers, and then each buffer's length and content. The first buffer is the pickle.
func (m *message) write(to io.Writer, value pickle) error {
	if m.fault != "" {
		value = m.helper(nil, "refuse").text(m.fault).call(1)
	}
	buffers := append([][][]byte{{newPickle(), m.prelude, value, {'.'}}}, m.buffers...)
	all := net.Buffers{binary.LittleEndian.AppendUint64(nil, uint64(len(buffers)))}
	for _, parts := range buffers {
		all = append(append(all, binary.LittleEndian.AppendUint64(nil, uint64(totalBytes(parts)))), parts...)
	}
	_, err := all.WriteTo(to)
	return err
}

// buffer is like pickle.bytearray, but doesn't copy the data.
func (m *message) buffer(p pickle, parts ...[]byte) pickle {
	m.buffers = append(m.buffers, parts)
	return append(p, 0x97)
}

func (m *message) helper(p pickle, name string) pickle { return p.memo(m.global(helpers, name)) }

// batch pickles one or more record batches with the same schema, in one of the formats of --python-batches.
func (m *message) batch(as string, batches []arrow.RecordBatch) pickle {
	switch as {
	case "numpy":
		if isFile(batches[0].Schema()) {
			return m.byName(m.helper(nil, "File"), batches, m.numpyColumn).call(1)
		}
		return m.byName(nil, batches, m.numpyColumn)
	case "pandas":
		return m.byName(m.helper(nil, "frame"), batches, m.pandasColumn).call(1)
	case "polars":
		batches = m.forPolars(batches)
		defer releaseBatches(batches)
		return m.stream("polars_frame", batches)
	}
	return m.stream("arrow_table", batches)
}

// eachColumn calls f for each column. It renames the field that it passes to f, so that the name is the column's
// key in the Python dict.
func (m *message) eachColumn(batches []arrow.RecordBatch, f func(arrow.Field, []arrow.Array)) {
	fields := batches[0].Schema().Fields()
	m.eachKey(fields, func(k int, key string) {
		field := fields[k]
		chunks := make([]arrow.Array, len(batches))
		for i, batch := range batches {
			chunks[i] = batch.Column(k)
		}
		if narrow := m.narrowed(field, chunks); narrow != nil {
			field = arrow.Field{Type: narrow[0].DataType(), Nullable: true}
			chunks = narrow
		}
		field.Name = key
		f(field, chunks)
	})
}

func (m *message) byName(p pickle, batches []arrow.RecordBatch, column func(pickle, arrow.Field, []arrow.Array) pickle) pickle {
	p = append(p, '}', '(')
	m.eachColumn(batches, func(f arrow.Field, chunks []arrow.Array) { p = column(p.text(f.Name), f, chunks) })
	return append(p, 'u')
}

// narrowed converts intervals and sums of integers to 64-bit types, which DataFrames can compute with. It returns
// nil for other types, and if a value doesn't fit.
func (m *message) narrowed(f arrow.Field, chunks []arrow.Array) (narrow []arrow.Array) {
	for _, chunk := range chunks {
		to, read := m.reader64(f, chunk)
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

func (m *message) reader64(f arrow.Field, chunk arrow.Array) (arrow.DataType, func(row int) (n int64, fits bool)) {
	switch v := chunk.(type) {
	case *array.Decimal128:
		if format.TypeName(f.Type) == "DECIMAL(38,0)" && formerType(f) == "" {
			return arrow.PrimitiveTypes.Int64, func(i int) (int64, bool) { return in64Bits(v, i) }
		}
	case *array.MonthInterval, *array.DayTimeInterval, *array.MonthDayNanoInterval:
		length := m.lengths(v)
		return arrow.FixedWidthTypes.Duration_us, func(i int) (int64, bool) {
			seconds, micros := length(i)
			return seconds*1e6 + micros, max(seconds, -seconds) < math.MaxInt64/1_000_000
		}
	}
	return nil, nil
}

// isVector reports whether a column holds lists of numbers that a batch function receives as arrays, although a
// per-record function receives them as lists.
func isVector(f arrow.Field) bool {
	hasNumbers := elementOf(f.Type) != nil && hasFixedNumbers(elementOf(f.Type))
	return hasNumbers && formerType(f) == "" && !hasTensors(f.Type)
}

func (m *message) numpyColumn(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	addsDimensions := becomesArray(f) || m.stacks && isVector(f)
	if numpyType(f.Type) == "" && !addsDimensions {
		return m.objects(p, f, chunks)
	}
	rows := make([]extent, len(chunks))
	for i, chunk := range chunks {
		rows[i] = extent{chunk, 0, chunk.Len()}
	}
	d, ok := denseOf(rows...)
	if !ok {
		return m.objects(p, f, chunks)
	}
	if shape := m.tensorShape(f); shape != nil {
		d.shape = append(d.shape[:1], shape...)
	}
	return d.pickle(m.helper(p, "array"), m.buffer)
}

// objects pickles a column as a numpy array of objects. The objects are the values that a per-record function
// would get.
func (m *message) objects(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	p = append(m.helper(p, "objects"), ']')
	for _, chunk := range chunks {
		item := m.item(f, chunk)
		if isVector(f) {
			item = m.tensor(f, chunk, item)
		}
		p = append(p, '(')
		for i := range chunk.Len() {
			// Grow the pickle in one large step, because append would take many small ones.
			if len(p) > cap(p)/4*3 {
				p = slices.Grow(p, 2*len(p))
			}
			p = item(p, i)
		}
		p = append(p, 'e')
	}
	return p.call(1)
}

func (m *message) pandasColumn(p pickle, f arrow.Field, chunks []arrow.Array) pickle {
	isParsed := format.FieldType(f) == "JSON" || format.FieldType(f) == "UUID"
	switch t := f.Type.(type) {
	case *arrow.TimestampType:
		if t.TimeZone != "" {
			return m.numpyColumn(m.helper(p, "zoned"), f, chunks).memo(m.zone(t.TimeZone)).call(2)
		}
	case *arrow.StringType, *arrow.LargeStringType, *arrow.StringViewType:
		if !isParsed {
			return m.texts(p, chunks)
		}
	case *arrow.DictionaryType:
		if _, ok := chunks[0].(*array.Dictionary).Dictionary().(textArray); ok && !isParsed {
			return m.categories(p, chunks).boolean(t.Ordered).call(3)
		}
	// These types are passed as Python objects, because pandas has no date type and its columns have only one
	// dimension.
	case *arrow.Date32Type, arrow.ListLikeType:
		return m.objects(p, f, chunks)
	}
	return m.numpyColumn(p, f, chunks)
}

// textArray is an Arrow array of any string type.
type textArray interface {
	arrow.Array
	Value(row int) string
}

// texts pickles strings without creating an object for each string.
func (m *message) texts(p pickle, chunks []arrow.Array) pickle {
	rows := 0
	for _, chunk := range chunks {
		rows += chunk.Len()
	}
	bounds := make([]int64, 1, rows+1)
	data := make([][]byte, len(chunks))
	valid := make([]byte, rows/8+1)
	for k, chunk := range chunks {
		v := chunk.(textArray)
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
	p = m.buffer(m.helper(p, "texts"), arrow.GetBytes(bounds))
	return m.buffer(m.buffer(p, data...), valid).call(3)
}

// categories pickles a dictionary column: first the helper function `categories`, then the codes and the category
// names. It merges the chunks' dictionaries, which may differ.
func (m *message) categories(p pickle, chunks []arrow.Array) pickle {
	codes := array.NewInt32Builder(memory.DefaultAllocator)
	names := pickle{']', '('}
	known := map[string]int32{}
	for _, chunk := range chunks {
		v := chunk.(*array.Dictionary)
		own := v.Dictionary().(textArray)
		for i := range own.Len() {
			if own.IsValid(i) && known[own.Value(i)] == 0 {
				names = names.text(own.Value(i))
				known[own.Value(i)] = int32(len(known) + 1)
			}
		}
		for i := range v.Len() {
			if v.IsValid(i) && own.IsValid(v.GetValueIndex(i)) {
				codes.Append(known[own.Value(v.GetValueIndex(i))] - 1)
			} else {
				codes.Append(-1)
			}
		}
	}
	p = m.numpyColumn(m.helper(p, "categories"), arrow.Field{Type: codes.Type()}, []arrow.Array{codes.NewArray()})
	return append(append(p, names...), 'e')
}

// notInPolars are the types on which Polars fails or panics.
var notInPolars = []arrow.Type{
	arrow.SPARSE_UNION, arrow.DENSE_UNION, arrow.RUN_END_ENCODED, arrow.LIST_VIEW, arrow.LARGE_LIST_VIEW, arrow.DECIMAL256,
	arrow.INTERVAL_MONTHS, arrow.INTERVAL_DAY_TIME, arrow.INTERVAL_MONTH_DAY_NANO,
}

func polarsLacks(f arrow.Field) bool {
	if t, ok := f.Type.(*arrow.StructType); ok {
		return slices.ContainsFunc(t.Fields(), func(child arrow.Field) bool { return len(t.FieldIndices(child.Name)) > 1 })
	}
	return slices.Contains(notInPolars, f.Type.ID())
}

func (m *message) forPolars(batches []arrow.RecordBatch) (converted []arrow.RecordBatch) {
	var fields []arrow.Field
	arrays := make([][]arrow.Array, len(batches))
	m.eachColumn(batches, func(f arrow.Field, chunks []arrow.Array) {
		if format.AnyField(f, polarsLacks) {
			m.err = fmt.Errorf("column %q: Polars lacks the type %s: cast it in an earlier SQL stage, or use another format", f.Name, f.Type)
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

// stream pickles a call of the named Python function, with the batches as an Arrow IPC stream.
func (m *message) stream(function string, batches []arrow.RecordBatch) pickle {
	var stream bytes.Buffer
	writer := ipc.NewWriter(&stream, ipc.WithSchema(batches[0].Schema()))
	for _, batch := range batches {
		m.err = cmp.Or(m.err, writer.Write(batch))
	}
	m.err = cmp.Or(m.err, writer.Close())
	return m.buffer(m.helper(nil, function), stream.Bytes()).call(1)
}

func releaseBatches(batches []arrow.RecordBatch) {
	for _, batch := range batches {
		batch.Release()
	}
}

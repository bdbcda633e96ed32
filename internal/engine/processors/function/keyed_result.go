package function

import (
	"fmt"
	"reflect"
	"slices"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
)

// This file writes the final result of a keyed function, as columns or as JSON rows (see json_rows.go).

// keyedResult describes the result of a keyed function.
type keyedResult[V any] struct {
	columns []fieldColumn
	layout  *extsort.ResultLayout[V]
	// rowType is a struct with a field for each of the columns. encoding/json encodes it as a row.
	rowType reflect.Type
	// rowSources decode the fields of rowType from the key and the intermediate columns.
	rowSources []fieldColumn
	// layoutForJSONRows is layout, followed by the intermediate columns, from which the values can be restored.
	layoutForJSONRows *extsort.ResultLayout[V]
}

func newKeyedResult[K Key, V any](v valueEncoding[V]) (*keyedResult[V], error) {
	if slices.ContainsFunc(v.resultColumns, func(c fieldColumn) bool { return c.name == "key" }) {
		return nil, fmt.Errorf("a field of the value has the column name key, which is reserved for the key: give it another name in a tag")
	}

	keyType, encodeKeys := newKeyColumnBuilder[K]()
	r := &keyedResult[V]{
		columns: append([]fieldColumn{{name: "key", columnCodec: columnCodec{arrowType: keyType}}}, v.resultColumns...),
		layout: &extsort.ResultLayout[V]{
			KeyField: arrow.Field{Name: "key", Type: keyType}, EncodeKeys: encodeKeys,
			ValueFields: toArrowFields(v.resultColumns), EncodeValues: v.encodeResult,
		},
	}
	r.layoutForJSONRows = &extsort.ResultLayout[V]{
		KeyField: r.layout.KeyField, EncodeKeys: encodeKeys,
		ValueFields: slices.Concat(r.layout.ValueFields, v.intermediateCodec.Fields),
		EncodeValues: func(values []V) ([]arrow.Array, error) {
			result, err := v.encodeResult(values)
			if err != nil {
				return nil, err
			}
			intermediate, err := v.intermediateCodec.Encode(values)
			return append(result, intermediate...), err
		},
	}
	r.initRowType(reflect.TypeFor[K](), v.intermediateColumns)
	return r, nil
}

func (r *keyedResult[V]) initRowType(key reflect.Type, intermediate []fieldColumn) {
	keyCodec, isNumber := numberCodecsByKind[key.Kind()]
	if !isNumber {
		keyCodec = codecForType(reflect.TypeFor[string]())
	}
	r.rowSources = append([]fieldColumn{{name: "key", columnCodec: keyCodec}}, intermediate...)

	// The key's field needs a name that no field of the value has.
	fields := []reflect.StructField{{Name: "MillraceResultKey", Type: key, Tag: `json:"key"`}}
	switch value := reflect.TypeFor[V](); {
	case hasCustomEncoding(value) && !strictjson.HasMarshaler(value): // its only form is that of MarshalBinary
		fields = append(fields, reflect.StructField{Name: "Value", Type: reflect.TypeFor[[]byte](), Tag: `json:"value"`})
		r.rowSources[1].columnCodec = codecForType(fields[1].Type)
	case hasCustomEncoding(value), value.Kind() != reflect.Struct:
		fields = append(fields, reflect.StructField{Name: "Value", Type: value, Tag: `json:"value"`})
	default:
		fields = slices.AppendSeq(fields, value.Fields())
	}

	r.rowType = reflect.StructOf(fields)
	for i := range r.rowSources {
		r.rowSources[i].structOffset = r.rowType.Field(i).Offset
	}
}

// newWriter returns the layout in which an attempt must produce the result, and the function that writes it.
func (r *keyedResult[V]) newWriter(attempt *attemptState) (*extsort.ResultLayout[V], func(arrow.RecordBatch) error) {
	if attempt.step.GetJsonRows() != nil {
		row := newJSONRowColumn(r.rowType, attempt)
		return r.layoutForJSONRows, func(batch arrow.RecordBatch) error { return r.writeJSONRows(attempt, row, batch) }
	}
	return r.layout, func(batch arrow.RecordBatch) error {
		if attempt.step.GetChecksUtf8() {
			if err := checkCombinedText(batch); err != nil {
				return err
			}
		}
		return attempt.out.WriteRecords(batch)
	}
}

// checkCombinedText fails if a result has invalid UTF-8. The emitted values had none, so no record is to blame.
func checkCombinedText(batch arrow.RecordBatch) error {
	for i, column := range batch.Columns() {
		text, isText := column.(*array.String)
		for row := 0; isText && row < text.Len(); row++ {
			if !utf8.ValidString(text.Value(row)) {
				return newCombinedValueError(batch.ColumnName(i), strictjson.ErrInvalidUTF8)
			}
		}
	}
	return nil
}

func newCombinedValueError(column string, err error) error {
	return processor.Fatal("after combining the values of a key, %v", newBadValueError(column, err))
}

// writeJSONRows converts a batch with the layoutForJSONRows to JSON rows, and writes them.
func (r *keyedResult[V]) writeJSONRows(attempt *attemptState, rowColumn fieldColumn, batch arrow.RecordBatch) error {
	sources := slices.Concat(batch.Columns()[:1], batch.Columns()[len(r.columns):])
	decoders := make([]cellDecoder, len(sources))
	for i, source := range sources {
		decoders[i] = r.rowSources[i].newNullCheckingDecoder(source)
	}

	rows := array.NewStringBuilder(memory.DefaultAllocator)
	row := reflect.New(r.rowType)
	for at := range int(batch.NumRows()) {
		row.Elem().SetZero()
		for i, decode := range decoders {
			if err := decode(at, unsafe.Add(row.UnsafePointer(), r.rowSources[i].structOffset)); err != nil {
				return fmt.Errorf("column %s: %w", r.rowSources[i].name, err)
			}
		}
		if err := rowColumn.appendValue(rows, row.UnsafePointer()); err != nil {
			return newCombinedValueError(rowColumn.name, err)
		}
	}

	var fields []arrow.Field
	var columns []arrow.Array
	for _, i := range attempt.routingColumnIndexes(r.columns) {
		fields = append(fields, batch.Schema().Field(i))
		columns = append(columns, batch.Column(i))
	}
	schema := arrow.NewSchema(append(fields, toArrowFields([]fieldColumn{rowColumn})...), nil)
	result := array.NewRecordBatch(schema, append(columns, rows.NewArray()), batch.NumRows())
	defer result.Release()
	return attempt.out.WriteRecords(result)
}

// newEmptyResult returns a batch without rows, from which later steps learn the columns.
func newEmptyResult[V any](layout *extsort.ResultLayout[V]) arrow.RecordBatch {
	return processor.NewEmptyBatch(arrow.NewSchema(append([]arrow.Field{layout.KeyField}, layout.ValueFields...), nil))
}

package function

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// newStructReader returns a reader that decodes records into structs, and the columns that it may read. It matches
// columns to struct fields by name.
func newStructReader[R any](t reflect.Type) (recordReader[R], []fieldColumn, error) {
	columns, err := structColumns(t)
	flat := flatStructColumns(t)
	if err != nil && flat == nil {
		return nil, nil, err
	}
	if err != nil {
		columns = flat
	}

	decodeJSON := newJSONRecordDecoder[R]()
	all := slices.Clone(columns)
	for _, c := range flat {
		if !slices.ContainsFunc(columns, func(other fieldColumn) bool { return sqlname.Equal(other.name, c.name) }) {
			all = append(all, c)
		}
	}
	return func(ctx context.Context, attempt *attemptState, each func(R) error) error {
		if attempt.in.Format == pb.Format_FORMAT_JSON {
			return readJSONStructs(ctx, attempt, decodeJSON, each)
		}
		return attempt.readRows(ctx, func(batch arrow.RecordBatch) (func(int) error, error) {
			// An embedded struct with a name in its tag is one nested column, but a table may also have its fields.
			if flat != nil && countMatches(flat, batch.Schema()) > countMatches(columns, batch.Schema()) {
				return bindStructColumns(attempt, flat, batch, each)
			}
			return bindStructColumns(attempt, columns, batch, each)
		})
	}, all, nil
}

// countMatches returns how many of a struct's columns a schema has, or -1 if it lacks one that is required.
func countMatches(columns []fieldColumn, schema *arrow.Schema) (n int) {
	for _, c := range columns {
		if format.FieldIndex(schema, c.name) >= 0 {
			n++
		} else if !c.isOptional {
			return -1
		}
	}
	return n
}

// readJSONStructs decodes each JSON line that isn't blank.
func readJSONStructs[R any](ctx context.Context, attempt *attemptState, decode func([]byte) (R, error), each func(R) error) error {
	if err := checkDecodableFromJSON(reflect.TypeFor[R]()); err != nil {
		return processor.Fatal("function %s: %v", attempt.functionName, err)
	}

	return attempt.readText(ctx, false, func(line []byte) error {
		if len(bytes.TrimSpace(line)) == 0 {
			return nil
		}
		record, err := decode(line)
		if err != nil {
			return err
		}
		return each(record)
	})
}

// newJSONRecordDecoder returns a function that decodes a struct as encoding/json does, but also accepts times in
// DuckDB's format. Its error is a *BadRecord. A record is also bad if encoding/json would silently change it, because it
// has invalid UTF-8 or a null that would become zero.
func newJSONRecordDecoder[R any]() func(text []byte) (R, error) {
	nulls := strictjson.NewNullRule(reflect.TypeFor[R]())
	shape := sync.OnceValue(func() reflect.Type { return withLenientTimes(reflect.TypeFor[R]()) })
	return func(text []byte) (record R, _ error) {
		text = bytes.TrimSpace(text)
		switch {
		case string(text) == "null":
			return record, &BadRecord{"null is no record"}
		case !utf8.Valid(text):
			return record, &BadRecord{"invalid UTF-8"}
		}

		if err := json.Unmarshal(text, reflect.NewAt(shape(), unsafe.Pointer(&record)).Interface()); err != nil {
			return record, &BadRecord{err.Error()}
		}
		if err := nulls.Check(text); err != nil {
			return record, &BadRecord{err.Error()}
		}
		if err := strictjson.CheckArrayLengths(reflect.TypeFor[R](), text); err != nil {
			return record, &BadRecord{err.Error()}
		}
		return record, nil
	}
}

// checkDecodableFromJSON refuses a struct with a field that encoding/json would not find by its column name.
func checkDecodableFromJSON(t reflect.Type) error {
	if reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return nil
	}
	for _, f := range reflect.VisibleFields(t) {
		_, hasJSONTag := f.Tag.Lookup("json")
		name, _, _ := columnName(f)
		if hasFlatColumn(f) && !hasJSONTag && !sqlname.Equal(name, f.Name) {
			return fmt.Errorf("the input is JSON, but the field %s has only a csv tag: add a json tag with its key", f.Name)
		}
	}
	return nil
}

// bindStructColumns finds the column for each struct field. It returns a function that decodes a row and passes it to
// `each`.
func bindStructColumns[R any](
	attempt *attemptState, columns []fieldColumn, batch arrow.RecordBatch, each func(R) error,
) (func(row int) error, error) {
	var found []fieldColumn
	var decoders []cellDecoder
	for _, c := range columns {
		if at := format.FieldIndex(batch.Schema(), c.name); at >= 0 {
			found = append(found, c)
			newDecoder := c.newNullCheckingDecoder
			if attempt.step.GetReadsBase64() && c.arrowType.ID() == arrow.BINARY {
				newDecoder = c.newBase64Decoder
			}
			decoders = append(decoders, newDecoder(batch.Column(at)))
		} else if !c.isOptional {
			return nil, processor.Fatal("function %s: %v wants a column %s, and the input has %s; name the column in a tag, or mark it omitempty",
				attempt.functionName, reflect.TypeFor[R](), c.name, strings.Join(format.UniqueColumnNames(batch.Schema()), ", "))
		}
	}

	// Reuse one record for all rows, so that decoding doesn't allocate. The decoders need it to be zeroed.
	var record, empty R
	return func(row int) error {
		record = empty
		for i, decode := range decoders {
			if err := decode(row, unsafe.Add(unsafe.Pointer(&record), found[i].structOffset)); err != nil {
				return &BadRecord{"column " + found[i].name + ": " + err.Error()}
			}
		}
		return each(record)
	}, nil
}

package function

import (
	"bytes"
	"context"
	"encoding/json"
	"reflect"
	"strings"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// newStructReader returns a reader that decodes records into structs. It matches columns to struct fields by name.
func newStructReader[R any](t reflect.Type) (recordReader[R], []*workpb.Column, error) {
	columns, err := structColumns(t)
	return func(ctx context.Context, attempt *attemptState, each func(R) error) error {
		if attempt.in.Format == pb.Format_FORMAT_JSON {
			return readJSONStructs(ctx, attempt, each)
		}
		return attempt.readRows(ctx, func(batch arrow.RecordBatch) (func(int) error, error) {
			return bindStructColumns(attempt, columns, batch, each)
		})
	}, toProtoColumns(columns), err
}

// readJSONStructs decodes JSON lines as encoding/json does, but also accepts times in DuckDB's format. It treats two
// more kinds of line as bad records: null, which would give an empty record, and invalid UTF-8, which encoding/json
// would silently replace.
func readJSONStructs[R any](ctx context.Context, attempt *attemptState, each func(R) error) error {
	if field := fieldNamedByCSVTag(reflect.TypeFor[R]()); field != "" {
		return processor.Fatal("function %s: the input is JSON, but the field %s has only a csv tag: add a json tag with its key", attempt.functionName, field)
	}

	shape := withLenientTimes(reflect.TypeFor[R]())
	return attempt.readText(ctx, false, func(line []byte) error {
		line = bytes.TrimSpace(line)
		switch {
		case len(line) == 0:
			return nil
		case string(line) == "null":
			return &BadRecord{"null is no record"}
		case !utf8.Valid(line):
			return &BadRecord{"invalid UTF-8"}
		}

		var record R
		if err := json.Unmarshal(line, reflect.NewAt(shape, unsafe.Pointer(&record)).Interface()); err != nil {
			return &BadRecord{err.Error()}
		}
		return each(record)
	})
}

// fieldNamedByCSVTag returns the name of a field that encoding/json would not find by its column name, or "".
func fieldNamedByCSVTag(t reflect.Type) string {
	if reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return ""
	}
	for _, f := range reflect.VisibleFields(t) {
		_, hasJSONTag := f.Tag.Lookup("json")
		if name, _, ok := fieldColumnName(f); ok && !hasJSONTag && !sqlname.Equal(name, f.Name) {
			return f.Name
		}
	}
	return ""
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
			decoders = append(decoders, c.newNullCheckingDecoder(batch.Column(at)))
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

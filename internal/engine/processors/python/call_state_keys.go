package python

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

// With the option `state_by`, a function has a state for each key (see call_states.go). This file computes the keys.
//
// A key is the text of a record's values, and doesn't depend on their types. The type of a function's results can
// differ from one batch to the next, and a stream may continue with other --types. So 7, 7.0 and "7" are one key.

// computeStateKeys returns each row's key: its values in the named columns, with commas between them. Without names, it
// returns nil. The key of a row that lacks one of the columns is "".
func computeStateKeys(rows arrow.RecordBatch, names []string) (keys []string, _ error) {
	for _, name := range names {
		at := slices.IndexFunc(rows.Schema().Fields(), func(f arrow.Field) bool { return f.Name == name })
		if at < 0 {
			return make([]string, rows.NumRows()), nil
		}
		values, err := formatKeyColumn(rows.Schema().Field(at), rows.Column(at))
		if err != nil {
			return nil, fmt.Errorf("the column %s of its key %w", name, err)
		}

		// Append this column's value to the key so far.
		for row, earlier := range keys {
			if earlier == "" || values[row] == "" {
				values[row] = ""
			} else {
				values[row] = earlier + "," + values[row]
			}
		}
		keys = values
	}
	return keys, nil
}

var errNestedKey = errors.New("has a list, a tuple or a dict: put each part in a separate column, and use those columns as the key")

// formatKeyColumn returns a column's values as quoted text, null for NULL, and "" for each row that lacks the column.
func formatKeyColumn(f arrow.Field, column arrow.Array) ([]string, error) {
	values := slices.Repeat([]string{"null"}, column.Len())
	switch variants, _ := column.(*array.Struct); {
	case variants != nil && originalPythonType(f) == mixedTypeMarker:
		return values, formatMixedKeyColumn(variants, values)
	case column.NullN() == column.Len():
		return values, nil
	case arrow.IsNested(f.Type.ID()):
		return nil, errNestedKey
	}

	// Format each row as {"k":VALUE}, and normalize the value, so that the decimal 7.50 and the float 7.5 are equal.
	f.Name = "k"
	rows := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{f}, nil), []arrow.Array{column}, int64(column.Len()))
	defer rows.Release()
	float := format.FloatGetter(column)
	row := 0
	for line := range bytes.Lines(format.FormatIdentityLines(rows)) {
		switch json := string(line[len(`{"k":`) : len(line)-len("}\n")]); {
		case column.IsNull(row):
		case float != nil:
			values[row] = `"` + formatFloatKey(float(row)) + `"`
		case json[0] == '"', json == "null":
			values[row] = json
		case strings.Contains(json, "."): // a decimal
			values[row] = `"` + strings.TrimSuffix(strings.TrimRight(json, "0"), ".") + `"`
		default:
			values[row] = `"` + json + `"`
		}
		row++
	}
	return values, nil
}

// formatMixedKeyColumn sets the values of a column in which a function has returned several types; see mixedTypeMarker.
func formatMixedKeyColumn(variants *array.Struct, values []string) error {
	for k, f := range variants.DataType().(*arrow.StructType).Fields() {
		own, err := formatKeyColumn(f, variants.Field(k))
		if err != nil {
			return err
		}
		if f.Name == kindNames[kindAbsentKey] {
			clear(own)
		}
		for row := range values {
			if variants.IsValid(row) && variants.Field(k).IsValid(row) {
				values[row] = own[row]
			}
		}
	}
	return nil
}

// formatFloatKey formats a float without an exponent, so that a whole number has the same text as the equal integer.
func formatFloatKey(x float64) string {
	switch {
	case x == 0: // also -0
		return "0"
	case x == math.Trunc(x):
		return strconv.FormatFloat(x, 'f', 0, 64)
	}
	return strconv.FormatFloat(x, 'f', -1, 64)
}

package python

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file converts a function's pickled results to Arrow record batches, and writes them:
//
//  1. writeResults decodes the pickles into pyValues (pickle_decode.go).
//  2. The values are arranged as resultColumns. Dicts, which are single records, are grouped and transposed, while a
//     batch function's table already consists of columns.
//  3. buildRecordBatch converts each column to its declared type (results_declared.go). Without a declaration, it
//     keeps the type of the input column with that name if the values fit, or infers one (results_infer.go).
//
// Inferred types can differ between record batches. UnifySchemas (results_unify.go) reconciles them in a later step.

const (
	// maxResultBatchRows is the number of per-record results at which a record batch ends. That many values fit into the
	// CPU's cache.
	maxResultBatchRows = 2048
	// maxResultNotes is the maximum number of notes that a step reports about its results.
	maxResultNotes = 40
)

// noteDeduplicator reports each note once, up to maxResultNotes.
type noteDeduplicator struct {
	mu           sync.Mutex
	reportedKeys []string
}

func (d *noteDeduplicator) reportOnce(a *processor.Attempt, k *note.Kind, pairs ...string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	key := strings.Join(pairs, " ")
	if a.EmitNote == nil || len(d.reportedKeys) > maxResultNotes || slices.Contains(d.reportedKeys, key) {
		return
	}

	// In place of the first note beyond the limit, report that there are more.
	d.reportedKeys = append(d.reportedKeys, key)
	if len(d.reportedKeys) > maxResultNotes {
		k = note.MoreColumns
		pairs = nil
	}
	a.EmitNote(k.New(pairs...))
}

func (d *noteDeduplicator) reportColumnChange(a *processor.Attempt, column, change string) {
	d.reportOnce(a, note.ChangedResult, "column", column, "change", change)
}

// resultColumn is a column as a function returned it: either a list of values or an Arrow array. For a list of
// values, the field has no type.
type resultColumn struct {
	arrow.Field
	values []*pyValue
	array  arrow.Array
}

var errUnpairedSurrogate = errors.New("a string contains half of a surrogate pair, which is not valid Unicode")

// skipUnwritableResult reports a bad record for a result that can't be written.
func (s *callSession) skipUnwritableResult(row *pyValue, why error) error {
	record := row.appendExtendedJSON(nil, true)
	if s.merger != nil {
		record = s.merger.dropNextRecord()
	}
	return s.attempt.SkipBadRecord(format.NewBadRecord("", -1, record, fmt.Sprintf("in a result of %s: %v", s.displayName, why)))
}

// decodeScratch is reusable memory for decoding one frame of results.
type decodeScratch struct {
	pickleDecoder
	rows []pyValue
}

var decodeScratchPool = sync.Pool{New: func() any { return new(decodeScratch) }}

// writeResults converts a frame of pickled results, and writes them. A result of type str becomes a record with
// the single column `line`.
func (s *callSession) writeResults(pickles []byte) error {
	scratch := decodeScratchPool.Get().(*decodeScratch)
	defer decodeScratchPool.Put(scratch)
	scratch.rows = scratch.rows[:0]
	flush := func() error {
		rows := scratch.rows
		scratch.rows = scratch.rows[:0]
		scratch.resetArena()
		return s.writeDictResults(rows)
	}
	flushIfFull := func() error {
		if len(scratch.rows) < maxResultBatchRows {
			return nil
		}
		return flush()
	}

	err := scratch.forEachValue(pickles, func(v *pyValue) error {
		if s.takesGroups() && v.kind == kindNone { // the end of a group's results
			s.maskedColumns = s.maskedColumns[min(1, len(s.maskedColumns)):]
			return flush()
		}

		// From a function that may return tables, anything but a dict is a table.
		if (s.returnsTables() || s.options.GetSplits()) && v.kind != kindDict {
			if scratch.hasUnpairedSurrogate {
				return unwritableResultError{errUnpairedSurrogate}
			}
			if err := flush(); err != nil {
				return err
			}
			return s.writeTableResult(v)
		}

		// A list has the values of consecutive calls that each set a column; see ColumnResults in modes.py.
		if s.merger != nil && v.kind == kindList {
			name := strValue(s.resultColumnName())
			for _, item := range v.items {
				scratch.itemArena = append(scratch.itemArena, name, item)
				scratch.rows = append(scratch.rows, pyValue{kind: kindDict, items: scratch.itemArena[len(scratch.itemArena)-2:]})
			}
			return flushIfFull()
		}

		mayBecomeFilter := s.merger == nil && s.deployed == nil
		if isBareBool(v) && mayBecomeFilter && !jobspec.HasGeneratedModule(s.modulePath+":"+s.functionName) {
			s.notes.reportOnce(s.attempt, note.ReturnsBool, "function", s.functionName)
		}
		if v.kind != kindDict {
			scratch.itemArena = append(scratch.itemArena, strValue("line"), *v)
			*v = pyValue{kind: kindDict, items: scratch.itemArena[len(scratch.itemArena)-2:]}
		}
		if scratch.hasUnpairedSurrogate {
			// Write the earlier rows first, because a merger needs the results in order.
			err := s.writeDictResults(scratch.rows)
			scratch.rows = scratch.rows[:0]
			return errors.Join(err, s.skipUnwritableResult(v, errUnpairedSurrogate))
		}

		if s.returnsTables() && len(scratch.rows) == 0 && looksLikeTable(v) {
			s.notes.reportOnce(s.attempt, note.ListOfRecords, "function", s.functionName)
		}
		scratch.rows = append(scratch.rows, *v)
		return flushIfFull()
	})
	if err != nil {
		return err
	}
	return flush()
}

// isBareBool reports whether a function has returned a bool, which calls.py sends as {"value": …}.
func isBareBool(row *pyValue) bool {
	isPair := row.kind == kindDict && len(row.items) == 2
	return isPair && row.items[1].kind == kindBool && unsafeString(row.items[0].text) == "value"
}

// looksLikeTable reports whether all values of a dict are lists or arrays.
func looksLikeTable(row *pyValue) bool {
	isNotColumn := func(v *pyValue) bool { return v.kind&(kindList|kindNumpyArray) == 0 }
	return !slices.ContainsFunc(collectItems([]*pyValue{row}, 1, 2), isNotColumn)
}

// writeDictResults writes dicts as one record batch, or as JSON. A dict that doesn't fit the declared columns is a bad
// record.
func (s *callSession) writeDictResults(rows []pyValue) error {
	if len(rows) == 0 {
		return nil
	}
	if s.writesJSONLines {
		var lines []byte
		for i := range rows {
			lines = append(rows[i].appendJSON(lines), '\n')
		}
		_, err := s.out.Write(lines)
		return err
	}

	columns, err := s.dictsToColumns(rows)
	if err != nil {
		return err
	}
	table, err := s.buildRecordBatch(columns, len(rows), s.returnsTables())
	switch {
	case err == nil:
		return s.out.WriteRecords(table)
	case s.declaredSchema == nil:
		return err
	case len(rows) == 1:
		return s.skipUnwritableResult(&rows[0], err)
	}

	// Bisect the rows to find those that don't fit.
	if err := s.writeDictResults(rows[:len(rows)/2]); err != nil {
		return err
	}
	return s.writeDictResults(rows[len(rows)/2:])
}

func newTooManyColumnsError() error {
	return processor.Fatal("a Python function returned more than %d different keys, and each is a column: "+
		"return such a dict as a value, as in {\"counts\": counts}", maxUndeclaredColumns)
}

// dictsToColumns returns a column for each key of the dicts.
func (s *callSession) dictsToColumns(rows []pyValue) (columns []resultColumn, _ error) {
	index := map[string]int{} // the column of each key, or -1 if the key is dropped
	for row := range rows {
		for i, items := 0, rows[row].items; i < len(items); i += 2 {
			at := i / 2
			name := unsafeString(items[i].text)
			known := true
			if items[i].kind != kindStr {
				name = string(items[i].keyText())
				s.notes.reportColumnChange(s.attempt, name, "has a key that is no str, and is named by its text")
			}

			// Dicts usually have the same keys in the same order, which saves the lookup.
			if at >= len(columns) || columns[at].Name != name {
				at, known = index[name]
			}
			switch {
			case known:
			case s.declaredSchema != nil && format.FieldIndex(s.declaredSchema.schema, name) < 0:
				s.warnUndeclaredKey(strings.Clone(name))
				at = -1
				index[name] = -1
			case s.declaredSchema == nil && len(columns) == maxUndeclaredColumns:
				return nil, newTooManyColumnsError()
			default:
				at = len(columns)
				index[name] = len(columns)
				columns = append(columns, resultColumn{
					Field:  arrow.Field{Name: strings.Clone(name)},
					values: slices.Repeat([]*pyValue{absentValue}, len(rows)),
				})
			}

			if at >= 0 && columns[at].values[row] != absentValue {
				return nil, unwritableResultError{fmt.Errorf("two keys of a record would be the column %q: use keys of the type str", name)}
			} else if at >= 0 {
				columns[at].values[row] = &items[i+1]
			}
		}
	}
	return columns, nil
}

// writeTableResult writes one result of a batch function. The result is either an Arrow table or a list of (name,
// column) pairs.
func (s *callSession) writeTableResult(v *pyValue) error {
	columns, err := decodeTableColumns(v)
	if err != nil {
		return unwritableResultError{err}
	}

	var rows commonValue[int]
	for _, c := range columns {
		rows.add(c.rowCount())
	}
	if rows.hasConflict {
		return unwritableResultError{errors.New("its columns have different lengths")}
	}
	// Skip an empty table, because a table made from an empty list lacks the declared columns.
	if rows.value == 0 && s.declaredSchema != nil {
		return nil
	}

	s.warnNumpyLosses(columns)
	table, err := s.buildRecordBatch(columns, rows.value, true)
	if err != nil {
		return processor.Fatal("in a result of %s: %v", s.displayName, err)
	}
	return s.out.WriteRecords(table)
}

// warnNumpyLosses emits a note if a result array may have lost information from an input column: the mask that
// marks its NULLs, or its time zone.
func (s *callSession) warnNumpyLosses(result []resultColumn) {
	if s.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY || s.argumentSchema == nil {
		return
	}
	var masked []string
	if len(s.maskedColumns) > 0 {
		masked = s.maskedColumns[0]
	}
	for _, c := range result {
		if len(c.values) != 1 || c.values[0].kind != kindNumpyColumn {
			continue
		}

		v := c.values[0]
		isNew := !s.argumentSchema.HasField(c.Name)
		mayNeedMask := isNew && len(masked) > 0 || slices.Contains(masked, c.Name)
		mayNeedZone := isNew && s.declaredSchema == nil && slices.ContainsFunc(s.argumentSchema.Fields(), hasTimeZone)
		switch {
		case v.elementKind() == kindNaiveDatetime && mayNeedZone:
			s.notes.reportColumnChange(s.attempt, c.Name,
				"has times without a zone: numpy gets the input's times in UTC, and the format pandas keeps their zone")
		case v.array.nullMask == nil && mayNeedMask:
			s.notes.reportColumnChange(s.attempt, c.Name, "has no mask, though the input has NULL among integers or booleans: "+
				"functions such as numpy.where read that as 0, and those of numpy.ma keep it")
		}
	}
}

func hasTimeZone(f arrow.Field) bool {
	stamp, ok := f.Type.(*arrow.TimestampType)
	return ok && stamp.TimeZone != ""
}

func (c *resultColumn) rowCount() int {
	switch {
	case c.array != nil:
		return c.array.Len()
	case len(c.values) == 1:
		return c.values[0].rowCount()
	}
	return len(c.values)
}

// decodeTableColumns returns the columns of an Arrow table, or of a list of (name, column) pairs.
func decodeTableColumns(table *pyValue) (columns []resultColumn, _ error) {
	if table.kind == kindArrowStream {
		return readArrowColumns(table.text)
	}

	for _, pair := range table.items {
		if len(pair.items) != 2 {
			return nil, errors.New("a column has no name")
		}
		var c resultColumn
		switch v := &pair.items[1]; v.kind {
		case kindArrowStream:
			one, err := readArrowColumns(v.text)
			if err != nil || len(one) != 1 {
				return nil, errors.Join(errors.New("an Arrow column is malformed"), err)
			}
			c = one[0]
		case kindNumpyArray:
			c.values = []*pyValue{v}
			v.kind = kindNumpyColumn
		default:
			c.values = collectItems([]*pyValue{v}, 0, 1)
		}
		c.Name = string(pair.items[0].text)
		columns = append(columns, c)
	}
	return columns, nil
}

// readArrowColumns reads an Arrow IPC stream of at most one record batch.
func readArrowColumns(data []byte) (columns []resultColumn, _ error) {
	stream, err := format.ReadArrowStream(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}

	var table arrow.RecordBatch
	if stream.Next() {
		table, err = format.ValidateUntrustedBatch(stream.RecordBatch())
	} else {
		plain := format.TransformField(arrow.Field{Type: arrow.StructOf(stream.Schema().Fields()...)}, withoutDictionaryEncoding)
		table = processor.NewEmptyBatch(arrow.NewSchema(plain.Type.(*arrow.StructType).Fields(), nil))
	}
	if stream.Next() {
		err = errors.New("a table has values of more than 2 GiB")
	}
	if err = errors.Join(err, stream.Err()); err != nil {
		return nil, err
	}
	if err := checkZeroByteValueLimit(table); err != nil {
		return nil, err
	}

	for i, f := range table.Schema().Fields() {
		columns = append(columns, resultColumn{Field: f, array: table.Column(i)})
	}
	return columns, nil
}

// checkZeroByteValueLimit refuses a table that claims to have far more values than its data has bits. A column of type
// Null can do that.
func checkZeroByteValueLimit(table arrow.RecordBatch) error {
	maxValues := int(table.NumRows())
	allowed := maxZeroByteRows
	for _, column := range table.Columns() {
		maxValues = max(maxValues, countValues(column.Data()))
		allowed += 8 * int(column.Data().SizeInBytes())
	}
	if maxValues > allowed {
		return fmt.Errorf("a table has more than %d values without content: cast columns that contain only NULLs to a specific type", maxZeroByteRows)
	}
	return nil
}

func countValues(data arrow.ArrayData) (n int) {
	for _, child := range data.Children() {
		n += min(countValues(child), math.MaxInt32)
	}
	return max(n, data.Len())
}

// buildRecordBatch converts a result's columns to a record batch. If requireAllColumns is set, the result must contain
// every declared column that a later stage uses.
func (s *callSession) buildRecordBatch(result []resultColumn, rows int, requireAllColumns bool) (_ arrow.RecordBatch, err error) {
	if s.declaredSchema != nil {
		return s.buildDeclaredBatch(result, rows, requireAllColumns)
	}
	fields := make([]arrow.Field, len(result))
	columns := make([]arrow.Array, len(result))
	for i, c := range result {
		fields[i], columns[i], err = s.convertUndeclaredColumn(c)
		if err != nil {
			return nil, err
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, int64(rows)), nil
}

// convertUndeclaredColumn converts a result column whose type is not declared. If the input has a column of the same
// name, and the values fit that column's type, the result keeps the type.
func (s *callSession) convertUndeclaredColumn(c resultColumn) (arrow.Field, arrow.Array, error) {
	inferrer := fieldInferrer{reportChange: func(change string) { s.notes.reportColumnChange(s.attempt, c.Name, change) }}
	if s.returnsTables() {
		inferrer.strictness = acceptBatchRepresentation
	}
	var inputField arrow.Field
	if s.argumentSchema != nil && s.argumentSchema.HasField(c.Name) {
		inputField = s.argumentSchema.Field(s.argumentSchema.FieldIndices(c.Name)[0])
	}

	if c.array != nil {
		return s.convertArrowColumn(inferrer, c, inputField)
	}
	field, data := inferrer.tryKeepInputType(c.values, inputField)
	if data == nil {
		field = inferrer.inferField(c.values, inputField)
		field.Name = c.Name
		field.Nullable = true
		data = acceptEqualValues.buildArray(c.values, field)
	}
	if data == nil {
		err := fmt.Errorf("a value of the column %q is too large for the type %s", c.Name, format.FieldSQLType(field))
		return field, nil, unwritableResultError{err}
	}
	return field, array.MakeFromData(data), nil
}

// convertArrowColumn is like convertUndeclaredColumn, for a result that is an Arrow array. It converts the array back
// to the input column's type only for pandas and Polars, because these libraries change types implicitly.
func (s *callSession) convertArrowColumn(inferrer fieldInferrer, c resultColumn, inputField arrow.Field) (arrow.Field, arrow.Array, error) {
	isFrame := s.options.GetFormat() == pb.PythonFormat_PYTHON_FORMAT_PANDAS ||
		s.options.GetFormat() == pb.PythonFormat_PYTHON_FORMAT_POLARS
	if isFrame && inputField.Type != nil && !sameTypeAndMetadata(inputField, c.Field) {
		if field, data := inferrer.tryKeepInputType(arrowToValues(c.Field, c.array), inputField); data != nil {
			return field, array.MakeFromData(data), nil
		}
	}
	if !format.AnyNestedField(c.Field, isCategoricalField) {
		return c.Field, c.array, nil
	}
	// Replace the categories by their values, because each call may return different categories.
	inferrer.reportChange("has categories, which become their values")
	field := format.TransformField(c.Field, withoutDictionaryEncoding)
	column, err := format.Cast(s.ctx, c.array, field.Type)
	return field, column, err
}

func withoutDictionaryEncoding(f arrow.Field) arrow.Field {
	if isCategoricalField(f) {
		f.Type = f.Type.(*arrow.DictionaryType).ValueType
		f.Metadata = arrow.Metadata{}
	}
	return f
}

// isCategoricalField reports whether a field is dictionary-encoded but is not an ENUM.
func isCategoricalField(f arrow.Field) bool {
	return f.Type.ID() == arrow.DICTIONARY && textreader.FieldTypeTag(f) == ""
}

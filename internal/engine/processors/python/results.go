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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

const (
	// batchRows is the maximum number of per-record results in one record batch. That many values fit into the
	// CPU's cache.
	batchRows = 2048
	// maxNotes is the maximum number of notes that a step reports about its results.
	maxNotes = 40
)

// noter reports each note once, up to maxNotes.
type noter struct {
	mu   sync.Mutex
	told []string
}

func (n *noter) once(a *processor.Attempt, k *note.Kind, pairs ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	key := strings.Join(pairs, " ")
	if a.Note == nil || len(n.told) > maxNotes || slices.Contains(n.told, key) {
		return
	}
	n.told = append(n.told, key)
	if len(n.told) > maxNotes {
		k = note.MoreColumns
		pairs = nil
	}
	a.Note(k.New(pairs...))
}

func (n *noter) changed(a *processor.Attempt, column, change string) {
	n.once(a, note.ChangedResult, "column", column, "change", change)
}

// resultColumn is a column as a function returned it: either a list of values or an Arrow array. For a list of
// values, the field has no type.
type resultColumn struct {
	arrow.Field
	values []*value
	array  arrow.Array
}

var errHalfPair = errors.New("a text has half of a surrogate pair, which is no character")

// skipResult reports a bad record for a result that can't be written.
func (t *talk) skipResult(row *value, why error) error {
	record := row.appendText(nil, true)
	if t.merger != nil {
		record = t.merger.drop()
	}
	return t.attempt.Skip(format.NewBadRecord("", -1, record, fmt.Sprintf("in a result of %s: %v", t.called, why)))
}

// scratch is reusable memory for decoding one frame of results.
type scratch struct {
	decoder
	rows []value
}

var spareScratch = sync.Pool{New: func() any { return new(scratch) }}

// writeResults converts a frame of pickled results, and writes them. A result of type str becomes a record with
// the single column `line`.
func (t *talk) writeResults(pickles []byte) error {
	s := spareScratch.Get().(*scratch)
	defer spareScratch.Put(s)
	s.rows = s.rows[:0]
	flush := func() error {
		rows := s.rows
		s.rows = s.rows[:0]
		s.reuse()
		return t.writeRows(rows)
	}
	err := s.each(pickles, func(v *value) error {
		if (t.options.GetBatches() || t.options.GetSplits()) && v.kind != kindDict {
			if s.halfPair {
				return unwritable{errHalfPair}
			}
			if err := flush(); err != nil {
				return err
			}
			return t.writeTable(v)
		}
		if isBareBool(v) && t.merger == nil && !jobspec.IsGenerated(t.path+":"+t.name) {
			t.notes.once(t.attempt, note.ReturnsBool, "function", t.name)
		}
		if v.kind != kindDict {
			s.arena = append(s.arena, strValue("line"), *v)
			*v = value{kind: kindDict, items: s.arena[len(s.arena)-2:]}
		}
		if s.halfPair {
			// Write the earlier rows first, because a merger needs the results in order.
			err := t.writeRows(s.rows)
			s.rows = s.rows[:0]
			return errors.Join(err, t.skipResult(v, errHalfPair))
		}
		if t.options.GetBatches() && len(s.rows) == 0 && looksLikeTable(v) {
			t.notes.once(t.attempt, note.ListOfRecords, "function", t.name)
		}
		s.rows = append(s.rows, *v)
		if len(s.rows) == batchRows {
			return flush()
		}
		return nil
	})
	if err != nil {
		return err
	}
	return flush()
}

// isBareBool reports whether a function has returned a bool, which calls.py sends as {"value": …}.
func isBareBool(row *value) bool {
	isPair := row.kind == kindDict && len(row.items) == 2
	return isPair && row.items[1].kind == kindBool && asString(row.items[0].text) == "value"
}

// looksLikeTable reports whether all values of a dict are lists or arrays.
func looksLikeTable(row *value) bool {
	return !slices.ContainsFunc(itemsOf([]*value{row}, 1, 2), func(v *value) bool { return v.kind&(kindList|kindArray) == 0 })
}

// writeRows writes dicts as one record batch, or as JSON. A dict that doesn't fit the declared columns is a bad
// record.
func (t *talk) writeRows(rows []value) error {
	if len(rows) == 0 {
		return nil
	}
	if t.asJSON {
		var lines []byte
		for i := range rows {
			lines = append(rows[i].appendJSON(lines), '\n')
		}
		_, err := t.out.Write(lines)
		return err
	}
	columns, err := t.columnsOf(rows)
	if err != nil {
		return err
	}
	table, err := t.table(columns, len(rows), t.options.GetBatches())
	switch {
	case err == nil:
		return t.out.WriteRecords(table)
	case t.declared == nil:
		return err
	case len(rows) == 1:
		return t.skipResult(&rows[0], err)
	}
	if err := t.writeRows(rows[:len(rows)/2]); err != nil {
		return err
	}
	return t.writeRows(rows[len(rows)/2:])
}

func errManyColumns() error {
	return processor.Fatal("a Python function returned more than %d different keys, and each is a column: "+
		"return such a dict as a value, as in {\"counts\": counts}", maxColumns)
}

// columnsOf returns a column for each key of the dicts.
func (t *talk) columnsOf(rows []value) (columns []resultColumn, _ error) {
	index := map[string]int{}
	for row := range rows {
		for i, items := 0, rows[row].items; i < len(items); i += 2 {
			at := i / 2
			name := asString(items[i].text)
			known := true
			if items[i].kind != kindStr {
				name = string(items[i].plainText())
				t.notes.changed(t.attempt, name, "has a key that is no str, and is named by its text")
			}
			if at >= len(columns) || columns[at].Name != name {
				at, known = index[name]
			}
			switch {
			case known:
			case t.declared != nil && format.FieldIndex(t.declared.schema, name) < 0:
				t.noteUndeclared(strings.Clone(name))
				at = -1
				index[name] = -1
			case t.declared == nil && len(columns) == maxColumns:
				return nil, errManyColumns()
			default:
				at = len(columns)
				index[name] = len(columns)
				columns = append(columns, resultColumn{
					Field:  arrow.Field{Name: strings.Clone(name)},
					values: slices.Repeat([]*value{absentValue}, len(rows)),
				})
			}
			if at >= 0 && columns[at].values[row] != absentValue {
				return nil, unwritable{fmt.Errorf("two keys of a record would be the column %q: use keys of the type str", name)}
			} else if at >= 0 {
				columns[at].values[row] = &items[i+1]
			}
		}
	}
	return columns, nil
}

// writeTable writes one result of a batch function. The result is either an Arrow table or a list of (name,
// column) pairs.
func (t *talk) writeTable(v *value) error {
	columns, err := tableColumns(v)
	if err != nil {
		return unwritable{err}
	}
	var rows agreed[int]
	for _, c := range columns {
		rows.add(c.rows())
	}
	if rows.differs {
		return unwritable{errors.New("its columns have different lengths")}
	}
	// Skip an empty table, because a table made from an empty list lacks the declared columns.
	if rows.value == 0 && t.declared != nil {
		return nil
	}
	t.noteNumpyLosses(columns)
	table, err := t.table(columns, rows.value, true)
	if err != nil {
		return processor.Fatal("in a result of %s: %v", t.called, err)
	}
	return t.out.WriteRecords(table)
}

// noteNumpyLosses emits a note if a result array may have lost information from an input column: the mask that
// marks its NULLs, or its time zone.
func (t *talk) noteNumpyLosses(result []resultColumn) {
	if t.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY || t.given == nil {
		return
	}
	for _, c := range result {
		if len(c.values) != 1 || c.values[0].kind != kindRows {
			continue
		}
		v := c.values[0]
		isNew := !t.given.HasField(c.Name)
		mayNeedMask := isNew && len(t.masked) > 0 || slices.Contains(t.masked, c.Name)
		mayNeedZone := isNew && t.declared == nil && slices.ContainsFunc(t.given.Fields(), hasZone)
		switch {
		case v.numberKind() == kindNaive && mayNeedZone:
			t.notes.changed(t.attempt, c.Name, "has times without a zone: numpy gets the input's times in UTC, and the format pandas keeps their zone")
		case v.array.mask == nil && mayNeedMask:
			t.notes.changed(t.attempt, c.Name, "has no mask, though the input has NULL among integers or booleans: "+
				"functions such as numpy.where read that as 0, and those of numpy.ma keep it")
		}
	}
}

func hasZone(f arrow.Field) bool {
	stamp, ok := f.Type.(*arrow.TimestampType)
	return ok && stamp.TimeZone != ""
}

func (c *resultColumn) rows() int {
	switch {
	case c.array != nil:
		return c.array.Len()
	case len(c.values) == 1:
		return c.values[0].rows()
	}
	return len(c.values)
}

func tableColumns(table *value) (columns []resultColumn, _ error) {
	if table.kind == kindArrow {
		return arrowColumns(table.text)
	}
	for _, pair := range table.items {
		if len(pair.items) != 2 {
			return nil, errors.New("a column has no name")
		}
		var c resultColumn
		switch v := &pair.items[1]; v.kind {
		case kindArrow:
			one, err := arrowColumns(v.text)
			if err != nil || len(one) != 1 {
				return nil, errors.Join(errors.New("an Arrow column is malformed"), err)
			}
			c = one[0]
		case kindArray:
			c.values = []*value{v}
			v.kind = kindRows
		default:
			c.values = itemsOf([]*value{v}, 0, 1)
		}
		c.Name = string(pair.items[0].text)
		columns = append(columns, c)
	}
	return columns, nil
}

// arrowColumns reads an Arrow IPC stream of at most one record batch.
func arrowColumns(data []byte) (columns []resultColumn, _ error) {
	stream, err := format.ReadArrowStream(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	var table arrow.RecordBatch
	if stream.Next() {
		table, err = format.Checked(stream.RecordBatch())
	} else {
		plain := format.MapField(arrow.Field{Type: arrow.StructOf(stream.Schema().Fields()...)}, withoutCategories)
		table = processor.None(arrow.NewSchema(plain.Type.(*arrow.StructType).Fields(), nil))
	}
	if stream.Next() {
		err = errors.New("a table has values of more than 2 GiB")
	}
	if err = errors.Join(err, stream.Err()); err != nil {
		return nil, err
	}
	if err := checkEmptyRows(table); err != nil {
		return nil, err
	}
	for i, f := range table.Schema().Fields() {
		columns = append(columns, resultColumn{Field: f, array: table.Column(i)})
	}
	return columns, nil
}

// checkEmptyRows refuses a table that claims to have far more values than its data has bits. A column of type Null
// can do that.
func checkEmptyRows(table arrow.RecordBatch) error {
	most := int(table.NumRows())
	allowed := maxEmptyRows
	for _, column := range table.Columns() {
		most = max(most, countValues(column.Data()))
		allowed += 8 * int(column.Data().SizeInBytes())
	}
	if most > allowed {
		return fmt.Errorf("a table has more than %d values without content: give its columns of NULLs a type", maxEmptyRows)
	}
	return nil
}

func countValues(data arrow.ArrayData) (n int) {
	for _, child := range data.Children() {
		n += min(countValues(child), math.MaxInt32)
	}
	return max(n, data.Len())
}

// table converts a result's columns to a record batch. If complete is set, the result must contain every declared
// column that a later stage uses.
func (t *talk) table(result []resultColumn, rows int, complete bool) (_ arrow.RecordBatch, err error) {
	if t.declared != nil {
		return t.declaredTable(result, rows, complete)
	}
	fields := make([]arrow.Field, len(result))
	columns := make([]arrow.Array, len(result))
	for i, c := range result {
		fields[i], columns[i], err = t.column(c)
		if err != nil {
			return nil, err
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, int64(rows)), nil
}

// column converts a result column whose type is not declared. If the input has a column of the same name, and the
// values fit that column's type, the result keeps the type.
func (t *talk) column(c resultColumn) (arrow.Field, arrow.Array, error) {
	e := exact{tell: func(change string) { t.notes.changed(t.attempt, c.Name, change) }}
	if t.options.GetBatches() {
		e.fit = fitBatch
	}
	var given arrow.Field
	if t.given != nil && t.given.HasField(c.Name) {
		given = t.given.Field(t.given.FieldIndices(c.Name)[0])
	}
	if c.array != nil {
		return t.arrowColumn(e, c, given)
	}
	field, data := e.keep(c.values, given)
	if data == nil {
		field = e.infer(c.values, given)
		field.Name = c.Name
		field.Nullable = true
		data = fitEqual.build(c.values, field)
	}
	if data == nil {
		return field, nil, unwritable{fmt.Errorf("a value of the column %q is too large for the type %s", c.Name, format.FieldType(field))}
	}
	return field, array.MakeFromData(data), nil
}

// arrowColumn is like the method `column`, for a result that is an Arrow array. It converts the array back to the
// input column's type only for pandas and Polars, because these libraries change types unasked.
func (t *talk) arrowColumn(e exact, c resultColumn, given arrow.Field) (arrow.Field, arrow.Array, error) {
	isFrame := t.options.GetFormat() == pb.PythonFormat_PYTHON_FORMAT_PANDAS ||
		t.options.GetFormat() == pb.PythonFormat_PYTHON_FORMAT_POLARS
	if isFrame && given.Type != nil && !sameField(given, c.Field) {
		if field, data := e.keep(valuesOf(c.Field, c.array), given); data != nil {
			return field, array.MakeFromData(data), nil
		}
	}
	if !format.AnyField(c.Field, isCategory) {
		return c.Field, c.array, nil
	}
	// Replace the categories by their values, because each call may return different categories.
	e.tell("has categories, which become their values")
	field := format.MapField(c.Field, withoutCategories)
	column, err := format.Cast(t.ctx, c.array, field.Type)
	return field, column, err
}

func withoutCategories(f arrow.Field) arrow.Field {
	if isCategory(f) {
		f.Type = f.Type.(*arrow.DictionaryType).ValueType
		f.Metadata = arrow.Metadata{}
	}
	return f
}

// isCategory reports whether a field is dictionary-encoded but is not an ENUM.
func isCategory(f arrow.Field) bool { return f.Type.ID() == arrow.DICTIONARY && reader.MarkOf(f) == "" }

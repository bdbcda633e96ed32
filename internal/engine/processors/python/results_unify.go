package python

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each record batch of undeclared results has the types that fit its own values (see results_infer.go), but SQL and
// file formats need one schema. This file finds that schema and converts the record batches, here also called tables,
// in up to three passes:
//
//  1. addBatchFields collects the columns by name, and detects those whose types differ between tables.
//  2. If there are such columns, summarizeValues reads their values, from which results_summary.go chooses a type.
//  3. convertBatch converts each table, and fills the columns that it lacks with NULLs.

// UnifySchemas is the step that gives undeclared results a single schema. It matches columns by name, and picks types
// that hold the values of every record batch. It reads its input twice, or three times if a column's type differs
// between record batches.
func UnifySchemas(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if len(in.Parts) == 0 {
		return nil
	}
	uncounted := &processor.Attempt{ReportRead: func(int64, int64) {}}
	// The input is read more than once, which is possible only for stored outputs. Make a copy of any other
	// input.
	if !in.Parts[0].IsWholeFile {
		buffer := &spillingBatchBuffer{attempt: a}
		defer buffer.close()
		if err := forEachBatch(format.ReadInputRecords(ctx, uncounted, in), buffer.addBatch); err != nil {
			return err
		}
		in.Parts = buffer.parts
	}
	unifier, err := newSchemaUnifier(a, format.ReadInputRecords(ctx, uncounted, in))
	if err != nil {
		return err
	}
	return writeUnifiedRecords(ctx, a, unifier, in, out)
}

// NewUnifyStep returns UnifySchemas, or a step that does half of its work: either finding the schema or applying it.
func NewUnifyStep(step *workpb.UniteStep) processor.StepFunc {
	switch {
	case step.GetOnlySchema():
		return writeUnifiedSchema
	case step.GetReadsSchema():
		return applyUnifiedSchema
	}
	return UnifySchemas
}

// writeUnifiedSchema is the first half of UnifySchemas. It finds the common schema of all record batches and writes it.
// The columns keep the names that they have in the input.
func writeUnifiedSchema(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	unifier, err := newSchemaUnifier(a, format.ReadInputRecords(ctx, a, in))
	if err != nil {
		return err
	}
	fields := unifier.schema.Fields()
	for i, c := range unifier.columns {
		fields[i].Name = c.Name
	}
	return out.WriteRecords(processor.NewEmptyBatch(arrow.NewSchema(fields, nil)))
}

// applyUnifiedSchema is the second half of UnifySchemas. It converts records to the schema that writeUnifiedSchema has
// written.
func applyUnifiedSchema(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	schemaInput := processor.Input{Format: in.Format, Parts: a.UpstreamInputs[len(a.UpstreamInputs)-1].Parts}
	unifier, err := newSchemaUnifier(a, format.ReadInputRecords(ctx, a, schemaInput))
	if err != nil {
		return err
	}
	return writeUnifiedRecords(ctx, a, unifier, in, out)
}

func writeUnifiedRecords(
	ctx context.Context, a *processor.Attempt, unifier *schemaUnifier, in processor.Input, out processor.Output,
) error {
	if err := out.WriteRecords(processor.NewEmptyBatch(unifier.schema)); err != nil {
		return err
	}
	return unifier.forEachConverted(format.ReadInputRecords(ctx, a, in), out.WriteRecords)
}

// forEachConverted converts the tables to the common schema, and passes the results to `use`. It converts a large table
// in slices, because the NULLs that fill its missing columns take up memory.
func (u *schemaUnifier) forEachConverted(tables processor.Records, use func(arrow.RecordBatch) error) error {
	padding := nullPaddingElements(arrow.StructOf(u.schema.Fields()...))
	return forEachBatch(tables, func(table arrow.RecordBatch) error {
		step := int64(maxNullPaddingElements/padding + 1)
		for from := int64(0); from < table.NumRows(); from += step {
			unified, err := u.convertBatch(table.NewSlice(from, min(from+step, table.NumRows())))
			if err != nil {
				return err
			}
			if err := use(unified); err != nil {
				return err
			}
		}
		return nil
	})
}

func iterateBatches(tables ...arrow.RecordBatch) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, table := range tables {
			if !yield(table, nil) {
				return
			}
		}
	}
}

func forEachBatch(tables processor.Records, use func(arrow.RecordBatch) error) error {
	for table, err := range tables {
		if err != nil {
			return err
		}
		if err := use(table); err != nil {
			return err
		}
	}
	return nil
}

// unifySchemas converts the input records of one call to a single schema. Their schemas may differ if they are the
// results of an earlier function.
func (arg *batchArgument) unifySchemas() error {
	if len(arg.spans) == 0 {
		return nil
	}
	differs := func(span rowSpan) bool { return !format.SameSchema(span.Schema(), arg.schema) }
	if !slices.ContainsFunc(arg.spans, differs) && hasResolvedType(arrow.Field{Type: arrow.StructOf(arg.schema.Fields()...)}) {
		return nil
	}

	// Cut each record batch down to its span, so that only this call's rows affect the schema.
	var tables []arrow.RecordBatch
	for i, span := range arg.spans {
		arg.spans[i].RecordBatch = span.NewSlice(int64(span.firstRow), int64(span.firstRow+span.rowCount))
		arg.spans[i].firstRow = 0
		span.Release()
		if span.FirstRowNumber >= 0 {
			arg.spans[i].FirstRowNumber += int64(span.firstRow)
		}
		tables = append(tables, arg.spans[i].RecordBatch)
	}

	unifier, err := newSchemaUnifier(arg.attempt, iterateBatches(tables...))
	if err != nil {
		return err
	}
	arg.schema = unifier.schema
	for i, span := range arg.spans {
		table, err := unifier.convertBatch(span)
		if err != nil {
			return err
		}
		span.Release()
		arg.spans[i].RecordBatch = processor.PreserveLazyContent(span.RecordBatch, table)
	}
	return nil
}

// ResolveColumnTypes gives the columns of one record batch ordinary types, as UnifySchemas does. The caller releases
// the result.
func ResolveColumnTypes(a *processor.Attempt, table arrow.RecordBatch) (arrow.RecordBatch, error) {
	unifier, err := newSchemaUnifier(a, iterateBatches(table))
	if err != nil {
		return nil, err
	}
	return unifier.convertBatch(table)
}

// MixedColumnVariants returns a field for each Python type that a column of results has values of. It returns nil if
// the column was stored with one type.
func MixedColumnVariants(f arrow.Field, column arrow.Array) (variants []arrow.Field) {
	mixed, isStruct := column.(*array.Struct)
	if !isStruct || originalPythonType(f) != mixedTypeMarker {
		return nil
	}
	for k, variant := range format.ChildFields(f) {
		if variant.Name != kindNames[kindAbsentKey] && hasNonNullValue(mixed.Field(k)) {
			variants = append(variants, variant)
		}
	}
	return variants
}

// schemaUnifier is a set of columns that can hold the rows of several tables.
type schemaUnifier struct {
	columns             []*unifiedColumn
	columnIndexesByName map[string][]int // indexes into columns, by name; a table may repeat a name
	rowCount            int64
	schema              *arrow.Schema
}

type unifiedColumn struct {
	arrow.Field
	hasNonNullValue bool          // the field's type comes from a real value, not only from NULLs
	rowCount        int64         // the number of rows that have the column
	valueSummary    *valueSummary // nil as long as the column has the same ordinary type in all tables
}

// newSchemaUnifier finds a common schema for tables, and emits notes if that schema changes any values. Tables without
// rows are considered only if all tables are empty.
func newSchemaUnifier(a *processor.Attempt, tables processor.Records) (*schemaUnifier, error) {
	u := &schemaUnifier{columnIndexesByName: map[string][]int{}}
	empty := &schemaUnifier{columnIndexesByName: map[string][]int{}}
	err := forEachBatch(tables, func(table arrow.RecordBatch) error {
		if table.NumRows() == 0 {
			return empty.addBatchFields(table)
		}
		return u.addBatchFields(table)
	})
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(u.columns, func(c *unifiedColumn) bool { return c.valueSummary != nil }) {
		if err := forEachBatch(tables, u.summarizeValues); err != nil {
			return nil, err
		}
	}

	if u.rowCount == 0 {
		u = empty
	} else if len(u.columns) == 0 { // all results are empty dicts; add a column, since a table needs one
		u.columns = []*unifiedColumn{{Field: arrow.Field{Name: "json"}, rowCount: u.rowCount, valueSummary: &valueSummary{}}}
	}

	// Choose each column's type.
	var notes noteDeduplicator
	fields := make([]arrow.Field, len(u.columns))
	for i, c := range u.columns {
		chosen := chosenField{Field: c.Field}
		if c.valueSummary != nil || !hasResolvedType(c.Field) {
			chosen = ensureSummary(&c.valueSummary).chooseField(c.Name)
		}
		fields[i] = chosen.Field
		if chosen.valueChangeMessage != "" {
			notes.reportColumnChange(a, c.Name, chosen.valueChangeMessage)
		}
		if c.rowCount < u.rowCount {
			fields[i].Nullable = true
			notes.reportColumnChange(a, c.Name, "is missing in some records, and is NULL there")
		}
	}

	for i, name := range format.UniqueColumnNames(arrow.NewSchema(fields, nil)) {
		if name != fields[i].Name {
			notes.reportColumnChange(a, fields[i].Name, "is renamed to "+name)
		}
		fields[i].Name = name
	}
	u.schema = arrow.NewSchema(fields, nil)
	return u, nil
}

// findOrAddColumn returns the index in u.columns that corresponds to column i of a table. It adds a column to u.columns
// if none corresponds.
func (u *schemaUnifier) findOrAddColumn(table arrow.RecordBatch, i int) int {
	field := table.Schema().Field(i)
	nth := slices.Index(table.Schema().FieldIndices(field.Name), i)
	if nth == len(u.columnIndexesByName[field.Name]) {
		u.columnIndexesByName[field.Name] = append(u.columnIndexesByName[field.Name], len(u.columns))
		u.columns = append(u.columns, &unifiedColumn{Field: field})
	}
	return u.columnIndexesByName[field.Name][nth]
}

// addBatchFields adds the fields of a table.
func (u *schemaUnifier) addBatchFields(table arrow.RecordBatch) error {
	u.rowCount += table.NumRows()
	for i := range table.Columns() {
		at := u.findOrAddColumn(table, i)
		field, column, rows := unwrapOptionalColumn(table, i)
		c := u.columns[at]
		hasValue := hasNonNullValue(column)
		nullable := c.Nullable || field.Nullable

		// Until a table has a value in the column, its type is only a guess, which a later table may replace.
		isVague := c.Type.ID() == arrow.NULL || !hasResolvedType(c.Field)
		if !c.hasNonNullValue && (hasValue || isVague) {
			c.Field = field
			c.hasNonNullValue = hasValue
		}
		if hasValue && (!sameTypeAndMetadata(c.Field, field) || !hasResolvedType(field)) {
			ensureSummary(&c.valueSummary) // requests the second pass
		}
		c.Nullable = nullable
		c.rowCount += int64(rows)
	}

	if len(u.columns) > max(maxUndeclaredColumns, int(table.NumCols())) {
		return newTooManyColumnsError()
	}
	return nil
}

// unwrapOptionalColumn returns column i of a table, and the number of rows whose result dict had the column's key. A
// column is stored as a struct of variants (see mixedTypeMarker) if some dicts lacked the key. If that is the only
// reason, it returns a plain column instead, with NULL in those rows.
func unwrapOptionalColumn(table arrow.RecordBatch, i int) (_ arrow.Field, _ arrow.Array, rows int) {
	field := table.Schema().Field(i)
	column := table.Column(i)
	absent := absentKeyMask(field, column)
	if absent == nil {
		return field, column, column.Len()
	}
	if variants := field.Type.(*arrow.StructType).Fields(); len(variants) == 2 {
		k := max(0, slices.IndexFunc(variants, func(f arrow.Field) bool { return f.Name != kindNames[kindAbsentKey] }))
		field.Type = variants[k].Type
		field.Metadata = variants[k].Metadata
		column = column.(*array.Struct).Field(k)
	}
	return field, column, absent.NullN()
}

func hasNonNullValue(column arrow.Array) bool { return column.NullN() < column.Len() }

// summarizeValues adds a table's values to the summaries of those columns that have one.
func (u *schemaUnifier) summarizeValues(table arrow.RecordBatch) error {
	if table.NumRows() == 0 {
		return nil
	}
	var v pyValue
	for i, column := range table.Columns() {
		c := u.columns[u.findOrAddColumn(table, i)]
		if c.valueSummary == nil {
			continue
		}
		get := newValueGetter(table.Schema().Field(i), column)
		for row := range column.Len() {
			v = get(row)
			c.valueSummary.observe(&v, nestingDepth{})
		}
	}
	return nil
}

// convertBatch converts a non-empty table to the unified schema.
func (u *schemaUnifier) convertBatch(table arrow.RecordBatch) (arrow.RecordBatch, error) {
	columns := make([]arrow.Array, u.schema.NumFields())
	for i := range table.Columns() {
		at := u.findOrAddColumn(table, i)
		from, column, _ := unwrapOptionalColumn(table, i)
		switch to := u.schema.Field(at); {
		case sameTypeAndMetadata(from, to):
			columns[at] = column
		case hasNonNullValue(column):
			data := acceptEqualValues.buildArray(arrowToValues(from, column), to)
			if data == nil {
				return nil, processor.Fatal("a Python function returned the column %q in several types, and %s can't hold all values: "+
					"return one type, or declare it with --columns", to.Name, format.FieldSQLType(to))
			}
			columns[at] = array.MakeFromData(data)
		}
	}

	for i := range columns {
		if columns[i] == nil {
			columns[i] = array.MakeArrayOfNull(memory.DefaultAllocator, u.schema.Field(i).Type, int(table.NumRows()))
		}
	}
	return array.NewRecordBatch(u.schema, columns, table.NumRows()), nil
}

// spillingBatchBuffer buffers a batch's record batches until their common schema is known.
type spillingBatchBuffer struct {
	attempt        *processor.Attempt
	parts          []processor.Part // one for each table
	totalBytes     int64
	spillFile      *os.File // holds the tables that exceed spillThresholdBytes
	spillFileBytes int64    // the file's size
}

func (b *spillingBatchBuffer) addBatch(table arrow.RecordBatch) (err error) {
	var records processor.Records
	for _, column := range table.Columns() {
		b.totalBytes += int64(column.Data().SizeInBytes())
	}
	if b.totalBytes > spillThresholdBytes {
		records, err = b.spill(table)
	} else {
		table.Retain()
		records = iterateBatches(table)
	}
	b.parts = append(b.parts, processor.Part{Records: func(context.Context) processor.Records { return records }})
	return err
}

// spill appends a table to the file, as an Arrow stream of its own.
func (b *spillingBatchBuffer) spill(table arrow.RecordBatch) (_ processor.Records, err error) {
	if b.spillFile == nil {
		b.spillFile, err = createSpillFile(b.attempt.TempDir)
		if err != nil {
			return nil, err
		}
	}
	buffer := bufio.NewWriter(b.spillFile)
	start := b.spillFileBytes
	stream := ipc.NewWriter(buffer, ipc.WithSchema(table.Schema()))
	if err := errors.Join(stream.Write(table), stream.Close(), buffer.Flush()); err != nil {
		return nil, err
	}
	b.spillFileBytes, err = b.spillFile.Seek(0, io.SeekCurrent)
	size := b.spillFileBytes - start
	return func(yield func(arrow.RecordBatch, error) bool) {
		format.ReadArrowRecords(io.NewSectionReader(b.spillFile, start, size))(yield)
	}, err
}

func (b *spillingBatchBuffer) close() {
	if b.spillFile != nil {
		b.spillFile.Close()
		os.Remove(b.spillFile.Name())
	}
}

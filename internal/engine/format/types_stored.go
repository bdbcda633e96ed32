package format

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"
	"github.com/apache/arrow-go/v18/arrow/extensions"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Parquet and Arrow files can't store every type, and text formats can't represent every value. This file chooses the
// type in which each column is stored (storedTypeMapper), converts the records to it (castingEncoder), and warns about
// what is lost in writing (warningEncoder) or in reading (ReadLossWarning). A type tag in the field's metadata records
// the original type; see types_tags.go.

// These notes describe how a column changes when it is written to a file. Each text is meant to follow the
// column's name in a sentence; see note.ChangedOnWrite.
const (
	warningWrittenAsText       = "is written as text, because the format lacks its type"
	warningTextForOtherReaders = "is text for other readers, because the format lacks its type"
	warningIntervalAsBytes     = "is an INTERVAL, which pyarrow and Polars read as bytes"
	warningNaNBecomesNull      = "has NaN or infinity, which is null in JSON"
	warningBlobNotBase64       = `is a BLOB, which is text with escapes such as \xFF in JSON, and not base64`
	warningEmptyTextAsNull     = "has empty texts, which most readers of CSV take for NULL"
	warningTabsOrNewlines      = "has tabs or line breaks, which lines can't keep: use csv"
)

// maxDecimalDigits is the precision of the widest decimals of DuckDB, Polars and Spark.
const maxDecimalDigits = 38

var (
	uuidType            = extensions.NewUUIDType()
	jsonType            = &extensions.JSONType{ExtensionBase: arrow.ExtensionBase{Storage: arrow.BinaryTypes.String}}
	parquetIntervalType = &arrow.FixedSizeBinaryType{ByteWidth: parquetIntervalBytes}
)

// storedTypeMapper decides in which types a column is stored in a Parquet or Arrow file.
type storedTypeMapper struct {
	isParquet   bool
	warnChanged func(change string)
}

// mapField returns the field with the type in which the file stores it.
func (m storedTypeMapper) mapField(f arrow.Field) arrow.Field {
	children := typeChildren(f.Type)
	// Parquet can't store a struct without fields, or one whose fields have no names.
	if _, isStruct := f.Type.(*arrow.StructType); isStruct && m.isParquet && (len(children) == 0 || children[0].Name == "") {
		return m.mapToText(f)
	}
	if len(children) == 0 {
		return m.mapLeaf(f)
	}

	for i := range children {
		children[i] = m.mapField(children[i])
	}
	// Store a fixed-size array as a list, because the Parquet writer can't write a fixed-size array that is NULL.
	if fixed, ok := f.Type.(*arrow.FixedSizeListType); ok && m.isParquet {
		// updateFooterSchema later puts the array's size into the footer.
		f.Type, f.Metadata = arrow.ListOfField(children[0]), arrayAsListMetadata(f)
		if IsOversizedArray(fixed) {
			return f
		}
		return withTypeTag(f, fmt.Sprintf("[%d]", fixed.Len()))
	}
	f.Type = withChildren(f.Type, children)
	return f
}

// mapLeaf is like mapField, but for a field without children.
func (m storedTypeMapper) mapLeaf(f arrow.Field) arrow.Field {
	switch tag, isString := baseTypeName(textreader.FieldTypeTag(f)), f.Type.ID() == arrow.STRING; {
	case isString && tag == "UUID":
		f.Type = uuidType
	case isString && tag == "JSON":
		f.Type = jsonType
	case slices.Contains(unrestorableTypes, tag):
		m.warnChanged(warningWrittenAsText)
	case isString && tag != "", m.isParquet && tag == "ENUM":
		m.warnChanged(warningTextForOtherReaders)
	case m.isParquet:
		return m.mapParquetLeaf(f)
	}
	return f
}

// mapParquetLeaf replaces the Arrow types that Parquet lacks, or that DuckDB reads as other types.
func (m storedTypeMapper) mapParquetLeaf(f arrow.Field) arrow.Field {
	switch t := f.Type.(type) {
	case *arrow.MonthIntervalType, *arrow.DayTimeIntervalType, *arrow.MonthDayNanoIntervalType, *arrow.DurationType:
		m.warnChanged(warningIntervalAsBytes)
		f.Type = parquetIntervalType
		return withTypeTag(f, "INTERVAL")
	case *arrow.TimestampType:
		if t.Unit == arrow.Second {
			f.Type = &arrow.TimestampType{Unit: arrow.Millisecond, TimeZone: t.TimeZone}
		}
		if t.Unit <= arrow.Millisecond && t.TimeZone == "" {
			return withTypeTag(f, SQLTypeName(t))
		}
	case *arrow.Time64Type:
		// Store nanoseconds as text, because DuckDB would read them back as microseconds.
		if t.Unit == arrow.Nanosecond {
			m.warnChanged(warningTextForOtherReaders)
			f.Type = arrow.BinaryTypes.String
			return withTypeTag(f, "TIME_NS")
		}
	case *arrow.Decimal256Type:
		// DuckDB would misread a decimal with this many digits.
		if t.Precision > maxDecimalDigits {
			return m.mapToText(f)
		}
	case *arrow.StringViewType, *arrow.NullType:
		f.Type = arrow.BinaryTypes.String
		f.Nullable = true
	case *arrow.BinaryViewType:
		f.Type = arrow.BinaryTypes.Binary
	case *arrow.DictionaryType:
		if t.ValueType.ID() != arrow.STRING {
			f.Type = t.ValueType
			return m.mapField(f)
		}
	case *extensions.Bool8Type:
		f.Type = arrow.FixedWidthTypes.Boolean
	case *arrow.RunEndEncodedType, arrow.UnionType, *arrow.ListViewType, *arrow.LargeListViewType:
		return m.mapToText(f)
	}
	return f
}

func (m storedTypeMapper) mapToText(f arrow.Field) arrow.Field {
	m.warnChanged(warningWrittenAsText)
	return arrow.Field{Name: f.Name, Type: arrow.BinaryTypes.String, Nullable: f.Nullable}
}

// castingEncoder converts records to the types in which a file stores them.
type castingEncoder struct {
	Encoder
	storedSchema *arrow.Schema // the schema with the stored types
}

// toStoredSchema returns a schema as a Parquet or Arrow file stores it.
func toStoredSchema(schema *arrow.Schema, file pb.Format, o EncoderOptions) *arrow.Schema {
	fields := schema.Fields()
	isParquet := file == pb.Format_FORMAT_PARQUET
	for k, name := range UniqueColumnNames(schema) {
		fields[k] = (storedTypeMapper{isParquet, func(change string) { o.warnColumnChanged(name, change) }}).mapField(fields[k])
		if isParquet {
			fields[k].Name = name
		}
	}
	return arrow.NewSchema(fields, new(schema.Metadata()))
}

// Write converts a batch and writes it. It fails if a value doesn't fit the stored type.
func (e castingEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumCols() != int64(e.storedSchema.NumFields()) {
		return processor.Fatal("the columns change from %s to %s: declare the stage's columns",
			formatFields(e.storedSchema.Fields()), formatFields(batch.Schema().Fields()))
	}

	columns := make([]arrow.Array, batch.NumCols())
	for k, col := range batch.Columns() {
		field := e.storedSchema.Field(k)
		if AnyNestedField(field, isHugeInt) && anyNestedColumn(col, exceedsDecimalPrecision) {
			err = fmt.Errorf("a HUGEINT has %d digits, and decimals have at most %d: cast it to VARCHAR or DOUBLE", maxDecimalDigits+1, maxDecimalDigits)
		} else {
			columns[k], err = Cast(context.Background(), col, field.Type)
		}
		if errors.Is(err, errIntervalUnsupported) {
			err = fmt.Errorf("%w. %s", err, intervalAdvice(field))
		}
		if err != nil {
			return processor.Fatal("the column %q can't be written: %v", field.Name, err)
		}
		defer columns[k].Release()
	}

	stored := array.NewRecordBatch(e.storedSchema, columns, batch.NumRows())
	defer stored.Release()
	return e.Encoder.Write(stored)
}

// intervalAdvice suggests a replacement for a column whose intervals Parquet can't hold.
func intervalAdvice(f arrow.Field) string {
	name := `"` + strings.ReplaceAll(f.Name, `"`, `""`) + `"`
	choices := fmt.Sprintf("CAST(%s AS VARCHAR) AS %[1]s for its text", name)
	if isInterval(f) {
		choices = fmt.Sprintf("epoch(%s) AS %[1]s for its seconds, or %s", name, choices)
	}
	return "Select " + choices + ". An .arrow file keeps the interval itself"
}

func isHugeInt(f arrow.Field) bool { return textreader.FieldTypeTag(f) == "HUGEINT" }

// anyNestedColumn reports whether test returns true for a column, or for any column nested in it.
func anyNestedColumn(col arrow.Array, test func(arrow.Array) bool) bool {
	return test(col) || slices.ContainsFunc(col.Data().Children(), func(data arrow.ArrayData) bool {
		child := array.MakeFromData(data)
		defer child.Release()
		return anyNestedColumn(child, test)
	})
}

// anyNonNullValue reports whether test returns true for any non-NULL value of a column.
func anyNonNullValue[T any](col arrow.Array, values []T, test func(T) bool) bool {
	for i, v := range values {
		if test(v) && col.IsValid(i) {
			return true
		}
	}
	return false
}

func exceedsDecimalPrecision(col arrow.Array) bool {
	c, ok := col.(*array.Decimal128)
	maxValue := decimal128.GetMaxValue(maxDecimalDigits)
	return ok && anyNonNullValue(c, c.Values(), func(v decimal128.Num) bool { return v.Greater(maxValue) || v.Less(maxValue.Negate()) })
}

// anyFloat reports whether test returns true for any floating-point value of a column.
func anyFloat(col arrow.Array, test func(float64) bool) bool {
	if c, ok := col.(*array.Float64); ok {
		return anyNonNullValue(c, c.Float64Values(), test)
	}
	value := FloatGetter(col)
	for i := 0; value != nil && i < col.Len(); i++ {
		if test(value(i)) && col.IsValid(i) {
			return true
		}
	}
	return false
}

func hasNaN(col arrow.Array) bool { return anyFloat(col, math.IsNaN) }

func hasNonFinite(col arrow.Array) bool {
	return anyNestedColumn(col, func(col arrow.Array) bool {
		return anyFloat(col, func(f float64) bool { return math.IsNaN(f) || math.IsInf(f, 0) })
	})
}

func hasEmptyText(col arrow.Array) bool {
	c, ok := col.(interface{ ValueOffsets() []int32 }) // arrays of text or bytes have this method
	if !ok || col.Len() == 0 {
		return false
	}
	ends := c.ValueOffsets()
	for i, end := range ends[1:] {
		if end == ends[i] && col.IsValid(i) {
			return true
		}
	}
	return false
}

func hasTabsOrNewlines(col arrow.Array) bool {
	return anyNestedColumn(col, func(col arrow.Array) bool {
		c, ok := col.(*array.String)
		return ok && c.Len() > 0 && (bytes.IndexByte(c.ValueBytes(), '\t') >= 0 || bytes.IndexByte(c.ValueBytes(), '\n') >= 0)
	})
}

// warningEncoder reports a note for each column with values that a text format would change.
type warningEncoder struct {
	Encoder
	options        EncoderOptions
	hasLossyValues func(arrow.Array) bool
	warningText    string
}

// Write checks the rows of batch, and writes them.
func (e warningEncoder) Write(batch arrow.RecordBatch) error {
	for k, col := range batch.Columns() {
		if e.hasLossyValues(col) {
			e.options.warnColumnChanged(batch.ColumnName(k), e.warningText)
		}
	}
	return e.Encoder.Write(batch)
}

var timeUnitNames = map[arrow.TimeUnit]string{
	arrow.Second: "seconds", arrow.Millisecond: "milliseconds", arrow.Microsecond: "microseconds", arrow.Nanosecond: "nanoseconds",
}

// ReadLossWarning describes the information that is lost when a query reads a field of a file. The text is meant to
// follow the column's name, and is "" if nothing is lost. For a Parquet file, f may also be a field of the Arrow
// schema that the writer has recorded in the footer.
func ReadLossWarning(f arrow.Field, file pb.Format) (lost string) {
	AnyNestedField(f, func(f arrow.Field) bool {
		unit, _ := f.Type.(arrow.TemporalWithUnit)
		name := SQLTypeName(f.Type)
		extension, _ := f.Metadata.GetValue(extensionNameKey)
		switch {
		case IsWideDecimal(f):
			lost = "has decimals of more than 38 digits, which are read as DOUBLE"
		case f.Type.ID() == arrow.DURATION && file == pb.Format_FORMAT_PARQUET:
			lost = fmt.Sprintf("is a duration, and is read as a BIGINT that counts %s", timeUnitNames[unit.TimeUnit()])
		case LosesNanoseconds(f), name == "TIME_NS" && file == pb.Format_FORMAT_PARQUET:
			lost = NanosecondLossWarning
		case isGeometry(f) && textreader.FieldTypeTag(f) == "" && coordinateSystem(f) != nil:
			lost = "is read without its coordinate system"
		case f.Type.ID() == arrow.EXTENSION && name == "BOOLEAN" && file == pb.Format_FORMAT_PARQUET:
			lost = "is a bool8, and is read as a TINYINT that is 0 for false"
		case extension != "" && !isGeometry(f) && !IsTensor(f):
			lost = fmt.Sprintf("is read as %s, without its type %.60q", baseTypeName(name), extension)
		}
		return lost != ""
	})
	return lost
}

// NanosecondLossWarning is the text that ReadLossWarning returns for the loss of nanoseconds.
const NanosecondLossWarning = "is stored in nanoseconds, and read in microseconds"

// LosesNanoseconds reports whether a field stores nanoseconds that its DuckDB type can't hold.
func LosesNanoseconds(f arrow.Field) bool {
	unit, ok := f.Type.(arrow.TemporalWithUnit)
	return ok && unit.TimeUnit() == arrow.Nanosecond && slices.Contains([]string{"INTERVAL", textreader.TimestampTZ}, SQLTypeName(f.Type))
}

// IsWideDecimal reports whether a field is a decimal with more digits than DuckDB supports.
func IsWideDecimal(f arrow.Field) bool {
	t, ok := f.Type.(arrow.DecimalType)
	return ok && t.GetPrecision() > maxDecimalDigits
}

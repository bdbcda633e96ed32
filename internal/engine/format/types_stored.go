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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// These notes describe how a column changes when it is written to a file. Each text is meant to follow the
// column's name in a sentence; see note.ChangedOnWrite.
const (
	noteText     = "is written as text, because the format lacks its type"
	noteOurText  = "is text for other readers, because the format lacks its type"
	noteInterval = "is an INTERVAL, which pyarrow and Polars read as bytes"
	noteNaN      = "has NaN or infinity, which is null in JSON"
	noteEmpty    = "has empty texts, which most readers of CSV take for NULL"
	noteBreaks   = "has tabs or line breaks, which lines can't keep: use csv"
)

// maxDecimalDigits is the precision of the widest decimals of DuckDB, Polars and Spark.
const maxDecimalDigits = 38

var (
	uuidType    = extensions.NewUUIDType()
	jsonType    = &extensions.JSONType{ExtensionBase: arrow.ExtensionBase{Storage: arrow.BinaryTypes.String}}
	intervalBin = &arrow.FixedSizeBinaryType{ByteWidth: parquetInterval}
)

// storage decides in which types a column is stored in a Parquet or Arrow file.
type storage struct {
	parquet bool
	note    func(change string)
}

// field returns the field with the type in which the file stores it.
func (s storage) field(f arrow.Field) arrow.Field {
	children := childrenOf(f.Type)
	if _, isStruct := f.Type.(*arrow.StructType); isStruct && s.parquet && (len(children) == 0 || children[0].Name == "") {
		return s.asText(f)
	}
	if len(children) == 0 {
		return s.leaf(f)
	}
	for i := range children {
		children[i] = s.field(children[i])
	}
	// Store a fixed-size array as a list, because the Parquet writer can't write a fixed-size array that is NULL.
	if fixed, ok := f.Type.(*arrow.FixedSizeListType); ok && s.parquet {
		// recordTypes later puts the array's size into the footer.
		f.Type, f.Metadata = arrow.ListOfField(children[0]), listMetadata(f)
		if IsLargeArray(fixed) {
			return f
		}
		return withMark(f, fmt.Sprintf("[%d]", fixed.Len()))
	}
	f.Type = withChildren(f.Type, children)
	return f
}

// leaf is like field, but for a field without children.
func (s storage) leaf(f arrow.Field) arrow.Field {
	switch mark, isString := kindOf(reader.MarkOf(f)), f.Type.ID() == arrow.STRING; {
	case isString && mark == "UUID":
		f.Type = uuidType
	case isString && mark == "JSON":
		f.Type = jsonType
	case slices.Contains(lostTypes, mark):
		s.note(noteText)
	case isString && mark != "", s.parquet && mark == "ENUM":
		s.note(noteOurText)
	case s.parquet:
		return s.parquetLeaf(f)
	}
	return f
}

// parquetLeaf replaces the Arrow types that Parquet lacks, or that DuckDB reads as other types.
func (s storage) parquetLeaf(f arrow.Field) arrow.Field {
	switch t := f.Type.(type) {
	case *arrow.MonthIntervalType, *arrow.DayTimeIntervalType, *arrow.MonthDayNanoIntervalType, *arrow.DurationType:
		s.note(noteInterval)
		f.Type = intervalBin
		return withMark(f, "INTERVAL")
	case *arrow.TimestampType:
		if t.Unit == arrow.Second {
			f.Type = &arrow.TimestampType{Unit: arrow.Millisecond, TimeZone: t.TimeZone}
		}
		if t.Unit <= arrow.Millisecond && t.TimeZone == "" {
			return withMark(f, TypeName(t))
		}
	case *arrow.Time64Type:
		// Store nanoseconds as text, because DuckDB would read them back as microseconds.
		if t.Unit == arrow.Nanosecond {
			s.note(noteOurText)
			f.Type = arrow.BinaryTypes.String
			return withMark(f, "TIME_NS")
		}
	case *arrow.Decimal256Type:
		// DuckDB would misread a decimal with this many digits.
		if t.Precision > maxDecimalDigits {
			return s.asText(f)
		}
	case *arrow.StringViewType, *arrow.NullType:
		f.Type = arrow.BinaryTypes.String
		f.Nullable = true
	case *arrow.BinaryViewType:
		f.Type = arrow.BinaryTypes.Binary
	case *arrow.DictionaryType:
		if t.ValueType.ID() != arrow.STRING {
			f.Type = t.ValueType
			return s.field(f)
		}
	case *extensions.Bool8Type:
		f.Type = arrow.FixedWidthTypes.Boolean
	case *arrow.RunEndEncodedType, arrow.UnionType, *arrow.ListViewType, *arrow.LargeListViewType:
		return s.asText(f)
	}
	return f
}

func (s storage) asText(f arrow.Field) arrow.Field {
	s.note(noteText)
	return arrow.Field{Name: f.Name, Type: arrow.BinaryTypes.String, Nullable: f.Nullable}
}

// storingEncoder converts records to the types in which a file stores them.
type storingEncoder struct {
	Encoder
	schema *arrow.Schema // the schema with the stored types
}

// storedSchema returns a schema as a Parquet or Arrow file stores it.
func storedSchema(schema *arrow.Schema, file pb.Format, o EncoderOptions) *arrow.Schema {
	fields := schema.Fields()
	isParquet := file == pb.Format_FORMAT_PARQUET
	for k, name := range Distinct(schema) {
		fields[k] = (storage{isParquet, func(change string) { o.note(name, change) }}).field(fields[k])
		if isParquet {
			fields[k].Name = name
		}
	}
	return arrow.NewSchema(fields, new(schema.Metadata()))
}

// Write converts a batch and writes it. It fails if a value doesn't fit the stored type.
func (e storingEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumCols() != int64(e.schema.NumFields()) {
		return processor.Fatal("the columns change from %s to %s: declare the stage's columns", fieldList(e.schema.Fields()), fieldList(batch.Schema().Fields()))
	}
	columns := make([]arrow.Array, batch.NumCols())
	for k, col := range batch.Columns() {
		field := e.schema.Field(k)
		if AnyField(field, isHugeInt) && anyValues(col, hasTooManyDigits) {
			err = fmt.Errorf("a HUGEINT has %d digits, and decimals have at most %d: cast it to VARCHAR or DOUBLE", maxDecimalDigits+1, maxDecimalDigits)
		} else {
			columns[k], err = Cast(context.Background(), col, field.Type)
		}
		if errors.Is(err, errInterval) {
			err = fmt.Errorf("%w. %s", err, intervalAdvice(field))
		}
		if err != nil {
			return processor.Fatal("the column %q can't be written: %v", field.Name, err)
		}
		defer columns[k].Release()
	}
	stored := array.NewRecordBatch(e.schema, columns, batch.NumRows())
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

func isHugeInt(f arrow.Field) bool { return reader.MarkOf(f) == "HUGEINT" }

// anyValues reports whether test returns true for a column, or for any column nested in it.
func anyValues(col arrow.Array, test func(arrow.Array) bool) bool {
	return test(col) || slices.ContainsFunc(col.Data().Children(), func(data arrow.ArrayData) bool {
		child := array.MakeFromData(data)
		defer child.Release()
		return anyValues(child, test)
	})
}

// anyRow reports whether test returns true for any non-NULL value of a column.
func anyRow[T any](col arrow.Array, values []T, test func(T) bool) bool {
	for i, v := range values {
		if test(v) && col.IsValid(i) {
			return true
		}
	}
	return false
}

func hasTooManyDigits(col arrow.Array) bool {
	c, ok := col.(*array.Decimal128)
	most := decimal128.GetMaxValue(maxDecimalDigits)
	return ok && anyRow(c, c.Values(), func(v decimal128.Num) bool { return v.Greater(most) || v.Less(most.Negate()) })
}

// anyFloat reports whether test returns true for any floating-point value of a column.
func anyFloat(col arrow.Array, test func(float64) bool) bool {
	if c, ok := col.(*array.Float64); ok {
		return anyRow(c, c.Float64Values(), test)
	}
	value := Floats(col)
	for i := 0; value != nil && i < col.Len(); i++ {
		if test(value(i)) && col.IsValid(i) {
			return true
		}
	}
	return false
}

func hasNaN(col arrow.Array) bool { return anyFloat(col, math.IsNaN) }

func hasNonFinite(col arrow.Array) bool {
	return anyValues(col, func(col arrow.Array) bool {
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

func hasBreaks(col arrow.Array) bool {
	return anyValues(col, func(col arrow.Array) bool {
		c, ok := col.(*array.String)
		return ok && c.Len() > 0 && (bytes.IndexByte(c.ValueBytes(), '\t') >= 0 || bytes.IndexByte(c.ValueBytes(), '\n') >= 0)
	})
}

// notingEncoder reports a note for each column with values that a text format would change.
type notingEncoder struct {
	Encoder
	options EncoderOptions
	changes func(arrow.Array) bool
	change  string
}

// Write checks the rows of batch, and writes them.
func (e notingEncoder) Write(batch arrow.RecordBatch) error {
	for k, col := range batch.Columns() {
		if e.changes(col) {
			e.options.note(batch.ColumnName(k), e.change)
		}
	}
	return e.Encoder.Write(batch)
}

var unitNames = map[arrow.TimeUnit]string{
	arrow.Second: "seconds", arrow.Millisecond: "milliseconds", arrow.Microsecond: "microseconds", arrow.Nanosecond: "nanoseconds",
}

// LostOnReading describes the information that is lost when a query reads a field of a file. The text is meant to
// follow the column's name, and is "" if nothing is lost. For a Parquet file, f may also be a field of the Arrow
// schema that the writer has recorded in the footer.
func LostOnReading(f arrow.Field, file pb.Format) (lost string) {
	AnyField(f, func(f arrow.Field) bool {
		unit, _ := f.Type.(arrow.TemporalWithUnit)
		name := TypeName(f.Type)
		extension, _ := f.Metadata.GetValue(extensionKey)
		switch {
		case IsWideDecimal(f):
			lost = "has decimals of more than 38 digits, which are read as DOUBLE"
		case f.Type.ID() == arrow.DURATION && file == pb.Format_FORMAT_PARQUET:
			lost = fmt.Sprintf("is a duration, and is read as a BIGINT that counts %s", unitNames[unit.TimeUnit()])
		case LosesNanoseconds(f), name == "TIME_NS" && file == pb.Format_FORMAT_PARQUET:
			lost = InMicroseconds
		case isGeometry(f) && reader.MarkOf(f) == "" && crsOf(f) != nil:
			lost = "is read without its coordinate system"
		case f.Type.ID() == arrow.EXTENSION && name == "BOOLEAN" && file == pb.Format_FORMAT_PARQUET:
			lost = "is a bool8, and is read as a TINYINT that is 0 for false"
		case extension != "" && !isGeometry(f) && !IsTensor(f):
			lost = fmt.Sprintf("is read as %s, without its type %.60q", kindOf(name), extension)
		}
		return lost != ""
	})
	return lost
}

// InMicroseconds is the text that LostOnReading returns for the loss of nanoseconds.
const InMicroseconds = "is stored in nanoseconds, and read in microseconds"

// LosesNanoseconds reports whether a field stores nanoseconds that its DuckDB type can't hold.
func LosesNanoseconds(f arrow.Field) bool {
	unit, ok := f.Type.(arrow.TemporalWithUnit)
	return ok && unit.TimeUnit() == arrow.Nanosecond && slices.Contains([]string{"INTERVAL", reader.TimestampTZ}, TypeName(f.Type))
}

// IsWideDecimal reports whether a field is a decimal with more digits than DuckDB supports.
func IsWideDecimal(f arrow.Field) bool {
	t, ok := f.Type.(arrow.DecimalType)
	return ok && t.GetPrecision() > maxDecimalDigits
}

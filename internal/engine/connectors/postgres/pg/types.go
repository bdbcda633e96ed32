package pg

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"strconv"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file maps PostgreSQL's types to DuckDB's, and decodes values from PostgreSQL's binary format into Arrow arrays.
// A type without an exact counterpart is read as text. The decoders check every length, because the server is not
// trusted. The functions at the end format the constants of filters that are pushed down.

const (
	numericOID, moneyOID = pgtype.NumericOID, 790
	// postgresEpochUnixDays is PostgreSQL's epoch, 2000-01-01, in days since 1970.
	postgresEpochUnixDays = 10_957
	secondsPerDay         = 24 * 60 * 60
	// maxDecimalPrecision is the precision of DuckDB's widest DECIMAL.
	maxDecimalPrecision = 38
)

// typeMapping says how the values of a type are read. The values arrive in the binary format of PostgreSQL's send
// functions.
type typeMapping struct {
	duckDBType      string // the type in DuckDB
	fixedSizeBytes  int    // the size of each value, in bytes; 0 if it varies
	decodeAndAppend func(to array.Builder, value []byte) error
	// serverCastType is the type to which the database must convert the values before sending them. It is empty if no
	// cast is needed.
	serverCastType string
	// filterParameterOID is the type of the constants in a filter that is pushed down to the database. It is 0 if
	// filters on this type can't be pushed down.
	filterParameterOID uint32
	// formatFilterLiteral converts the value of a workpb.Condition to a constant of the type filterParameterOID. It
	// returns false if PostgreSQL can't represent the value.
	formatFilterLiteral func(value string) (_ string, ok bool)
}

// textFallbackMapping reads values as text. It is the fallback for all types that have no mapping of their own.
var textFallbackMapping = typeMapping{duckDBType: "VARCHAR", decodeAndAppend: appendText, serverCastType: "text"}

var typeMappingsByOID = map[uint32]*typeMapping{
	pgtype.BoolOID: {duckDBType: "BOOLEAN", fixedSizeBytes: 1, filterParameterOID: pgtype.BoolOID, formatFilterLiteral: integerLiteral,
		decodeAndAppend: func(to array.Builder, v []byte) error {
			to.(*array.BooleanBuilder).Append(v[0] != 0)
			return nil
		}},
	pgtype.Int2OID: {duckDBType: "SMALLINT", fixedSizeBytes: 2, filterParameterOID: pgtype.Int8OID, formatFilterLiteral: integerLiteral,
		decodeAndAppend: func(to array.Builder, v []byte) error {
			to.(*array.Int16Builder).Append(int16(binary.BigEndian.Uint16(v)))
			return nil
		}},
	pgtype.Int4OID: {duckDBType: "INTEGER", fixedSizeBytes: 4, filterParameterOID: pgtype.Int8OID, formatFilterLiteral: integerLiteral,
		decodeAndAppend: func(to array.Builder, v []byte) error {
			to.(*array.Int32Builder).Append(readInt32(v))
			return nil
		}},
	pgtype.Int8OID: {duckDBType: "BIGINT", fixedSizeBytes: 8, filterParameterOID: pgtype.Int8OID, formatFilterLiteral: integerLiteral,
		decodeAndAppend: func(to array.Builder, v []byte) error {
			to.(*array.Int64Builder).Append(readInt64(v))
			return nil
		}},
	pgtype.Float4OID: {duckDBType: "FLOAT", fixedSizeBytes: 4, decodeAndAppend: func(to array.Builder, v []byte) error {
		to.(*array.Float32Builder).Append(math.Float32frombits(binary.BigEndian.Uint32(v)))
		return nil
	}},
	pgtype.Float8OID: {duckDBType: "DOUBLE", fixedSizeBytes: 8, decodeAndAppend: func(to array.Builder, v []byte) error {
		to.(*array.Float64Builder).Append(math.Float64frombits(binary.BigEndian.Uint64(v)))
		return nil
	}},
	pgtype.ByteaOID: {duckDBType: "BLOB", decodeAndAppend: func(to array.Builder, v []byte) error {
		to.(*array.BinaryBuilder).Append(v)
		return nil
	}},
	pgtype.TimeOID: {duckDBType: "TIME", fixedSizeBytes: 8, filterParameterOID: pgtype.TimeOID, formatFilterLiteral: timeOfDayLiteral,
		decodeAndAppend: func(to array.Builder, v []byte) error {
			to.(*array.Time64Builder).Append(arrow.Time64(readInt64(v)))
			return nil
		}},
	pgtype.TextOID:    {duckDBType: "VARCHAR", decodeAndAppend: appendText, filterParameterOID: pgtype.TextOID, formatFilterLiteral: textLiteral},
	pgtype.VarcharOID: {duckDBType: "VARCHAR", decodeAndAppend: appendText, filterParameterOID: pgtype.TextOID, formatFilterLiteral: textLiteral},
	pgtype.NameOID:    {duckDBType: "VARCHAR", decodeAndAppend: appendText},
	pgtype.BPCharOID:  {duckDBType: "VARCHAR", decodeAndAppend: appendText, serverCastType: "text"}, // the cast drops the padding
	pgtype.JSONOID:    {duckDBType: "JSON", decodeAndAppend: appendText},
	pgtype.JSONBOID:   {duckDBType: "JSON", decodeAndAppend: appendText, serverCastType: "text"},
	pgtype.UUIDOID:    {duckDBType: "UUID", decodeAndAppend: appendText, serverCastType: "text"},
	pgtype.TimetzOID:  {duckDBType: "TIME WITH TIME ZONE", decodeAndAppend: appendText, serverCastType: "text"},
	pgtype.DateOID: {duckDBType: "DATE", fixedSizeBytes: 4, decodeAndAppend: appendDate,
		filterParameterOID: pgtype.DateOID, formatFilterLiteral: dateLiteral},
	pgtype.TimestampOID: {duckDBType: "TIMESTAMP", fixedSizeBytes: 8, decodeAndAppend: appendTimestamp,
		filterParameterOID: pgtype.TimestampOID, formatFilterLiteral: timestampLiteral},
	pgtype.TimestamptzOID: {duckDBType: textreader.TimestampTZ, fixedSizeBytes: 8, decodeAndAppend: appendTimestamp,
		filterParameterOID: pgtype.TimestamptzOID, formatFilterLiteral: timestampLiteral},
	pgtype.IntervalOID: {duckDBType: "INTERVAL", fixedSizeBytes: 16, decodeAndAppend: appendInterval},
}

// postgresType is a column's type in the database.
type postgresType struct {
	Name       string
	ElementOID uint32 // the OID of the type, or of the element type for an array
	// TypeModifier is PostgreSQL's type modifier. For money, it is the modifier of a numeric type that can hold the
	// values.
	TypeModifier    int32
	ArrayDimensions int // as declared by the table; 0 unless the type is an array
}

// column is a column of a Table.
type column struct {
	postgresType
	*typeMapping
	name, nameInDatabase string // the column's name in the job, and in the database
}

func newColumn(name, nameInDatabase string, t postgresType) *column {
	c := &column{postgresType: t, typeMapping: typeMappingsByOID[t.ElementOID], name: name, nameInDatabase: nameInDatabase}
	if (t.ElementOID == numericOID || t.ElementOID == moneyOID) && t.TypeModifier >= 4 {
		// The modifier, less 4, has the precision in its high 16 bits, and the scale as a signed number in its low 11.
		precision := int(t.TypeModifier-4) >> 16
		scale := (int(t.TypeModifier-4)&0x7ff ^ 0x400) - 0x400
		// DuckDB needs 0 <= scale <= precision, so numeric(3,-2) becomes DECIMAL(5,0), and numeric(3,5) DECIMAL(5,5).
		precision = max(precision-min(scale, 0), scale)
		scale = max(scale, 0)
		if precision <= maxDecimalPrecision {
			c.typeMapping = &typeMapping{
				duckDBType:      fmt.Sprintf("DECIMAL(%d,%d)", precision, scale),
				decodeAndAppend: newDecimalAppender(precision, scale),
				serverCastType:  "numeric",
			}
		}
	}
	if c.typeMapping == nil {
		c.typeMapping = &textFallbackMapping
	}
	return c
}

func (c *column) duckDBTypeWithDimensions() string {
	return c.typeMapping.duckDBType + strings.Repeat("[]", c.ArrayDimensions)
}

// selectExpression returns the expression that selects the column, and the wire format in which the values arrive.
func (c *column) selectExpression() (sql string, format int16) {
	switch {
	case c.typeMapping == &textFallbackMapping && c.ArrayDimensions == 0: // use the text format, as psql does
		return quoteIdentifier(c.nameInDatabase), pgtype.TextFormatCode
	case c.serverCastType == "":
		return quoteIdentifier(c.nameInDatabase), pgtype.BinaryFormatCode
	case c.ArrayDimensions > 0:
		return quoteIdentifier(c.nameInDatabase) + "::" + c.serverCastType + "[]", pgtype.BinaryFormatCode
	}
	return quoteIdentifier(c.nameInDatabase) + "::" + c.serverCastType, pgtype.BinaryFormatCode
}

var errMalformedValue = errors.New("a malformed value")

// appendValue decodes one value of the column, and appends it to the builder. A nil value means NULL.
func (c *column) appendValue(to array.Builder, value []byte) error {
	if c.ArrayDimensions > 0 && value != nil {
		return c.appendArray(to.(*array.ListBuilder), value)
	}
	return c.appendElement(to, value)
}

func (m *typeMapping) appendElement(to array.Builder, value []byte) error {
	switch {
	case value == nil:
		to.AppendNull()
		return nil
	case m.fixedSizeBytes > 0 && len(value) != m.fixedSizeBytes:
		return errMalformedValue
	}
	return m.decodeAndAppend(to, value)
}

// appendArray decodes an array value. The value holds the number of dimensions, two unused numbers, the length and
// the first index of each dimension, and then the elements.
func (c *column) appendArray(to *array.ListBuilder, value []byte) error {
	const header = 12
	if len(value) < header {
		return errMalformedValue
	}
	switch dimensions := int(readInt32(value)); {
	case dimensions == 0:
		to.Append(true)
		return nil
	case dimensions != c.ArrayDimensions:
		return fmt.Errorf("an array with %d dimensions, but is declared with %d", dimensions, c.ArrayDimensions)
	case len(value) < header+8*dimensions:
		return errMalformedValue
	}

	bounds := value[header:][:8*c.ArrayDimensions]
	rest := value[header+8*c.ArrayDimensions:]
	return c.appendArrayDimension(to, bounds, &rest)
}

// appendArrayDimension appends one dimension of an array as a list. It consumes the list's elements from the start of
// rest.
func (c *column) appendArrayDimension(to array.Builder, bounds []byte, rest *[]byte) error {
	if len(bounds) == 0 {
		// No dimension is left, so this is an element: its length (-1 for NULL), followed by its bytes.
		if len(*rest) < 4 || int(readInt32(*rest)) > len(*rest)-4 {
			return errMalformedValue
		}
		var value []byte
		if size := readInt32(*rest); size >= 0 {
			value = (*rest)[4:][:size]
		}
		*rest = (*rest)[4+len(value):]
		return c.appendElement(to, value)
	}

	length := readInt32(bounds)
	first := readInt32(bounds[4:])
	if length < 1 {
		return errMalformedValue
	} else if first != 1 {
		return fmt.Errorf("an array whose first index is %d, and not 1", first)
	}
	list := to.(*array.ListBuilder)
	list.Append(true)
	for range length {
		if err := c.appendArrayDimension(list.ValueBuilder(), bounds[8:], rest); err != nil {
			return err
		}
	}
	return nil
}

func readInt32(v []byte) int32 { return int32(binary.BigEndian.Uint32(v)) }

func readInt64(v []byte) int64 { return int64(binary.BigEndian.Uint64(v)) }

func appendText(to array.Builder, v []byte) error {
	to.(*array.StringBuilder).BinaryBuilder.Append(v)
	return nil
}

// PostgreSQL and DuckDB both represent an infinite date or timestamp as the largest integer. For -infinity,
// PostgreSQL uses the smallest integer, and DuckDB the second smallest.

func appendDate(to array.Builder, v []byte) error {
	days := max(readInt32(v), -math.MaxInt32)
	if days != math.MaxInt32 && days != -math.MaxInt32 {
		days += postgresEpochUnixDays
	}
	to.(*array.Date32Builder).Append(arrow.Date32(days))
	return nil
}

func appendTimestamp(to array.Builder, v []byte) error {
	const epoch = postgresEpochUnixDays * secondsPerDay * 1_000_000
	micros := max(readInt64(v), -math.MaxInt64)
	switch {
	case micros == math.MaxInt64, micros == -math.MaxInt64:
	case micros >= math.MaxInt64-epoch:
		return errors.New("a time after the year 294,246")
	default:
		micros += epoch
	}
	to.(*array.TimestampBuilder).Append(arrow.Timestamp(micros))
	return nil
}

func appendInterval(to array.Builder, v []byte) error {
	micros := readInt64(v)
	if micros > math.MaxInt64/1000 || micros < math.MinInt64/1000 {
		return errors.New("an interval of more than 2.5 million hours")
	}
	to.(*array.MonthDayNanoIntervalBuilder).Append(arrow.MonthDayNanoInterval{
		Months:      readInt32(v[12:]),
		Days:        readInt32(v[8:]),
		Nanoseconds: 1000 * micros,
	})
	return nil
}

// newDecimalAppender returns the typeMapping.decodeAndAppend function for a DECIMAL. A binary numeric consists of four
// 16-bit numbers (its length, the exponent of its first digit, its sign and its scale), followed by its digits in base
// 10,000.
func newDecimalAppender(precision, scale int) func(array.Builder, []byte) error {
	const header, positive, negative = 8, 0, 0x4000
	return func(to array.Builder, v []byte) error {
		if len(v) < header || len(v) != header+2*int(binary.BigEndian.Uint16(v)) {
			return errMalformedValue
		}
		sign := binary.BigEndian.Uint16(v[4:])
		if sign != positive && sign != negative {
			return errors.New("NaN or infinity, which a DECIMAL can't represent")
		}

		var sum decimal128.Num
		exponent := 4*int(int16(binary.BigEndian.Uint16(v[2:]))) + scale // the power of ten of the next digit
		for v = v[header:]; len(v) > 0; v, exponent = v[2:], exponent-4 {
			digit := uint64(binary.BigEndian.Uint16(v))
			// Digits after the point are padded with zeros to a multiple of four. Drop the padding beyond the scale.
			shift := exponent
			for ; shift < 0 && digit%10 == 0; shift++ {
				digit /= 10
			}
			if shift < 0 || shift >= precision {
				return errMalformedValue
			}
			sum = sum.Add(multiplyDecimal(decimal128.GetScaleMultiplier(shift), digit))
		}

		if sign == negative {
			sum = sum.Negate()
		}
		to.(*array.Decimal128Builder).Append(sum)
		return nil
	}
}

// multiplyDecimal multiplies without the allocations of Num.Mul.
func multiplyDecimal(n decimal128.Num, factor uint64) decimal128.Num {
	carry, low := bits.Mul64(n.LowBits(), factor)
	return decimal128.New(n.HighBits()*int64(factor)+int64(carry), low)
}

func integerLiteral(value string) (string, bool) {
	_, err := strconv.ParseInt(value, 10, 64)
	return value, err == nil
}

func textLiteral(value string) (string, bool) { return value, !strings.Contains(value, "\x00") }

func dateLiteral(value string) (string, bool) {
	days, err := strconv.ParseInt(value, 10, 32)
	return formatTimeLiteral(time.Unix(days*secondsPerDay, 0), time.DateOnly, err)
}

// timestampLiteral formats microseconds since 1970 as a literal. The literal ends in a UTC offset, which PostgreSQL
// ignores for a timestamp without a zone.
func timestampLiteral(value string) (string, bool) {
	micros, err := strconv.ParseInt(value, 10, 64)
	return formatTimeLiteral(time.UnixMicro(micros), "2006-01-02 15:04:05.000000+00", err)
}

func formatTimeLiteral(t time.Time, layout string, err error) (string, bool) {
	return t.UTC().Format(layout), err == nil && 1 <= t.UTC().Year() && t.UTC().Year() <= 9999
}

func timeOfDayLiteral(value string) (string, bool) {
	micros, err := strconv.ParseInt(value, 10, 64)
	return time.UnixMicro(micros).UTC().Format("15:04:05.000000"), err == nil && 0 <= micros && micros < secondsPerDay*1_000_000
}

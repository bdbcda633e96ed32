package postgres

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
)

// PostgreSQL silently changes some values when it stores them: numeric(5,2) rounds 1.234, and a date column drops the
// time of a timestamp. This file detects such changes. A column whose type can't change the result's values needs no
// check. For any other column, the values are sent again after each COPY, in a query that casts and compares them. A
// change then either fails the write or causes one note; see isChangeFatal.

// typeFamily is a set of types whose values can be compared with each other. Values of different families are
// compared by their text.
type typeFamily int

const (
	noTypeFamily typeFamily = iota
	numericFamily
	dateTimeFamily
	timeOfDayFamily
	intervalFamily
	jsonFamily
)

// The long names of types, as PostgreSQL prints them.
const (
	timestampType   = "timestamp without time zone"
	timestampTZType = "timestamp with time zone"
	timeType        = "time without time zone"
	timeTZType      = "time with time zone"
)

var familiesByTypeName = map[string]typeFamily{
	"smallint": numericFamily, "integer": numericFamily, "bigint": numericFamily, "numeric": numericFamily,
	"real": numericFamily, "double precision": numericFamily, "money": numericFamily,
	"date": dateTimeFamily, timestampType: dateTimeFamily, timestampTZType: dateTimeFamily,
	timeType: timeOfDayFamily, timeTZType: timeOfDayFamily,
	"interval": intervalFamily, "jsonb": jsonFamily,
}

func isIntegerType(name string) bool {
	return slices.Contains([]string{"smallint", "integer", "bigint"}, name)
}

// lossyCastChecker detects values that would change when they are stored in a column, for example by rounding. It asks
// PostgreSQL to convert each value and compare the result with the original, so it works for any type.
type lossyCastChecker struct {
	// sourceType is the PostgreSQL type that a new column for these values would have. For lists, it is the element
	// type.
	sourceType             string
	targetColumn           column
	storesListsAsArrays    bool // the values are lists, and are stored as arrays
	hasNanosecondPrecision bool
	isKeyColumn            bool

	hasWarned         bool   // a change was reported, so checking can stop
	pendingValuesText []byte // the values to check, as array elements, each preceded by a comma
	rowStartOffsets   []int  // where each row's value begins in pendingValuesText, followed by the text's length
}

// newLossyCastChecker returns the checker for a field that is stored in a column. It returns nil if no check is needed,
// because the column never changes a value that it accepts.
func newLossyCastChecker(f arrow.Field, target column, isKeyColumn bool) *lossyCastChecker {
	c := &lossyCastChecker{
		targetColumn: target, storesListsAsArrays: target.IsArray && isListField(f), isKeyColumn: isKeyColumn, rowStartOffsets: []int{0},
	}
	for c.storesListsAsArrays && isListField(f) {
		f = f.Type.(arrow.ListLikeType).ElemField()
	}
	unit, _ := f.Type.(arrow.TemporalWithUnit)
	c.sourceType = postgresTypeForField(f)
	c.hasNanosecondPrecision = unit != nil && unit.TimeUnit() == arrow.Nanosecond

	name := target.Type
	if c.storesListsAsArrays {
		name = strings.TrimSuffix(name, "[]")
	}
	if c.isAlwaysLossless(f.Type, name) {
		return nil
	}
	return c
}

// duckDBNumberTypeNames has DuckDB's names of PostgreSQL's integers and floats.
var duckDBNumberTypeNames = map[string]string{
	"smallint": "SMALLINT", "integer": "INTEGER", "bigint": "BIGINT", "real": "FLOAT", "double precision": "DOUBLE",
}

// isLosslessNumericCast reports whether one of PostgreSQL's number types holds all values of another.
func isLosslessNumericCast(to, from string) bool {
	inSQL := func(name string) string {
		return cmp.Or(duckDBNumberTypeNames[name], strings.Replace(name, "numeric", "DECIMAL", 1))
	}
	return sqltype.IsNumber(inSQL(to)) && sqltype.CastCompatibility(inSQL(to), inSQL(from)) == sqltype.AlwaysFits
}

// losslessCastTargets maps a type that is not a number to the other types that can hold all its values.
var losslessCastTargets = map[string][]string{
	"jsonb": {"json"}, "date": {timestampType}, timestampType: {"timestamp(6) without time zone"},
	timestampTZType: {"timestamp(6) with time zone"},
}

// isAlwaysLossless reports whether the named PostgreSQL type never changes these values: it either stores a value
// exactly, or refuses it with an error.
func (c *lossyCastChecker) isAlwaysLossless(values arrow.DataType, name string) bool {
	var precision, scale int32
	if _, err := fmt.Sscanf(name, "numeric(%d,%d)", &precision, &scale); err == nil {
		if decimals, ok := values.(arrow.DecimalType); ok {
			return scale >= decimals.GetScale()
		}
		return isIntegerType(c.sourceType) && scale >= 0
	}

	switch {
	case name == "text":
		return !c.storesBytesAsHex()
	case name == "numeric", isIntegerType(name):
		return familiesByTypeName[c.sourceType] == numericFamily
	case name == c.sourceType, isLosslessNumericCast(name, c.sourceType), slices.Contains(losslessCastTargets[c.sourceType], name):
		return !c.hasNanosecondPrecision
	}
	return false
}

// storesBytesAsHex reports whether binary values go into a column that is not bytea, and so are stored as hexadecimal
// digits.
func (c *lossyCastChecker) storesBytesAsHex() bool {
	return c.sourceType == "bytea" && c.targetColumn.BaseType != "bytea"
}

// appendValue appends the next row's value to the values to check.
func (c *lossyCastChecker) appendValue(value []byte, null bool) {
	// A varchar(n) refuses a text that is too long, unless the excess consists of spaces, which it cuts off.
	cutsOnlySpaces := c.targetColumn.BaseType == "character varying" && !c.targetColumn.IsArray && !c.storesBytesAsHex()
	safe := null || cutsOnlySpaces && !bytes.HasSuffix(value, []byte(" "))
	if !safe && !c.hasWarned {
		c.pendingValuesText = appendQuotedArrayElement(append(c.pendingValuesText, ','), value)
	}
	c.rowStartOffsets = append(c.rowStartOffsets, len(c.pendingValuesText))
}

// isChangeFatal reports whether a changed value fails the write. It doesn't if the column only rounds the value to its
// precision, or formats a text differently. The user then gets a note instead.
func (c *lossyCastChecker) isChangeFatal() bool {
	targetFamily := familiesByTypeName[c.targetColumn.BaseType]
	if c.sourceType == "text" {
		return targetFamily == numericFamily // a code such as "007" would lose its zeros
	}

	keepsDateOrTimeOnly := c.targetColumn.BaseType == "date" || targetFamily == timeOfDayFamily
	dropsPart := familiesByTypeName[c.sourceType] == dateTimeFamily && keepsDateOrTimeOnly
	roundsInteger := isIntegerType(c.sourceType) && targetFamily == numericFamily
	mergesKeys := c.isKeyColumn && targetFamily != noTypeFamily // two keys could be rounded to the same value
	return dropsPart || roundsInteger || mergesKeys
}

// firstChangedValueSQL returns the SQL that finds the first value that the column would change. The query selects two
// texts: the value as given, and the value as stored.
func (c *lossyCastChecker) firstChangedValueSQL() string {
	array := ""
	if c.targetColumn.IsArray {
		array = "[]"
	}
	stored := "given::" + c.targetColumn.Type
	switch c.targetColumn.BaseType {
	case "money":
		stored += "::numeric" + array
	case "boolean":
		stored += "::text" + array
	}
	// Unlike a cast to text, concat keeps the padding of char(n).
	return fmt.Sprintf("SELECT given, stored FROM unnest($1::text[]) given, concat(%s) stored WHERE NOT (%s) LIMIT 1",
		stored, c.valuesEqualSQL(array))
}

// valuesEqualSQL returns an SQL condition that is true if the texts "given" and "stored" are the same value.
func (c *lossyCastChecker) valuesEqualSQL(arraySuffix string) string {
	equalAs := func(name string) string { return fmt.Sprintf("given::%s = stored::%[1]s", name+arraySuffix) }
	switch from, to := familiesByTypeName[c.sourceType], familiesByTypeName[c.targetColumn.BaseType]; {
	case c.storesBytesAsHex():
		return "false"
	case c.sourceType == "text" && to == numericFamily && !c.targetColumn.IsArray: // allow trailing zeros, which the column's scale may add
		return `starts_with(stored, given) AND given::numeric = stored::numeric`
	case from != to || from == noTypeFamily:
		return equalAs("text")
	case from == numericFamily:
		return equalAs("numeric")
	// The cast rounds both sides to microseconds, so also check that the given text has no further digits.
	case c.hasNanosecondPrecision:
		return equalAs(c.sourceType) + ` AND given !~ '[.][0-9]{7}'`
	}
	return equalAs(c.sourceType)
}

// checkRows looks for a value in the rows [from, to) that the column has changed.
func (c *lossyCastChecker) checkRows(ctx context.Context, conn *pg.Conn, report func(*pb.Note), from, to int) error {
	values := c.pendingValuesText[c.rowStartOffsets[from]:c.rowStartOffsets[to]]
	if len(values) == 0 || c.hasWarned {
		return nil
	}

	change := &lossyCastError{column: c.targetColumn}
	err := conn.QueryRow(ctx, c.firstChangedValueSQL(), "{"+string(values[1:])+"}").Scan(&change.originalValue, &change.storedValue)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return nil
	case err != nil:
		return err
	case c.isChangeFatal():
		return change
	}

	// Report the change only once. The note quotes no example value, so that all batches produce the same note.
	c.hasWarned = true
	if report != nil {
		effect := fmt.Sprintf("has the type %s in the table, which %s", c.targetColumn.Type, c.explainValueChange())
		report(note.ChangedOnWrite.New("column", c.targetColumn.Name, "change", effect))
	}
	return nil
}

// explainValueChange says what the column does to the values that it changes.
func (c *lossyCastChecker) explainValueChange() string {
	switch from := familiesByTypeName[c.sourceType]; {
	case c.storesBytesAsHex():
		return "gets its bytes as hexadecimal digits"
	case strings.HasPrefix(c.targetColumn.BaseType, "character"):
		return "adds or cuts spaces at the end of some values"
	case from == noTypeFamily || from != familiesByTypeName[c.targetColumn.BaseType]:
		return "converts some values, so that their text differs"
	case from != numericFamily && c.sourceType != c.targetColumn.BaseType:
		return "rounds some values, or can't tell their offset from UTC"
	}
	return "rounds some values"
}

// lossyCastError is the error for a value that can't be stored in its column without an unacceptable change.
type lossyCastError struct {
	column                     column
	originalValue, storedValue string
}

func (e *lossyCastError) Error() string {
	return fmt.Sprintf("the column %q has the type %s, which would change %.100q to %.100q: give the table's column another type, "+
		"or CAST the value in a query if you want the change", e.column.Name, e.column.Type, e.originalValue, e.storedValue)
}

package iceberg

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	arrowmemory "github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/twmb/murmur3"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file implements Iceberg's partition transforms, which compute a row's partition from one of its columns. For
// example, day gives the days since 1970, truncate[10] turns 37 into 30, and bucket[16] gives a hash modulo 16. The
// results must match the specification exactly, because other engines apply the same transforms to skip files.

// The transforms that compute nothing: the partition value is the column's value, or always NULL.
const (
	identityTransform = "identity"
	voidTransform     = "void"
)

const (
	microsPerHour = int64(time.Hour / time.Microsecond)
	microsPerDay  = 24 * microsPerHour
)

// sourceTypesByTransform has the types of the columns that each of the other transforms takes.
var sourceTypesByTransform = map[string][]string{
	"year":     {"date", "timestamp", "timestamptz"},
	"month":    {"date", "timestamp", "timestamptz"},
	"day":      {"date", "timestamp", "timestamptz"},
	"hour":     {"timestamp", "timestamptz"},
	"bucket":   {"int", "long", "decimal", "date", "time", "timestamp", "timestamptz", "string", "uuid", "binary"},
	"truncate": {"int", "long", "decimal", "string", "binary"},
}

// partitionTransform computes partition values from the values of one type, as the specification defines it.
type partitionTransform struct {
	name           string // a key of sourceTypesByTransform
	bucketsOrWidth int64  // the number of buckets, or the width to truncate to
	sourceType     primitiveType
}

// parseTransform parses a transform such as day or bucket[16]. It reports whether that is valid for the type.
func parseTransform(text string, sourceType primitiveType) (_ partitionTransform, isValid bool) {
	name, rest, hasNumber := strings.Cut(text, "[")
	n, err := strconv.ParseInt(strings.TrimSuffix(rest, "]"), 10, 32)
	isComplete := !hasNumber
	if name == "bucket" || name == "truncate" {
		isComplete = err == nil && n > 0
	}
	return partitionTransform{name, n, sourceType}, isComplete && slices.Contains(sourceTypesByTransform[name], sourceType.name)
}

// newComputedPartition describes a transform of a column. The name has the whole transform, so that a file which was
// written for another partitioning lacks the value.
func newComputedPartition(c column, transform string) lake.ComputedPartition {
	name := sanitizeAvroName(c.name) + "." + strings.NewReplacer("[", "", "]", "").Replace(transform)
	return lake.ComputedPartition{
		Name:           name,
		SourceColumn:   c.name,
		Transform:      transform,
		PreservesOrder: !strings.HasPrefix(transform, "bucket"),
	}
}

// transformResultType returns the type of a transform's values for a column.
func transformResultType(transform string, c column) primitiveType {
	keepsType := transform == identityTransform || transform == voidTransform || strings.HasPrefix(transform, "truncate")
	if keepsType && c.typ.name != "" { // the column of a void transform may be gone
		return c.typ
	}
	return primitiveType{name: "int"}
}

// ComputePartitionValues returns the texts of the values that a transform computes from a column of the given DuckDB
// type, for lake.DataFile.PartitionValues. The caller releases the result.
func ComputePartitionValues(transform, duckType string, values arrow.Array) (arrow.Array, error) {
	t, isValid := parseTransform(transform, primitiveFromDuckType(duckType))
	if !isValid {
		return nil, fmt.Errorf("that transform doesn't take the type %s", duckType)
	}

	texts := array.NewStringBuilder(arrowmemory.DefaultAllocator)
	defer texts.Release()
	for row := range values.Len() {
		if values.IsNull(row) {
			texts.AppendNull()
			continue
		}
		text, fits := t.applyToRow(values, row)
		if !fits {
			return nil, fmt.Errorf("the partition of the value %.100s is outside the range of its type", values.ValueStr(row))
		}
		texts.Append(text)
	}
	return texts.NewArray(), nil
}

// applyToRow returns the text of one row's partition value. It reports false if the result's type can't hold the value.
// Other writers let such a value overflow, and filters then miss its rows.
func (t partitionTransform) applyToRow(values arrow.Array, row int) (text string, fits bool) {
	switch v := values.(type) {
	case *array.Int32:
		return t.applyToInteger(int64(v.Value(row)))
	case *array.Int64:
		return t.applyToInteger(v.Value(row))
	case *array.Date32:
		return t.applyToInteger(int64(v.Value(row)))
	case *array.Time64:
		return t.applyToInteger(int64(v.Value(row)))
	case *array.Timestamp:
		return t.applyToInteger(int64(v.Value(row)))
	case *array.Decimal128:
		return t.applyToDecimal(v.Value(row).BigInt())
	case *array.String:
		return t.applyToText(v.Value(row))
	case *array.Binary:
		return t.applyToBytes(v.Value(row))
	}
	return "", false
}

// applyToInteger takes a number, the days of a date, or the microseconds of a time. Periods are counted from 1970 in
// UTC.
func (t partitionTransform) applyToInteger(n int64) (text string, fits bool) {
	switch t.name {
	case "bucket":
		return t.hashToBucket(binary.LittleEndian.AppendUint64(nil, uint64(n))), true
	case "truncate":
		truncated := floorDivide(n, t.bucketsOrWidth) * t.bucketsOrWidth
		// Rounding down overflows near the type's minimum.
		return strconv.FormatInt(truncated, 10), truncated <= n && (t.sourceType.name == "long" || truncated >= math.MinInt32)
	case "hour":
		hours := floorDivide(n, microsPerHour)
		return strconv.FormatInt(hours, 10), hours == int64(int32(hours))
	}

	// The transform is year, month or day.
	if t.sourceType.isTimestamp() {
		n = floorDivide(n, microsPerDay)
	}
	switch year, month, _ := time.Unix(n*secondsPerDay, 0).UTC().Date(); t.name {
	case "year":
		n = int64(year - 1970)
	case "month":
		n = int64(year-1970)*12 + int64(month-time.January)
	}
	return strconv.FormatInt(n, 10), true
}

// floorDivide divides by a positive number, and rounds down also below zero.
func floorDivide(n, by int64) int64 {
	if n%by < 0 {
		return n/by - 1
	}
	return n / by
}

// applyToDecimal takes the digits of a decimal, without its point.
func (t partitionTransform) applyToDecimal(n *big.Int) (text string, fits bool) {
	if t.name == "bucket" {
		return t.hashToBucket(trimSignExtension(t.sourceType.toTwosComplement(n))), true
	}
	truncated := new(big.Int).Sub(n, new(big.Int).Mod(n, big.NewInt(t.bucketsOrWidth))) // Mod is never negative
	return t.sourceType.formatDecimal(truncated)
}

// applyToText takes a string, or the text of a UUID. A string is cut after a number of characters, and not of bytes.
func (t partitionTransform) applyToText(s string) (text string, fits bool) {
	if t.name == "bucket" {
		value, err := t.sourceType.parseValue(s)
		return t.hashToBucket(t.sourceType.encodeValue(value)), err == nil
	}

	characters := int64(0)
	for at := range s {
		if characters == t.bucketsOrWidth {
			return s[:at], true
		}
		characters++
	}
	return s, true
}

func (t partitionTransform) applyToBytes(b []byte) (text string, fits bool) {
	if t.name == "bucket" {
		return t.hashToBucket(b), true
	}
	return t.sourceType.formatBytes(b[:min(int64(len(b)), t.bucketsOrWidth)])
}

func (t partitionTransform) hashToBucket(encoded []byte) string {
	return strconv.FormatInt(int64(murmur3.Sum32(encoded)&math.MaxInt32)%t.bucketsOrWidth, 10)
}

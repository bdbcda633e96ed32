package combos

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// value is a value in the text form that DuckDB can cast; nil is NULL. Nested values are JSON.
type value *string

func text(s string) value { return &s }

// kind describes the values of a column.
type kind struct {
	// duck is the column's DuckDB type in formats that have types.
	duck string
	// make generates the value of the n-th record.
	make func(r *rand.Rand, n int) string
	// bare means that the values appear in JSON without quotes.
	bare bool
	// formats lists the formats that can hold the values; empty means all formats.
	formats string
}

// kinds maps the name of each kind of column to its description. The floats are chosen to add up exactly in any
// order, so that sums can be compared.
var kinds = map[string]kind{
	"id":    {duck: "BIGINT", bare: true, make: func(_ *rand.Rand, n int) string { return strconv.Itoa(n) }},
	"k":     {duck: "VARCHAR", make: oneOf("x", "y", "Zürich", "a b", "NULL", "true", "semi;colon", "com,ma", `quo"te`, "it's", `back\slash`, "tab\there")},
	"s":     {duck: "VARCHAR", make: prose},
	"n":     {duck: "BIGINT", bare: true, make: func(r *rand.Rand, _ int) string { return strconv.Itoa(r.IntN(2000) - 1000) }},
	"big":   {duck: "BIGINT", bare: true, make: oneOf("9223372036854775807", "-9223372036854775808", "0", "1", "9007199254740993")},
	"x":     {duck: "DOUBLE", bare: true, make: quarters},
	"money": {duck: "DECIMAL(18,2)", bare: true, make: func(r *rand.Rand, _ int) string { return fmt.Sprintf("%d.%02d", r.IntN(1000), 25*r.IntN(4)) }},
	"b":     {duck: "BOOLEAN", bare: true, make: oneOf("true", "false")},
	"d":     {duck: "DATE", make: func(r *rand.Rand, _ int) string { return moment(r).Format("2006-01-02") }},
	"t":     {duck: "TIMESTAMP", make: func(r *rand.Rand, _ int) string { return moment(r).Format("2006-01-02 15:04:05") }},
	"tz":    {duck: "TIMESTAMP WITH TIME ZONE", make: zoned},
	"loose": {duck: "VARCHAR", make: loose}, // mostly integers, with an occasional other value
	"list":  {duck: "BIGINT[]", bare: true, make: list, formats: "json parquet arrow"},
	"deep":  {duck: "STRUCT(a BIGINT, b VARCHAR[])", bare: true, make: deep, formats: "json parquet arrow"},
	"day":   {duck: "TIME", make: func(r *rand.Rand, _ int) string { return moment(r).Format("15:04:05") }},
	"small": {duck: "TINYINT", bare: true, make: func(r *rand.Rand, _ int) string { return strconv.Itoa(r.IntN(256) - 128) }},
	"wide":  {duck: "UBIGINT", bare: true, make: oneOf("18446744073709551615", "0", "7")},
	"zip":   {duck: "VARCHAR", make: oneOf("01220", "94107", "10115", "007")},
	"line":  {duck: "VARCHAR", make: phrase},
}

var pieces = []string{
	"a", "bb", "ccc", "abba", "über", "日本", "🎈", "x,y", `"q"`, "it's", "{", "[1]", "0", "-1", "007", "1e5", "NULL", "null",
	"true", "\t", "|", ";", `\`, `\n`, "#", "2026-01-31", "'",
}

func oneOf(all ...string) func(*rand.Rand, int) string {
	return func(r *rand.Rand, _ int) string { return pick(r, all...) }
}

func pick[T any](r *rand.Rand, all ...T) T { return all[r.IntN(len(all))] }

// prose returns text that may be empty, and that has line breaks, quotes and other characters that need escaping.
func prose(r *rand.Rand, n int) string {
	s := phrase(r, n)
	switch r.IntN(12) {
	case 0:
		return s + "\nnext line"
	case 1:
		return s + "\r\nnext line"
	case 2:
		return " " + s + " "
	}
	return s
}

// phrase returns one line of a few random words.
func phrase(r *rand.Rand, _ int) string {
	all := make([]string, r.IntN(6))
	for i := range all {
		all[i] = pick(r, pieces...)
	}
	return strings.Join(all, " ")
}

func quarters(r *rand.Rand, _ int) string {
	return strconv.FormatFloat(float64(r.IntN(800)-400)/4, 'f', -1, 64)
}

func loose(r *rand.Rand, _ int) string {
	if r.IntN(40) == 0 {
		return pick(r, "n/a", "1.5", "1e3", "true")
	}
	return strconv.Itoa(r.IntN(100))
}

func moment(r *rand.Rand) time.Time {
	return time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC).Add(time.Duration(r.IntN(1e8)) * time.Second)
}

func zoned(r *rand.Rand, _ int) string {
	return moment(r).Format("2006-01-02 15:04:05") + pick(r, "+00:00", "+02:00", "-05:30")
}

func list(r *rand.Rand, _ int) string {
	all := make([]string, r.IntN(4))
	for i := range all {
		all[i] = pick(r, "1", "2", "-7", "null")
	}
	return "[" + strings.Join(all, ",") + "]"
}

func deep(r *rand.Rand, _ int) string {
	return fmt.Sprintf(`{"a":%s,"b":%s}`, pick(r, "1", "null", "-5"), pick(r, `["x","über"]`, `[]`, `null`, `["a\"b",null]`))
}

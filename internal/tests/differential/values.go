package differential

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// This file generates single values. Each kind of column aims at the weak spots of readers and of type inference, such
// as delimiters inside text, integers that a DOUBLE would round, and postal codes with leading zeros.

// nullableText is a value in the text form that DuckDB can cast; nil is NULL. Nested values are JSON.
type nullableText *string

func textValue(s string) nullableText { return &s }

// columnKind describes the values of a column.
type columnKind struct {
	// sqlType is the column's DuckDB type in formats that have types.
	sqlType string
	// generate generates the value of the n-th record.
	generate func(r *rand.Rand, n int) string
	// isUnquotedInJSON means that the values appear in JSON without quotes.
	isUnquotedInJSON bool
	// supportedFormats lists the formats that can hold the values; empty means all formats.
	supportedFormats string
}

// columnKindsByName maps the name of each kind of column to its description. The floats are chosen to add up exactly in
// any order, so that sums can be compared.
var columnKindsByName = map[string]columnKind{
	"id": {sqlType: "BIGINT", isUnquotedInJSON: true, generate: func(_ *rand.Rand, n int) string { return strconv.Itoa(n) }},
	"k": {
		sqlType: "VARCHAR", generate: choiceGenerator("x", "y", "Zürich", "a b", "NULL", "true", "semi;colon", "com,ma",
			`quo"te`, "it's", `back\slash`, "tab\there"),
	},
	"s": {sqlType: "VARCHAR", generate: randomMultilineText},
	"n": {
		sqlType: "BIGINT", isUnquotedInJSON: true, generate: func(r *rand.Rand, _ int) string { return strconv.Itoa(r.IntN(2000) - 1000) },
	},
	"big": {
		sqlType: "BIGINT", isUnquotedInJSON: true,
		generate: choiceGenerator("9223372036854775807", "-9223372036854775808", "0", "1", "9007199254740993"),
	},
	"x": {sqlType: "DOUBLE", isUnquotedInJSON: true, generate: randomExactFloat},
	"money": {
		sqlType: "DECIMAL(18,2)", isUnquotedInJSON: true, generate: func(r *rand.Rand, _ int) string {
			return fmt.Sprintf("%d.%02d", r.IntN(1000), 25*r.IntN(4))
		},
	},
	"b":     {sqlType: "BOOLEAN", isUnquotedInJSON: true, generate: choiceGenerator("true", "false")},
	"d":     {sqlType: "DATE", generate: func(r *rand.Rand, _ int) string { return randomTime(r).Format("2006-01-02") }},
	"t":     {sqlType: "TIMESTAMP", generate: func(r *rand.Rand, _ int) string { return randomTime(r).Format("2006-01-02 15:04:05") }},
	"tz":    {sqlType: "TIMESTAMP WITH TIME ZONE", generate: randomZonedTimestamp},
	"loose": {sqlType: "VARCHAR", generate: randomMostlyInteger}, // mostly integers, with an occasional other value
	"list":  {sqlType: "BIGINT[]", isUnquotedInJSON: true, generate: randomJSONList, supportedFormats: "json parquet arrow"},
	"deep": {
		sqlType: "STRUCT(a BIGINT, b VARCHAR[])", isUnquotedInJSON: true, generate: randomJSONStruct,
		supportedFormats: "json parquet arrow",
	},
	"day": {sqlType: "TIME", generate: func(r *rand.Rand, _ int) string { return randomTime(r).Format("15:04:05") }},
	"small": {
		sqlType: "TINYINT", isUnquotedInJSON: true, generate: func(r *rand.Rand, _ int) string { return strconv.Itoa(r.IntN(256) - 128) },
	},
	"wide": {sqlType: "UBIGINT", isUnquotedInJSON: true, generate: choiceGenerator("18446744073709551615", "0", "7")},
	"zip":  {sqlType: "VARCHAR", generate: choiceGenerator("01220", "94107", "10115", "007")},
	"line": {sqlType: "VARCHAR", generate: randomLine},
}

// trickyWords need quoting or escaping in some format, or look like values of another type.
var trickyWords = []string{
	"a", "bb", "ccc", "abba", "über", "日本", "🎈", "x,y", `"q"`, "it's", "{", "[1]", "0", "-1", "007", "1e5", "NULL", "null",
	"true", "\t", "|", ";", `\`, `\n`, "#", "2026-01-31", "'",
}

func choiceGenerator(all ...string) func(*rand.Rand, int) string {
	return func(r *rand.Rand, _ int) string { return pickRandom(r, all...) }
}

func pickRandom[T any](r *rand.Rand, all ...T) T { return all[r.IntN(len(all))] }

// randomMultilineText returns text that may be empty, and that has line breaks, quotes and other characters that need
// escaping.
func randomMultilineText(r *rand.Rand, n int) string {
	s := randomLine(r, n)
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

// randomLine returns one line of a few random words.
func randomLine(r *rand.Rand, _ int) string {
	all := make([]string, r.IntN(6))
	for i := range all {
		all[i] = pickRandom(r, trickyWords...)
	}
	return strings.Join(all, " ")
}

// randomExactFloat returns a multiple of 0.25. Such numbers add up without rounding errors.
func randomExactFloat(r *rand.Rand, _ int) string {
	return strconv.FormatFloat(float64(r.IntN(800)-400)/4, 'f', -1, 64)
}

// randomMostlyInteger avoids values such as n/a and 1e3, because they make a column doubtful, so that jobs can't sort it.
func randomMostlyInteger(r *rand.Rand, _ int) string {
	if r.IntN(40) == 0 {
		return pickRandom(r, "many", "1.5", "12a", "true")
	}
	return strconv.Itoa(r.IntN(100))
}

func randomTime(r *rand.Rand) time.Time {
	return time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC).Add(time.Duration(r.IntN(1e8)) * time.Second)
}

func randomZonedTimestamp(r *rand.Rand, _ int) string {
	return randomTime(r).Format("2006-01-02 15:04:05") + pickRandom(r, "+00:00", "+02:00", "-05:30")
}

func randomJSONList(r *rand.Rand, _ int) string {
	all := make([]string, r.IntN(4))
	for i := range all {
		all[i] = pickRandom(r, "1", "2", "-7", "null")
	}
	return "[" + strings.Join(all, ",") + "]"
}

func randomJSONStruct(r *rand.Rand, _ int) string {
	return fmt.Sprintf(`{"a":%s,"b":%s}`, pickRandom(r, "1", "null", "-5"), pickRandom(r, `["x","über"]`, `[]`, `null`, `["a\"b",null]`))
}

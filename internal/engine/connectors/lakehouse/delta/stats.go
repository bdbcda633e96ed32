package delta

import (
	"bytes"
	"cmp"
	"encoding/json"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file reads and writes the statistics of a data file, which the log stores as JSON:
//
//	{"numRecords": 3, "minValues": {"x": 1}, "maxValues": {"x": 7}, "nullCount": {"x": 0}}
//
// Queries skip files by these bounds, so a bound that is too narrow loses rows. Other writers truncate strings, round
// timestamps and decimals, and ignore NaN. Each bound is therefore widened, or dropped, until it is safe whichever
// program wrote it.

const (
	// statsStringPrefixLength is the number of characters after which Spark cuts off a string in statistics.
	statsStringPrefixLength = 32
	// maxExactDoubleDigits is the number of decimal digits that a double holds exactly. Some writers convert decimals
	// to doubles for their statistics.
	maxExactDoubleDigits = 15
	// lastJulianCalendarYear is the last year for which Spark may use the Julian calendar.
	lastJulianCalendarYear = 1582
	// lastSubMinuteOffsetYear is the last year in which some time zone had a UTC offset that was not a whole number of
	// minutes.
	lastSubMinuteOffsetYear = 1972
)

// parseStats returns a file's row count (-1 if unknown) and the bounds of its columns. It ignores unreadable
// statistics, because statistics are optional.
func (s *schema) parseStats(a *addAction) (rows int64, bounds map[string]lake.ColumnBounds) {
	text := bytes.TrimSpace([]byte(cmp.Or(a.StatsJSON, string(a.ParsedStats))))
	if !json.Valid(text) || text[0] != '{' {
		return -1, nil
	}

	rows = -1
	bounds = make(map[string]lake.ColumnBounds, min(len(s.columnsByPhysicalName), len(text)/32))
	isTight := a.DeletionVector == nil
	for key, values := range strictjson.Items(text) {
		switch statistic := string(strictjson.Unquote(key)); statistic {
		case "numRecords":
			rows = parseCountOrUnknown(values)
		case "tightBounds":
			isTight = isTight && string(values) != "false"
		case "minValues", "maxValues", "nullCount":
			s.addBoundsFromStats(statistic, values, bounds)
		}
	}

	// The NULL counts may or may not include deleted rows. So trust a count only if it says that no rows or all
	// rows are NULL.
	if !isTight {
		for name, b := range bounds {
			if b.NullCount != 0 && b.NullCount != rows {
				bounds[name] = lake.ColumnBounds{Min: b.Min, Max: b.Max, NullCount: -1}
			}
		}
	}
	return rows, bounds
}

// addBoundsFromStats adds one part of a file's statistics (minValues, maxValues or nullCount) to bounds.
func (s *schema) addBoundsFromStats(statistic string, values []byte, bounds map[string]lake.ColumnBounds) {
	if values[0] != '{' {
		return
	}
	for key, value := range strictjson.Items(values) {
		c := s.columnsByPhysicalName[string(strictjson.Unquote(key))]
		if c == nil || string(value) == "null" {
			continue
		}
		b, ok := bounds[c.name]
		if !ok {
			b.NullCount = -1
		}
		switch statistic {
		case "minValues":
			b.Min = s.parseSafeBound(c, value, false)
		case "maxValues":
			b.Max = s.parseSafeBound(c, value, true)
		default:
			b.NullCount = parseCountOrUnknown(value)
		}
		bounds[c.name] = b
	}
}

func parseCountOrUnknown(text []byte) int64 {
	if n, err := strconv.ParseInt(string(text), 10, 64); err == nil && n >= 0 {
		return n
	}
	return -1
}

// parseSafeBound converts a minimum or a maximum from JSON to a bound that is safe to use, whichever program wrote it.
// It returns nil if there is no safe bound.
func (s *schema) parseSafeBound(c *primitiveColumn, value []byte, isUpper bool) *string {
	if c.deltaType == "timestamp" || c.deltaType == "timestamp_ntz" {
		return c.parseTimestampBound(string(strictjson.Unquote(value)), isUpper)
	}
	text, ok := c.canonicalValue(string(strictjson.Unquote(value)))
	if !ok {
		return nil
	}

	switch c.deltaType {
	case "binary":
		ok = false
	// Don't trust a maximum. NaN is DuckDB's greatest number, and some writers leave it out of the maximum.
	case "float", "double":
		ok = !isUpper && !c.wasWidenedFromFloat && text != "NaN"
	case "decimal":
		ok = len(strings.TrimLeft(strings.Replace(text, ".", "", 1), "-0")) <= maxExactDoubleDigits
	case "string":
		ok = value[0] == '"' && !strings.ContainsRune(text, 0)
		// A trailing U+FFFD is not part of the value. It is Spark's mark for a truncated string, or half of a
		// character.
		whole := strings.TrimRight(text, "\uFFFD")
		mayBeTruncated := len(text) >= s.statsStringPrefixBytes || whole != text
		if ok && mayBeTruncated && isUpper {
			text, ok = upperBoundForPrefix(strings.TrimSuffix(whole, "\x7F")) // \x7F is another truncation mark
		} else {
			text = whole
		}
	}
	if !ok {
		return nil
	}
	return &text
}

// parseTimestampBound is like parseSafeBound, but for a timestamp. It widens the bound, because some writers drop the
// microseconds, or drop the seconds from the UTC offsets of historical time zones.
func (c *primitiveColumn) parseTimestampBound(text string, isUpper bool) *string {
	at, ok := parseTime(text)
	if !ok || at.Year() <= lastJulianCalendarYear {
		return nil
	}
	var margin time.Duration
	if at.Year() <= lastSubMinuteOffsetYear {
		margin = time.Minute
	}
	if isUpper {
		return new(c.formatTime(at.Add(margin + 999*time.Microsecond)))
	}
	return new(c.formatTime(at.Add(-margin)))
}

// upperBoundForPrefix returns a string that is greater than all strings with the given prefix, such as "ac" for "ab".
// It returns false if there is no such string.
func upperBoundForPrefix(prefix string) (string, bool) {
	for prefix != "" {
		last, size := utf8.DecodeLastRuneInString(prefix)
		prefix = prefix[:len(prefix)-size]
		if last != utf8.RuneError && utf8.ValidRune(last+1) {
			return prefix + string(last+1), true
		}
	}
	return "", false
}

// formatStats returns the statistics of a new file. It leaves out bounds that other readers could misread.
func (s *schema) formatStats(file *lake.DataFile) string {
	if file.RowCount < 0 {
		return ""
	}
	lows := jsonObject{}
	highs := jsonObject{}
	nulls := jsonObject{}
	for name, c := range s.columnsByPhysicalName {
		b, ok := file.BoundsByColumn[name]
		if ok && b.NullCount >= 0 {
			nulls[name] = b.NullCount
		}
		if low, high := c.boundToJSONValue(b.Min, false), c.boundToJSONValue(b.Max, true); low != nil && high != nil {
			lows[name] = low
			highs[name] = high
		}
	}

	// This can't fail, because all values are valid.
	text, _ := json.Marshal(jsonObject{"numRecords": file.RowCount, "minValues": lows, "maxValues": highs, "nullCount": nulls})
	return string(text)
}

// boundToJSONValue converts a bound to a JSON value for a file's statistics. It returns nil if the bound must be left
// out.
func (c *primitiveColumn) boundToJSONValue(bound *string, isUpper bool) any {
	if bound == nil {
		return nil
	}
	text, ok := c.canonicalValue(*bound)
	if !ok || !utf8.ValidString(text) {
		return nil
	}

	switch c.deltaType {
	case "binary":
		return nil
	case "boolean":
		return text == "true"
	case "date":
		return text
	case "string":
		if characters := []rune(text); len(characters) > statsStringPrefixLength {
			text = string(characters[:statsStringPrefixLength])
			if isUpper {
				text, ok = upperBoundForPrefix(text)
			}
		}
		if !ok {
			return nil
		}
		return text
	// Statistics have only milliseconds, so round a lower bound down and an upper bound up.
	case "timestamp", "timestamp_ntz":
		at, _ := parseTime(text)
		if isUpper {
			at = at.Add(999 * time.Microsecond)
		}
		if at.Year() <= lastJulianCalendarYear || at.Year() > 9999 {
			return nil
		} else if c.deltaType == "timestamp" {
			return at.Format("2006-01-02T15:04:05.000Z")
		}
		return at.Format("2006-01-02T15:04:05.000")
	// Write a float as the double with exactly the same value, so that the bound stays correct if the column is
	// widened.
	case "float", "double":
		x, _ := strconv.ParseFloat(text, 64)
		if c.deltaType == "float" {
			x = float64(float32(x))
		}
		if math.IsNaN(x) || math.IsInf(x, 0) {
			return nil
		}
		return x
	}
	return json.Number(text)
}

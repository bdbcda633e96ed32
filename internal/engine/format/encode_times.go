package format

import (
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

const secondsPerDay = 24 * 60 * 60

// temporalAppender returns the appender for a column of dates, times or intervals, or nil for any other type. The
// values are formatted as in DuckDB, except for timestamps in styleJSON.
func temporalAppender(col arrow.Array, s textStyle) valueAppender {
	timeAt := TimeGetter(col)
	switch c := col.(type) {
	case *array.Date32:
		return infinityAwareAppender(c.Date32Values(), math.MaxInt32, func(b []byte, i int) []byte { return appendDate(b, timeAt(i)) })
	case *array.Date64:
		return func(b []byte, i int) []byte { return appendDate(b, timeAt(i)) }
	case *array.Time32, *array.Time64:
		return func(b []byte, i int) []byte {
			t := timeAt(i)
			return appendTimeOfDay(b, t.Unix(), int64(t.Nanosecond()))
		}
	case *array.Timestamp:
		finite := timestampAppender(timeAt, c.DataType().(*arrow.TimestampType).TimeZone, s)
		return infinityAwareAppender(c.TimestampValues(), math.MaxInt64, finite)
	case *array.MonthInterval:
		return func(b []byte, i int) []byte { return appendInterval(b, int32(c.Value(i)), 0, 0) }
	case *array.DayTimeInterval:
		return func(b []byte, i int) []byte {
			return appendInterval(b, 0, c.Value(i).Days, int64(c.Value(i).Milliseconds)*1000)
		}
	case *array.MonthDayNanoInterval:
		return func(b []byte, i int) []byte {
			return appendInterval(b, c.Value(i).Months, c.Value(i).Days, c.Value(i).Nanoseconds/1000)
		}
	case *array.Duration:
		return func(b []byte, i int) []byte { return appendInterval(b, 0, 0, timeAt(i).UnixMicro()) }
	}
	return nil
}

// infinityAwareAppender wraps an appender so that it also handles DuckDB's infinity and -infinity.
func infinityAwareAppender[T arrow.Date32 | arrow.Timestamp](values []T, infinity T, finite valueAppender) valueAppender {
	return func(b []byte, i int) []byte {
		switch values[i] {
		case infinity:
			return append(b, "infinity"...)
		case -infinity:
			return append(b, "-infinity"...)
		}
		return finite(b, i)
	}
}

// timestampAppender returns an appender that formats times in the named zone, with their UTC offset. If zoneName is
// empty, the times have no zone, and are written without an offset.
func timestampAppender(timeAt func(int) time.Time, zoneName string, s textStyle) valueAppender {
	if zoneName == "" {
		separator := byte(' ')
		if s == styleJSON {
			separator = 'T'
		}
		return func(b []byte, i int) []byte { return appendTimestamp(b, timeAt(i), separator) }
	}

	// The zone may be given by name or as an offset. GetZone accepts both.
	zone, err := (&arrow.TimestampType{TimeZone: zoneName}).GetZone()
	if err != nil {
		zone = time.UTC
	}
	if s == styleJSON {
		return func(b []byte, i int) []byte { return appendRFC3339(b, timeAt(i).In(zone)) }
	}

	return func(b []byte, i int) []byte {
		t := timeAt(i)
		_, offset := t.In(zone).Zone()
		b = appendTimestamp(b, t.Add(time.Duration(offset)*time.Second), ' ')

		sign := byte('+')
		if offset < 0 {
			sign = '-'
			offset = -offset
		}
		b = appendTimeOfDay(append(b, sign), int64(offset), 0)
		for range 2 { // drop the offset's seconds, and then its minutes, if they are zero
			if string(b[len(b)-3:]) == ":00" {
				b = b[:len(b)-3]
			}
		}
		return b
	}
}

// appendRFC3339 appends a time with its UTC offset. Before standard time, many zones had offsets with seconds, which
// RFC 3339 can't express. Such a time is written in UTC, because rounding the offset would change the instant.
func appendRFC3339(b []byte, t time.Time) []byte {
	_, offset := t.Zone()
	if offset == 0 || offset%60 != 0 {
		return append(appendTimestamp(b, t.UTC(), 'T'), 'Z')
	}

	sign := byte('+')
	if offset < 0 {
		sign = '-'
		offset = -offset
	}
	b = appendSeparatorAndTwoDigits(appendTimestamp(b, t, 'T'), sign, int64(offset/3600))
	return appendSeparatorAndTwoDigits(b, ':', int64(offset/60%60))
}

// TimestampTextForJSON converts a timestamp as DuckDB or Python prints it, such as "2026-03-01 08:00:00+00", to the
// form that it has in JSON. Any other text, such as "infinity", is returned unchanged.
func TimestampTextForJSON(text string) string {
	offsetLayout := ""
	if at := strings.LastIndexAny(text, "+-"); at >= len(time.DateTime) {
		const longest = "-07:00:00"
		offsetLayout = longest[:min(len(text)-at, len(longest))]
	}

	t, err := time.ParseInLocation(time.DateTime+offsetLayout, text, time.UTC)
	switch {
	case err != nil:
		return text
	case offsetLayout == "":
		return string(appendTimestamp(nil, t, 'T'))
	}
	return string(appendRFC3339(nil, t))
}

// appendTimestamp appends a date and a time of day, with a separator between them.
func appendTimestamp(b []byte, t time.Time, separator byte) []byte {
	hour, minute, second := t.Clock()
	return appendTimeOfDay(append(appendDate(b, t), separator), int64(hour*3600+minute*60+second), int64(t.Nanosecond()))
}

func appendDate(b []byte, t time.Time) []byte {
	year, month, day := t.Date()
	era := ""
	// Go counts 1 BC as the year 0.
	if year <= 0 {
		year = 1 - year
		era = " (BC)"
	}
	b = appendZeroPadded(b, int64(year), 4)
	return append(appendSeparatorAndTwoDigits(appendSeparatorAndTwoDigits(b, '-', int64(month)), '-', int64(day)), era...)
}

// appendTimeOfDay appends hours, minutes and seconds, and a fraction without its trailing zeros.
func appendTimeOfDay(b []byte, seconds, nanos int64) []byte {
	b = appendSeparatorAndTwoDigits(appendSeparatorAndTwoDigits(appendZeroPadded(b, seconds/3600, 2), ':', seconds/60%60), ':', seconds%60)
	if nanos == 0 {
		return b
	}

	b = appendZeroPadded(append(b, '.'), nanos, 9)
	for b[len(b)-1] == '0' {
		b = b[:len(b)-1]
	}
	return b
}

// appendSeparatorAndTwoDigits appends a separator and two digits.
func appendSeparatorAndTwoDigits(b []byte, separator byte, n int64) []byte {
	return append(b, separator, byte('0'+n/10), byte('0'+n%10))
}

// appendZeroPadded appends a non-negative number, padded with leading zeros to the given number of digits.
func appendZeroPadded(b []byte, n int64, digits int) []byte {
	for rest := n / 10; digits > 1; digits, rest = digits-1, rest/10 {
		if rest == 0 {
			b = append(b, '0')
		}
	}
	return strconv.AppendInt(b, n, 10)
}

// appendInterval appends an interval such as "1 year 2 days 03:00:00". It omits the parts that are zero, but writes an
// interval of zero as 00:00:00.
func appendInterval(b []byte, months, days int32, micros int64) []byte {
	start := len(b)
	b = appendIntervalPart(appendIntervalPart(appendIntervalPart(b, months/12, " year"), months%12, " month"), days, " day")
	if micros == 0 && len(b) > start {
		return b[:len(b)-1] // remove the last part's space
	}

	if micros < 0 {
		b = append(b, '-')
		micros = -micros
	}
	return appendTimeOfDay(b, micros/1e6, micros%1e6*1000)
}

// appendIntervalPart appends one part of an interval, such as "3 days", followed by a space. It appends nothing if n is
// zero.
func appendIntervalPart(b []byte, n int32, unit string) []byte {
	if n == 0 {
		return b
	}
	b = append(strconv.AppendInt(b, int64(n), 10), unit...)
	if n != 1 && n != -1 {
		b = append(b, 's')
	}
	return append(b, ' ')
}

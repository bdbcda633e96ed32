package python

import (
	"fmt"
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file converts Arrow's temporal types to those of Python's datetime module, which cover only the years 1 to 9999,
// in microseconds. A value that can be approximated, such as an infinite date or an interval of months, is converted
// with a note to the user. Any other value outside that range makes its row a bad record.

const truncatedNanosMessage = "has nanoseconds, which are cut to microseconds"

// temporalAppender returns the appender for dates, times and intervals. A date, a time or a datetime is written as its
// pickle state: the few bytes from which Python restores the object.
func (vp *valuePickler) temporalAppender(values arrow.Array) pickleAppender {
	switch t := values.DataType().(type) {
	case *arrow.Date32Type, *arrow.Date64Type:
		at := vp.clampedTimeReader(values)
		return vp.callAppender("datetime", "date", 1, func(p pickle, i int) pickle {
			return p.appendBytes(vp.appendDateBytes(make([]byte, 0, 4), at(i)))
		})
	case *arrow.Time32Type, *arrow.Time64Type:
		at := format.TimeGetter(values)
		reportTruncation := vp.newChangeReporter(truncatedNanosMessage)
		return vp.callAppender("datetime", "time", 1, func(p pickle, i int) pickle {
			if at(i).Day() != 1 { // a time of day is read as a time on January 1, 1970
				vp.badValueReason = "it has the time 24:00:00, which Python can't represent"
			} else if at(i).Nanosecond()%1000 != 0 {
				reportTruncation()
			}
			return p.appendBytes(appendTimeOfDayBytes(make([]byte, 0, 6), at(i)))
		})
	case *arrow.TimestampType:
		return vp.datetimeAppender(t, vp.clampedTimeReader(values))
	}

	length := vp.intervalReader(values)
	if length == nil {
		vp.unsupportedTypeErr = fmt.Errorf("column %q: there is no Python value for the type %s: cast it in an earlier SQL stage",
			vp.currentColumn, values.DataType())
		return func(p pickle, _ int) pickle { return p.appendNone() }
	}
	const maxSeconds = 999_999_999 * secondsPerDay
	return vp.callAppender("datetime", "timedelta", 3, func(p pickle, i int) pickle {
		seconds, micros := length(i)
		if seconds >= maxSeconds+secondsPerDay || seconds < -maxSeconds {
			vp.badValueReason = "it has an interval of over 999,999,999 days, which Python can't represent"
		}
		return p.appendInt(0).appendInt(seconds).appendInt(micros)
	})
}

// clampedTimeReader is like format.TimeGetter, but replaces DuckDB's infinities with Python's minimum and maximum
// times.
func (vp *valuePickler) clampedTimeReader(values arrow.Array) func(row int) time.Time {
	at := format.TimeGetter(values)
	reportInfinity := vp.newChangeReporter("has infinite times, which become the years 1 and 9999")
	return func(row int) time.Time {
		// DuckDB stores infinity as plus or minus the largest integer, so the quotient is 0 for all finite times.
		var sign int64
		switch v := values.(type) {
		case *array.Date32:
			sign = int64(v.Value(row) / math.MaxInt32)
		case *array.Timestamp:
			sign = int64(v.Value(row) / math.MaxInt64)
		}
		if sign == 0 {
			return at(row)
		}
		reportInfinity()
		if sign < 0 {
			return time.Time{}
		}
		return time.Date(9999, 12, 31, 23, 59, 59, 999_999_000, time.UTC)
	}
}

// memoizeTimeZone adds a time zone to the pickle's prelude, and returns its memo number.
func (vp *valuePickler) memoizeTimeZone(name string) int {
	if name == "UTC" || name == "Etc/UTC" {
		return vp.memoizeGlobal("datetime", "timezone.utc")
	}
	return vp.memoize(pickle{}.appendGlobal(helperModuleName, "zone").appendString(name).appendCall(1))
}

func (vp *valuePickler) datetimeAppender(t *arrow.TimestampType, at func(int) time.Time) pickleAppender {
	state := func(p pickle, i int) pickle {
		t := at(i)
		return p.appendBytes(appendTimeOfDayBytes(vp.appendDateBytes(make([]byte, 0, 10), t), t))
	}
	value := vp.callAppender("datetime", "datetime", 1, state)
	if t.TimeZone != "" {
		value = vp.zonedDatetimeAppender(vp.memoizeTimeZone(t.TimeZone), at, state)
	}
	if t.Unit != arrow.Nanosecond {
		return value
	}

	// A datetime has no nanoseconds, so a helper in arguments.py adds them where they aren't 0.
	withNanos := vp.memoizeGlobal(helperModuleName, "timestamp")
	return func(p pickle, i int) pickle {
		if nanos := at(i).Nanosecond() % 1000; nanos != 0 {
			return value(p.appendMemoRef(withNanos), i).appendInt(int64(nanos)).appendCall(2)
		}
		return value(p, i)
	}
}

// zonedDatetimeAppender pickles each time in UTC, and lets Python convert it to the zone with the given memo number.
func (vp *valuePickler) zonedDatetimeAppender(zone int, at func(int) time.Time, state pickleAppender) pickleAppender {
	utc := vp.memoizeTimeZone("UTC")
	inUTC := vp.callAppender("datetime", "datetime", 2, func(p pickle, i int) pickle { return state(p, i).appendMemoRef(utc) })
	if zone == utc {
		return inUTC
	}
	astimezone := vp.memoizeGlobal("datetime", "datetime.astimezone")
	return func(p pickle, i int) pickle {
		if year := at(i).Year(); year == 1 || year == 9999 { // stay in UTC: local time may exceed Python's range
			return inUTC(p, i)
		}
		return inUTC(p.appendMemoRef(astimezone), i).appendMemoRef(zone).appendCall(2)
	}
}

// intervalReader returns a function that reads the length of a duration or an interval. It returns nil for columns of
// other types.
func (vp *valuePickler) intervalReader(values arrow.Array) func(row int) (seconds, micros int64) {
	reportTruncation := vp.newChangeReporter(truncatedNanosMessage)
	reportMonths := vp.newChangeReporter("has intervals of months, which become 30 days each")
	reportMergedDays := vp.newChangeReporter("has intervals that keep days and hours apart, which become one length")

	sum := func(months, days int32, seconds, nanos int64) (int64, int64) {
		if months != 0 {
			reportMonths()
		}
		// A timedelta is normalized, so it can't preserve "25 hours" or "1 day minus 1 hour" as written.
		if hours := time.Duration(nanos); hours.Abs() >= 24*time.Hour || float64(days)*hours.Hours() < 0 {
			reportMergedDays()
		}
		if nanos%1000 != 0 {
			reportTruncation()
		}
		return (30*int64(months)+int64(days))*secondsPerDay + seconds + nanos/1e9, nanos % 1e9 / 1000
	}

	switch v := values.(type) {
	case *array.Duration:
		at := format.TimeGetter(v)
		return func(i int) (int64, int64) { return sum(0, 0, at(i).Unix(), int64(at(i).Nanosecond())) }
	case *array.MonthInterval:
		return func(i int) (int64, int64) { return sum(int32(v.Value(i)), 0, 0, 0) }
	case *array.DayTimeInterval:
		return func(i int) (int64, int64) { return sum(0, v.Value(i).Days, 0, int64(v.Value(i).Milliseconds)*1e6) }
	case *array.MonthDayNanoInterval:
		return func(i int) (int64, int64) { return sum(v.Value(i).Months, v.Value(i).Days, 0, v.Value(i).Nanoseconds) }
	}
	return nil
}

// appendDateBytes appends the date to a pickle state.
func (vp *valuePickler) appendDateBytes(state []byte, t time.Time) []byte {
	year, month, day := t.Date()
	if year < 1 || year > 9999 {
		vp.badValueReason = "it has a date outside of the years 1 to 9999, which Python can't represent"
	}
	return append(state, byte(year>>8), byte(year), byte(month), byte(day))
}

// appendTimeOfDayBytes appends the time of day to a pickle state.
func appendTimeOfDayBytes(state []byte, t time.Time) []byte {
	hour, minute, second := t.Clock()
	micros := t.Nanosecond() / 1000
	return append(state, byte(hour), byte(minute), byte(second), byte(micros>>16), byte(micros>>8), byte(micros))
}

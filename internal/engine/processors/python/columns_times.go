package python

import (
	"fmt"
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

const cutNanoseconds = "has nanoseconds, which are cut to microseconds"

// times returns the appender for dates, times and intervals. A date, a time or a datetime is written as its pickle
// state: the few bytes from which Python restores the object.
func (c *columns) times(values arrow.Array) appender {
	switch t := values.DataType().(type) {
	case *arrow.Date32Type, *arrow.Date64Type:
		at := c.finite(values)
		return c.call("datetime", "date", 1, func(p pickle, i int) pickle { return p.bytes(c.day(make([]byte, 0, 4), at(i))) })
	case *arrow.Time32Type, *arrow.Time64Type:
		at := format.Times(values)
		cut := c.noter(cutNanoseconds)
		return c.call("datetime", "time", 1, func(p pickle, i int) pickle {
			if at(i).Day() != 1 {
				c.fault = "it has the time 24:00:00, which Python can't represent"
			} else if at(i).Nanosecond()%1000 != 0 {
				cut()
			}
			return p.bytes(clock(make([]byte, 0, 6), at(i)))
		})
	case *arrow.TimestampType:
		return c.datetimes(t, c.finite(values))
	}
	length := c.lengths(values)
	if length == nil {
		c.err = fmt.Errorf("column %q: there is no Python value for the type %s: cast it in an earlier SQL stage", c.name, values.DataType())
		return func(p pickle, _ int) pickle { return p.none() }
	}
	const mostSeconds = 999_999_999 * 86400
	return c.call("datetime", "timedelta", 3, func(p pickle, i int) pickle {
		seconds, micros := length(i)
		if seconds >= mostSeconds+daySeconds || seconds < -mostSeconds {
			c.fault = "it has an interval of over 999,999,999 days, which Python can't represent"
		}
		return p.integer(0).integer(seconds).integer(micros)
	})
}

// finite is like format.Times, but replaces DuckDB's infinities with Python's minimum and maximum times.
func (c *columns) finite(values arrow.Array) func(row int) time.Time {
	at := format.Times(values)
	replaced := c.noter("has infinite times, which become the years 1 and 9999")
	return func(row int) time.Time {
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
		replaced()
		if sign < 0 {
			return time.Time{}
		}
		return time.Date(9999, 12, 31, 23, 59, 59, 999_999_000, time.UTC)
	}
}

// zone adds a time zone to the pickle's prelude, and returns its memo number.
func (c *columns) zone(name string) int {
	if name == "UTC" || name == "Etc/UTC" {
		return c.global("datetime", "timezone.utc")
	}
	return c.memoize(pickle{}.global(helpers, "zone").text(name).call(1))
}

func (c *columns) datetimes(t *arrow.TimestampType, at func(int) time.Time) appender {
	state := func(p pickle, i int) pickle {
		t := at(i)
		return p.bytes(clock(c.day(make([]byte, 0, 10), t), t))
	}
	value := c.call("datetime", "datetime", 1, state)
	if t.TimeZone != "" {
		value = c.inZone(c.zone(t.TimeZone), at, state)
	}
	if t.Unit != arrow.Nanosecond {
		return value
	}
	exact := c.global(helpers, "timestamp")
	return func(p pickle, i int) pickle {
		if nanos := at(i).Nanosecond() % 1000; nanos != 0 {
			return value(p.memo(exact), i).integer(int64(nanos)).call(2)
		}
		return value(p, i)
	}
}

func (c *columns) inZone(zone int, at func(int) time.Time, state appender) appender {
	utc := c.zone("UTC")
	inUTC := c.call("datetime", "datetime", 2, func(p pickle, i int) pickle { return state(p, i).memo(utc) })
	if zone == utc {
		return inUTC
	}
	move := c.global("datetime", "datetime.astimezone")
	return func(p pickle, i int) pickle {
		if year := at(i).Year(); year == 1 || year == 9999 { // stay in UTC: local time may exceed Python's range
			return inUTC(p, i)
		}
		return inUTC(p.memo(move), i).memo(zone).call(2)
	}
}

// lengths returns a function that reads the length of a duration or an interval. It returns nil for columns of
// other types.
func (c *columns) lengths(values arrow.Array) func(row int) (seconds, micros int64) {
	cut := c.noter(cutNanoseconds)
	counted := c.noter("has intervals of months, which become 30 days each")
	merged := c.noter("has intervals that keep days and hours apart, which become one length")
	sum := func(months, days int32, seconds, nanos int64) (int64, int64) {
		if months != 0 {
			counted()
		}
		if hours := time.Duration(nanos); hours.Abs() >= 24*time.Hour || float64(days)*hours.Hours() < 0 {
			merged()
		}
		if nanos%1000 != 0 {
			cut()
		}
		return (30*int64(months)+int64(days))*86400 + seconds + nanos/1e9, nanos % 1e9 / 1000
	}
	switch v := values.(type) {
	case *array.Duration:
		at := format.Times(v)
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

// day appends the date to a pickle state.
func (c *columns) day(state []byte, t time.Time) []byte {
	year, month, day := t.Date()
	if year < 1 || year > 9999 {
		c.fault = "it has a date outside of the years 1 to 9999, which Python can't represent"
	}
	return append(state, byte(year>>8), byte(year), byte(month), byte(day))
}

// clock appends the time of day to a pickle state.
func clock(state []byte, t time.Time) []byte {
	hour, minute, second := t.Clock()
	micros := t.Nanosecond() / 1000
	return append(state, byte(hour), byte(minute), byte(second), byte(micros>>16), byte(micros>>8), byte(micros))
}

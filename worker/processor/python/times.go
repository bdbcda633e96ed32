package python

import (
	"math"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// made appends an object of the type that is kept under a number, of the
// arguments that write appends; there is one, or three.
func (p pickle) made(number int, arguments byte, write func(pickle) pickle) pickle {
	return append(write(p.kept(number)), 0x84+arguments, 'R')
}

// decimals makes the appender of decimals; nil for other values. Those without a
// fraction are integers: so DuckDB gives the sums of integers.
func (c *columns) decimals(values arrow.Array) appender {
	t, ok := values.DataType().(arrow.DecimalType)
	if !ok {
		return nil
	}
	text := func(i int) string { return values.ValueStr(i) }
	switch v := values.(type) {
	case *array.Decimal128:
		text = func(i int) string { return v.Value(i).ToString(t.GetScale()) }
	case *array.Decimal256:
		text = func(i int) string { return v.Value(i).ToString(t.GetScale()) }
	}
	kind := c.global("decimal", "Decimal")
	if t.GetScale() == 0 {
		kind = c.global("builtins", "int")
	}
	return func(p pickle, i int) pickle {
		return p.made(kind, 1, func(p pickle) pickle { return p.text(text(i)) })
	}
}

// times makes the appender of times; nil for other values.
func (c *columns) times(values arrow.Array) appender {
	switch v := values.(type) {
	case *array.Date32:
		return c.dates(func(i int) time.Time { return v.Value(i).ToTime() })
	case *array.Date64:
		return c.dates(func(i int) time.Time { return v.Value(i).ToTime() })
	case *array.Time32:
		unit := v.DataType().(*arrow.Time32Type).Unit
		return c.clocks(func(i int) int64 { return micros(int64(v.Value(i)), unit) })
	case *array.Time64:
		unit := v.DataType().(*arrow.Time64Type).Unit
		return c.clocks(func(i int) int64 { return micros(int64(v.Value(i)), unit) })
	case *array.Timestamp:
		return c.timestamps(v)
	case *array.Duration:
		unit := v.DataType().(*arrow.DurationType).Unit
		return c.spans(func(i int) (int32, int32, int64) { return 0, 0, micros(int64(v.Value(i)), unit) })
	case *array.MonthDayNanoInterval:
		return c.spans(func(i int) (int32, int32, int64) {
			span := v.Value(i)
			return span.Months, span.Days, span.Nanoseconds / 1000
		})
	}
	return nil
}

// micros is a number of units in microseconds, as far as that goes; what is finer
// is cut off.
func micros(n int64, unit arrow.TimeUnit) int64 {
	of := int64(1)
	switch {
	case unit == arrow.Second:
		of = 1_000_000
	case unit == arrow.Millisecond:
		of = 1_000
	}
	switch {
	case unit == arrow.Nanosecond && n%1000 < 0:
		return n/1000 - 1
	case unit == arrow.Nanosecond:
		return n / 1000
	case n > math.MaxInt64/of:
		return math.MaxInt64
	case n < math.MinInt64/of:
		return math.MinInt64
	}
	return n * of
}

// day appends the date of a state; years that Python has not are a fault.
func (c *columns) day(state []byte, t time.Time) []byte {
	year, month, day := t.Date()
	if year < 1 || year > 9999 {
		c.fault = "it has a date outside of the years 1 to 9999, which Python can't represent"
		year = 1
	}
	return append(state, byte(year>>8), byte(year), byte(month), byte(day))
}

// clock appends the time of day of a state.
func clock(state []byte, micros int64) []byte {
	seconds, fraction := micros/1_000_000, micros%1_000_000
	return append(state, byte(seconds/3600), byte(seconds/60%60), byte(seconds%60),
		byte(fraction>>16), byte(fraction>>8), byte(fraction))
}

func (c *columns) dates(date func(i int) time.Time) appender {
	kind := c.global("datetime", "date")
	return func(p pickle, i int) pickle {
		return p.made(kind, 1, func(p pickle) pickle { return p.bytes(c.day(make([]byte, 0, 4), date(i))) })
	}
}

func (c *columns) clocks(micros func(i int) int64) appender {
	kind := c.global("datetime", "time")
	return func(p pickle, i int) pickle {
		at := micros(i)
		if at >= microsPerDay {
			c.fault, at = "it has the time 24:00:00, which Python can't represent", 0
		}
		return p.made(kind, 1, func(p pickle) pickle { return p.bytes(clock(make([]byte, 0, 6), at)) })
	}
}

const microsPerDay = 86_400_000_000

func (c *columns) timestamps(v *array.Timestamp) appender {
	t := v.DataType().(*arrow.TimestampType)
	kind := c.global("datetime", "datetime")
	state := func(p pickle, i int) pickle {
		at := micros(int64(v.Value(i)), t.Unit)
		ofDay := (at%microsPerDay + microsPerDay) % microsPerDay
		day := time.Unix((at-ofDay)/1_000_000, 0).UTC()
		return p.bytes(clock(c.day(make([]byte, 0, 10), day), ofDay))
	}
	if t.TimeZone == "" {
		return func(p pickle, i int) pickle {
			return p.made(kind, 1, func(p pickle) pickle { return state(p, i) })
		}
	}
	utc := c.global("datetime", "timezone.utc")
	return func(p pickle, i int) pickle {
		return p.made(kind, 2, func(p pickle) pickle { return state(p, i).kept(utc) })
	}
}

// spans makes the appender of spans of months, days and microseconds.
func (c *columns) spans(span func(i int) (months, days int32, micros int64)) appender {
	kind := c.global("datetime", "timedelta")
	return func(p pickle, i int) pickle {
		months, days, micros := span(i)
		if months != 0 {
			c.fault = "it has an interval of months, which Python can't represent: cast it to text in an earlier SQL stage"
		}
		return p.made(kind, 3, func(p pickle) pickle { return p.integer(int64(days)).integer(0).integer(micros) })
	}
}

package python

import (
	"fmt"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// appender pickles one row of a column.
type appender func(p pickle, row int) pickle

// columns pickles the rows of a record batch as dicts.
type columns struct {
	prelude pickle // memoizes the keys and types that the rows use
	memos   int    // how many those are
	err     error  // a column has a type that Python lacks
	fault   string // the last row has a value that Python can't represent
}

// memoize adds a pickled value to the prelude, and returns its number.
func (c *columns) memoize(value pickle) int {
	c.prelude = append(c.prelude, value...).memoize()
	c.memos++
	return c.memos - 1
}

func (c *columns) global(module, name string) int { return c.memoize(pickle{}.global(module, name)) }

func (c *columns) dict(fields []arrow.Field, values func(int) arrow.Array) appender {
	keys, items := make([]int, len(fields)), make([]appender, len(fields))
	for i, f := range fields {
		if keys[i], items[i] = c.memoize(pickle{}.text(f.Name)), c.item(f, values(i)); c.err != nil {
			c.err = fmt.Errorf("column %q: %w", f.Name, c.err)
			return nil
		}
	}
	return func(p pickle, row int) pickle {
		p = append(p, '}', '(')
		for i, key := range keys {
			p = items[i](p.memo(key), row)
		}
		return append(p, 'u')
	}
}

// item makes an appender that also writes NULL. Python parses the texts of a JSON field.
func (c *columns) item(f arrow.Field, values arrow.Array) appender {
	value := c.value(values)
	if f.Metadata.Equal(reader.JSONText) {
		value = c.call("json", "loads", 1, value)
	}
	if values.NullN() == 0 {
		return value
	}
	return func(p pickle, row int) pickle {
		if values.IsNull(row) {
			return p.none()
		}
		return value(p, row)
	}
}

// call makes an appender that calls a type or a function with up to three arguments.
func (c *columns) call(module, name string, count byte, arguments appender) appender {
	function := c.global(module, name)
	return func(p pickle, row int) pickle { return arguments(p.memo(function), row).call(count) }
}

// value makes an appender for the rows that are not NULL.
func (c *columns) value(values arrow.Array) appender {
	if integer := format.Integers(values); integer != nil {
		return func(p pickle, i int) pickle { return p.integer(integer(i)) }
	}
	if float := format.Floats(values); float != nil {
		return func(p pickle, i int) pickle { return p.float(float(i)) }
	}
	if t, ok := values.DataType().(arrow.DecimalType); ok {
		text := format.Texts(values)
		digits := func(p pickle, i int) pickle { return p.text(string(text(make([]byte, 0, 32), i))) }
		if t.GetScale() == 0 { // as DuckDB's sums of integers are
			return c.call("builtins", "int", 1, digits)
		}
		return c.call("decimal", "Decimal", 1, digits)
	}
	switch v := values.(type) {
	case *array.Uint64:
		return func(p pickle, i int) pickle { return p.natural(v.Value(i)) }
	case *array.Boolean:
		return func(p pickle, i int) pickle { return p.boolean(v.Value(i)) }
	case *array.Null:
		return func(p pickle, _ int) pickle { return p.none() }
	case array.StringLike:
		return func(p pickle, i int) pickle { return p.text(v.Value(i)) }
	case interface{ Value(int) []byte }:
		return func(p pickle, i int) pickle { return p.bytes(v.Value(i)) }
	case *array.Dictionary:
		value := c.value(v.Dictionary())
		return func(p pickle, i int) pickle { return value(p, v.GetValueIndex(i)) }
	case *array.Struct:
		return c.dict(v.DataType().(*arrow.StructType).Fields(), v.Field)
	case *array.Map:
		key, item := c.value(v.Keys()), c.item(v.DataType().(*arrow.MapType).ItemField(), v.Items())
		if arrow.IsNested(v.Keys().DataType().ID()) {
			c.err = fmt.Errorf("a dict can't have keys of the type %s: cast them in an earlier SQL stage", v.Keys().DataType())
		}
		return collection(v, '}', 'u', func(p pickle, i int) pickle { return item(key(p, i), i) })
	case array.ListLike:
		return collection(v, ']', 'e', c.item(v.DataType().(arrow.ListLikeType).ElemField(), v.ListValues()))
	case array.ExtensionArray:
		return c.value(v.Storage())
	}
	return c.times(values)
}

// collection makes the appender of lists or dicts, from the opcodes that begin and fill them.
func collection(values array.ListLike, begin, fill byte, item appender) appender {
	return func(p pickle, row int) pickle {
		p = append(p, begin, '(')
		for i, end := values.ValueOffsets(row); i < end; i++ {
			p = item(p, int(i))
		}
		return append(p, fill)
	}
}

// times makes the appender of dates, times and intervals. Python restores a date, a time and a
// datetime from its state, a few bytes.
func (c *columns) times(values arrow.Array) appender {
	at := format.Times(values)
	switch t := values.DataType().(type) {
	case *arrow.Date32Type, *arrow.Date64Type:
		return c.call("datetime", "date", 1, func(p pickle, i int) pickle { return p.bytes(c.day(make([]byte, 0, 4), at(i))) })
	case *arrow.Time32Type, *arrow.Time64Type:
		return c.call("datetime", "time", 1, func(p pickle, i int) pickle {
			if at(i).Day() != 1 {
				c.fault = "it has the time 24:00:00, which Python can't represent"
			}
			return p.bytes(clock(make([]byte, 0, 6), at(i)))
		})
	case *arrow.TimestampType:
		state := func(p pickle, i int) pickle {
			t := at(i)
			return p.bytes(clock(c.day(make([]byte, 0, 10), t), t))
		}
		if t.TimeZone == "" {
			return c.call("datetime", "datetime", 1, state)
		}
		utc := c.global("datetime", "timezone.utc")
		return c.call("datetime", "datetime", 2, func(p pickle, i int) pickle { return state(p, i).memo(utc) })
	case *arrow.DurationType:
		return c.call("datetime", "timedelta", 3, func(p pickle, i int) pickle {
			t := at(i)
			return p.integer(0).integer(t.Unix()).integer(int64(t.Nanosecond() / 1000))
		})
	case *arrow.MonthDayNanoIntervalType:
		return c.call("datetime", "timedelta", 3, func(p pickle, i int) pickle {
			span := values.(*array.MonthDayNanoInterval).Value(i)
			if span.Months != 0 {
				c.fault = "it has an interval of months, which Python can't represent: cast it to text in an earlier SQL stage"
			}
			return p.integer(int64(span.Days)).integer(0).integer(span.Nanoseconds / 1000)
		})
	}
	c.err = fmt.Errorf("there is no Python value for the type %s: cast it in an earlier SQL stage", values.DataType())
	return nil
}

// day appends the date to a state.
func (c *columns) day(state []byte, t time.Time) []byte {
	year, month, day := t.Date()
	if year < 1 || year > 9999 {
		c.fault = "it has a date outside of the years 1 to 9999, which Python can't represent"
	}
	return append(state, byte(year>>8), byte(year), byte(month), byte(day))
}

// clock appends the time of day to a state.
func clock(state []byte, t time.Time) []byte {
	hour, minute, second := t.Clock()
	micros := t.Nanosecond() / 1000
	return append(state, byte(hour), byte(minute), byte(second), byte(micros>>16), byte(micros>>8), byte(micros))
}

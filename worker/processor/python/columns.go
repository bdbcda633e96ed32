package python

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/worker/reader"
)

// appender appends the value of one row of a column that isn't null.
type appender func(p pickle, row int) pickle

// columns pickles the rows of record batches as dictionaries.
type columns struct {
	names   map[string]int // what is kept in each pickle, by its number there
	prelude pickle         // keeps it
	fault   string         // why Python has no value for one of the last row
}

// keep is the number of a text that each pickle keeps.
func (c *columns) keep(text string) int {
	return c.number("str "+text, func(p pickle) pickle { return p.text(text) })
}

// global is the number of a type that each pickle keeps.
func (c *columns) global(module, name string) int {
	return c.number(module+"."+name, func(p pickle) pickle { return p.global(module, name) })
}

func (c *columns) number(key string, write func(pickle) pickle) int {
	if n, known := c.names[key]; known {
		return n
	}
	if c.names == nil {
		c.names = map[string]int{}
	}
	n := len(c.names)
	c.names[key], c.prelude = n, write(c.prelude).keep()
	return n
}

// row makes the appender of whole rows.
func (c *columns) row(batch arrow.RecordBatch) (appender, error) {
	return c.dict(batch.Schema().Fields(), batch.Column)
}

func (c *columns) dict(fields []arrow.Field, values func(int) arrow.Array) (appender, error) {
	keys, items := make([]int, len(fields)), make([]appender, len(fields))
	for i, f := range fields {
		item, err := c.item(f, values(i))
		if err != nil {
			return nil, fmt.Errorf("column %q: %w", f.Name, err)
		}
		keys[i], items[i] = c.keep(f.Name), item
	}
	return func(p pickle, row int) pickle {
		p = append(p, '}', '(')
		for i, key := range keys {
			p = items[i](p.kept(key), row)
		}
		return append(p, 'u')
	}, nil
}

// item makes an appender that also writes null. Python parses the texts of a JSON field.
func (c *columns) item(f arrow.Field, values arrow.Array) (appender, error) {
	value, err := c.value(values)
	if text := value; err == nil && f.Metadata.Equal(reader.JSONText) {
		loads := c.global("json", "loads")
		value = func(p pickle, row int) pickle { return p.made(loads, 1, func(p pickle) pickle { return text(p, row) }) }
	}
	if err != nil || values.NullN() == 0 && values.DataType().ID() != arrow.NULL {
		return value, err
	}
	return func(p pickle, row int) pickle {
		if values.IsNull(row) {
			return p.none()
		}
		return value(p, row)
	}, nil
}

func (c *columns) value(values arrow.Array) (appender, error) {
	if a := plain(values); a != nil {
		return a, nil
	}
	if a := c.times(values); a != nil {
		return a, nil
	}
	if a := c.decimals(values); a != nil {
		return a, nil
	}
	return c.nested(values)
}

// valuesOf reads a column's values.
type valuesOf[T any] interface{ Value(i int) T }

func integers[T int8 | int16 | int32 | int64](v valuesOf[T]) appender {
	return func(p pickle, i int) pickle { return p.integer(int64(v.Value(i))) }
}

func naturals[T uint8 | uint16 | uint32 | uint64](v valuesOf[T]) appender {
	return func(p pickle, i int) pickle { return p.natural(uint64(v.Value(i))) }
}

func floats(value func(i int) float64) appender {
	return func(p pickle, i int) pickle {
		return binary.BigEndian.AppendUint64(append(p, 'G'), math.Float64bits(value(i)))
	}
}

// plain makes the appender of values that Python has itself; nil for others.
func plain(values arrow.Array) appender {
	switch v := values.(type) {
	case *array.Int8:
		return integers(v)
	case *array.Int16:
		return integers(v)
	case *array.Int32:
		return integers(v)
	case *array.Int64:
		return integers(v)
	case *array.Uint8:
		return naturals(v)
	case *array.Uint16:
		return naturals(v)
	case *array.Uint32:
		return naturals(v)
	case *array.Uint64:
		return naturals(v)
	case *array.Float16:
		return floats(func(i int) float64 { return float64(v.Value(i).Float32()) })
	case *array.Float32:
		return floats(func(i int) float64 { return float64(v.Value(i)) })
	case *array.Float64:
		return floats(v.Value)
	case *array.Boolean:
		return func(p pickle, i int) pickle { return p.boolean(v.Value(i)) }
	case *array.Null:
		return func(p pickle, _ int) pickle { return p.none() }
	case valuesOf[string]:
		return func(p pickle, i int) pickle { return p.text(v.Value(i)) }
	case valuesOf[[]byte]:
		return func(p pickle, i int) pickle { return p.bytes(v.Value(i)) }
	}
	return nil
}

// nested makes the appender of values in values.
func (c *columns) nested(values arrow.Array) (appender, error) {
	switch v := values.(type) {
	case *array.Dictionary:
		value, err := c.value(v.Dictionary())
		return func(p pickle, i int) pickle { return value(p, v.GetValueIndex(i)) }, err
	case *array.Map:
		return c.maps(v)
	case *array.Struct:
		return c.dict(v.DataType().(*arrow.StructType).Fields(), v.Field)
	case array.ListLike:
		item, err := c.item(v.DataType().(arrow.ListLikeType).ElemField(), v.ListValues())
		return func(p pickle, i int) pickle {
			p = append(p, ']', '(')
			for k, to := v.ValueOffsets(i); k < to; k++ {
				p = item(p, int(k))
			}
			return append(p, 'e')
		}, err
	case array.ExtensionArray:
		return c.value(v.Storage())
	}
	return nil, fmt.Errorf("there is no Python value for the type %s: cast it in an earlier SQL stage", values.DataType())
}

func (c *columns) maps(v *array.Map) (appender, error) {
	if arrow.IsNested(v.Keys().DataType().ID()) {
		return nil, fmt.Errorf("a dict can't have keys of the type %s: cast them in an earlier SQL stage", v.Keys().DataType())
	}
	key, err := c.value(v.Keys())
	if err != nil {
		return nil, err
	}
	value, err := c.item(v.DataType().(*arrow.MapType).ItemField(), v.Items())
	return func(p pickle, i int) pickle {
		p = append(p, '}', '(')
		for k, to := v.ValueOffsets(i); k < to; k++ {
			p = value(key(p, int(k)), int(k))
		}
		return append(p, 'u')
	}, err
}

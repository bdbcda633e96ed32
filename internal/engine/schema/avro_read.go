package schema

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/millrace/millrace/internal/engine/format"
)

var errShort = errors.New("it ends too early")

// avroDecoder converts one value to JSON. After an error it drops the remaining data, so that decoding ends
// quickly.
type avroDecoder struct {
	to, data     []byte
	limit, depth int
	err          error
}

func (d *avroDecoder) check(err error) {
	if err != nil && d.err == nil {
		d.err = err
		d.data = nil
	}
}

// long reads an int or a long.
func (d *avroDecoder) long() int64 {
	v, n := binary.Varint(d.data)
	if n <= 0 {
		d.check(errShort)
		return 0
	}
	d.data = d.data[n:]
	return v
}

// take reads n bytes. It returns no bytes if fewer than n remain.
func (d *avroDecoder) take(n int64) (taken []byte) {
	if uint64(n) > uint64(len(d.data)) {
		d.check(errShort)
		return nil
	}
	taken = d.data[:n]
	d.data = d.data[n:]
	return taken
}

// index reads a number below n. It returns -1 after an error.
func (d *avroDecoder) index(n int) int64 {
	i := d.long()
	if uint64(i) >= uint64(n) {
		d.check(fmt.Errorf("it has the choice %d of %d in an enum or a union", i, n))
	}
	if d.err != nil {
		return -1
	}
	return i
}

// bytes reads the content of a value whose Avro type is fixed, bytes or string.
func (d *avroDecoder) bytes(t *avroType) []byte {
	if t.isFixed {
		return d.take(int64(t.size))
	}
	return d.take(d.long())
}

func (d *avroDecoder) string() {
	var err error
	d.to, err = appendString(d.to, d.take(d.long()))
	d.check(err)
}

func (d *avroDecoder) value(t *avroType) {
	switch t.kind {
	case avroNull:
		d.to = append(d.to, "null"...)
	case avroBoolean:
		if b := d.take(1); b != nil && b[0] <= 1 {
			d.to = strconv.AppendBool(d.to, b[0] == 1)
		} else {
			d.check(errors.New("a boolean is neither 0 nor 1"))
		}
	case avroLong:
		d.to = strconv.AppendInt(d.to, d.long(), 10)
	case avroFloat:
		if b := d.take(4); b != nil {
			d.to = appendFloat(d.to, float64(math.Float32frombits(binary.LittleEndian.Uint32(b))))
		}
	case avroDouble:
		if b := d.take(8); b != nil {
			d.to = appendFloat(d.to, math.Float64frombits(binary.LittleEndian.Uint64(b)))
		}
	case avroString:
		d.string()
	case avroBytes:
		d.to = format.AppendJSONBytes(d.to, d.bytes(t))
	case avroEnum:
		if i := d.index(len(t.texts)); i >= 0 {
			d.to = append(d.to, t.texts[i]...)
		}
	case avroUnion:
		d.union(t)
	case avroRecord:
		d.record(t)
	case avroArray:
		d.items(t, "[]")
	case avroMap:
		d.items(t, "{}")
	default:
		d.logical(t)
	}
}

func (d *avroDecoder) union(t *avroType) {
	switch i := d.index(len(t.parts)); {
	case i < 0:
	case t.names == nil || t.parts[i].kind == avroNull:
		d.value(t.parts[i])
	default:
		d.to = append(d.to, t.texts[i]...)
		d.value(t.parts[i])
		d.to = append(d.to, '}')
	}
}

// mayGoOn reports whether decoding is still within its limits. A loop can't rely on running out of data, because
// some Avro values take zero bytes.
func (d *avroDecoder) mayGoOn() bool {
	if len(d.to) > d.limit {
		d.check(ErrTooLong)
	} else if d.depth > maxValueDepth {
		d.check(errTooDeep)
	}
	return d.err == nil
}

func (d *avroDecoder) record(t *avroType) {
	if len(t.parts) == 0 {
		d.to = append(d.to, '{')
	}
	d.depth++
	for i := 0; i < len(t.parts) && d.mayGoOn(); i++ {
		d.to = append(d.to, t.texts[i]...)
		d.value(t.parts[i])
	}
	d.depth--
	d.to = append(d.to, '}')
}

// items converts the blocks of an array or a map.
func (d *avroDecoder) items(t *avroType, brackets string) {
	d.to = append(d.to, brackets[0])
	start := len(d.to)
	for count := d.long(); count != 0; count = d.long() {
		if count < 0 {
			count = -count
			d.long() // skip the block's size in bytes
		}
		for ; count != 0 && d.mayGoOn(); count-- {
			if len(d.to) > start {
				d.to = append(d.to, ',')
			}
			if t.kind == avroMap {
				d.string()
				d.to = append(d.to, ':')
			}
			d.value(t.parts[0])
		}
	}
	d.to = append(d.to, brackets[1])
}

// logical converts a value of a logical type, such as a date, to JSON. It doesn't check the year: package reader
// later refuses years outside SQL's range.
func (d *avroDecoder) logical(t *avroType) {
	const day = 24 * time.Hour
	var err error
	switch t.kind {
	case avroDate:
		days := min(max(d.long(), math.MinInt32), math.MaxInt32)
		d.to = append(time.Unix(days*int64(day/time.Second), 0).UTC().AppendFormat(append(d.to, '"'), time.DateOnly), '"')
	case avroTime:
		ticks := d.long()
		if ticks < 0 || ticks >= int64(day)/t.tick {
			err = fmt.Errorf("the time of day %d is out of range", ticks)
		}
		d.to = time.Unix(0, ticks*t.tick).UTC().AppendFormat(d.to, `"15:04:05.999999"`)
	case avroTimestamp:
		ticks := d.long()
		perSecond := 1e9 / t.tick
		d.to = appendTime(d.to, time.Unix(ticks/perSecond, ticks%perSecond*t.tick), t.zoned)
	case avroDecimal:
		d.to, err = appendDecimal(d.to, d.bytes(t), t.scale)
	case avroBigDecimal:
		inner := avroDecoder{data: d.bytes(t)}
		d.to, err = appendDecimal(d.to, inner.bytes(t), inner.long())
		d.check(inner.err)
	case avroUUID:
		if b := d.take(16); b != nil {
			d.to = fmt.Appendf(d.to, `"%x-%x-%x-%x-%x"`, b[:4], b[4:6], b[6:8], b[8:10], b[10:])
		}
	case avroDuration:
		if b, number := d.take(12), binary.LittleEndian.Uint32; b != nil {
			d.to = fmt.Appendf(d.to, `"%d months %d days %d milliseconds"`, number(b), number(b[4:]), number(b[8:]))
		}
	}
	d.check(err)
}

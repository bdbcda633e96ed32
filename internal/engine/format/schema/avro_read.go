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

var errTruncatedValue = errors.New("it ends too early")

// avroDecoder converts one value from Avro's binary encoding to JSON, consuming input and appending to output. The
// first error is kept in err and discards the remaining input, so callers need not check each read, and decoding ends
// quickly.
type avroDecoder struct {
	output, input                []byte
	maxOutputBytes, nestingDepth int
	err                          error
}

// recordError keeps err if it is the first error. It ignores nil.
func (d *avroDecoder) recordError(err error) {
	if err != nil && d.err == nil {
		d.err = err
		d.input = nil
	}
}

// readLong reads an int or a long.
func (d *avroDecoder) readLong() int64 {
	v, n := binary.Varint(d.input)
	if n <= 0 {
		d.recordError(errTruncatedValue)
		return 0
	}
	d.input = d.input[n:]
	return v
}

// readN reads n bytes. It returns no bytes if fewer than n remain.
func (d *avroDecoder) readN(n int64) (taken []byte) {
	if uint64(n) > uint64(len(d.input)) {
		d.recordError(errTruncatedValue)
		return nil
	}
	taken = d.input[:n]
	d.input = d.input[n:]
	return taken
}

// readIndex reads a number below n. It returns -1 after an error.
func (d *avroDecoder) readIndex(n int) int64 {
	i := d.readLong()
	if uint64(i) >= uint64(n) {
		d.recordError(fmt.Errorf("it has the index %d in an enum or a union with only %d alternatives", i, n))
	}
	if d.err != nil {
		return -1
	}
	return i
}

// readBytesOrFixed reads the content of a value whose Avro type is fixed, bytes or string.
func (d *avroDecoder) readBytesOrFixed(t *avroType) []byte {
	if t.isFixed {
		return d.readN(int64(t.fixedSizeBytes))
	}
	return d.readN(d.readLong())
}

func (d *avroDecoder) convertString() {
	var err error
	d.output, err = appendJSONString(d.output, d.readN(d.readLong()))
	d.recordError(err)
}

// convertValue converts the next value, which has the type t.
func (d *avroDecoder) convertValue(t *avroType) {
	switch t.kind {
	case avroNull:
		d.output = append(d.output, "null"...)
	case avroBoolean:
		if b := d.readN(1); b != nil && b[0] <= 1 {
			d.output = strconv.AppendBool(d.output, b[0] == 1)
		} else {
			d.recordError(errors.New("a boolean is neither 0 nor 1"))
		}
	case avroLong:
		d.output = strconv.AppendInt(d.output, d.readLong(), 10)
	case avroFloat:
		if b := d.readN(4); b != nil {
			d.output = appendJSONFloat(d.output, float64(math.Float32frombits(binary.LittleEndian.Uint32(b))))
		}
	case avroDouble:
		if b := d.readN(8); b != nil {
			d.output = appendJSONFloat(d.output, math.Float64frombits(binary.LittleEndian.Uint64(b)))
		}
	case avroString:
		d.convertString()
	case avroBytes:
		d.output = format.AppendJSONBytes(d.output, d.readBytesOrFixed(t))
	case avroEnum:
		if i := d.readIndex(len(t.precomputedJSON)); i >= 0 {
			d.output = append(d.output, t.precomputedJSON[i]...)
		}
	case avroUnion:
		d.convertUnion(t)
	case avroRecord:
		d.convertRecord(t)
	case avroArray:
		d.convertArrayOrMap(t, "[]")
	case avroMap:
		d.convertArrayOrMap(t, "{}")
	default:
		d.convertLogicalType(t)
	}
}

// convertUnion converts the selected branch. In a union of several non-null types, the value is wrapped in an object
// whose only key names the branch.
func (d *avroDecoder) convertUnion(t *avroType) {
	switch i := d.readIndex(len(t.children)); {
	case i < 0:
	case t.childNames == nil || t.children[i].kind == avroNull:
		d.convertValue(t.children[i])
	default:
		d.output = append(d.output, t.precomputedJSON[i]...)
		d.convertValue(t.children[i])
		d.output = append(d.output, '}')
	}
}

// enforceLimits reports whether decoding is still within its limits. A loop can't rely on running out of data, because
// some Avro values take zero bytes.
func (d *avroDecoder) enforceLimits() bool {
	if len(d.output) > d.maxOutputBytes {
		d.recordError(ErrValueTooLong)
	} else if d.nestingDepth > maxValueDepth {
		d.recordError(errValueTooDeep)
	}
	return d.err == nil
}

// convertRecord converts a record to an object. The text before the first field includes the opening brace.
func (d *avroDecoder) convertRecord(t *avroType) {
	if len(t.children) == 0 {
		d.output = append(d.output, '{')
	}
	d.nestingDepth++
	for i := 0; i < len(t.children) && d.enforceLimits(); i++ {
		d.output = append(d.output, t.precomputedJSON[i]...)
		d.convertValue(t.children[i])
	}
	d.nestingDepth--
	d.output = append(d.output, '}')
}

// convertArrayOrMap converts an array or a map. Avro stores the items in blocks that begin with their count, and ends
// the sequence with a count of 0. A negative count is followed by the block's size.
func (d *avroDecoder) convertArrayOrMap(t *avroType, brackets string) {
	d.output = append(d.output, brackets[0])
	start := len(d.output)
	for count := d.readLong(); count != 0; count = d.readLong() {
		if count < 0 {
			count = -count
			d.readLong() // skip the block's size in bytes
		}
		for ; count != 0 && d.enforceLimits(); count-- {
			if len(d.output) > start {
				d.output = append(d.output, ',')
			}
			if t.kind == avroMap {
				d.convertString()
				d.output = append(d.output, ':')
			}
			d.convertValue(t.children[0])
		}
	}
	d.output = append(d.output, brackets[1])
}

// convertLogicalType converts a value of a logical type, such as a date, to JSON. It doesn't check the year: package
// textreader later refuses years outside SQL's range.
func (d *avroDecoder) convertLogicalType(t *avroType) {
	const day = 24 * time.Hour
	var err error
	switch t.kind {
	case avroDate:
		days := min(max(d.readLong(), math.MinInt32), math.MaxInt32)
		d.output = append(time.Unix(days*int64(day/time.Second), 0).UTC().AppendFormat(append(d.output, '"'), time.DateOnly), '"')
	case avroTime:
		ticks := d.readLong()
		if ticks < 0 || ticks >= int64(day)/t.timeUnitNanos {
			err = fmt.Errorf("the time of day %d is out of range", ticks)
		}
		d.output = time.Unix(0, ticks*t.timeUnitNanos).UTC().AppendFormat(d.output, `"15:04:05.999999"`)
	case avroTimestamp:
		ticks := d.readLong()
		perSecond := 1e9 / t.timeUnitNanos
		d.output = appendJSONTimestamp(d.output, time.Unix(ticks/perSecond, ticks%perSecond*t.timeUnitNanos), t.hasTimeZone)
	case avroDecimal:
		d.output, err = appendDecimal(d.output, d.readBytesOrFixed(t), t.decimalScale)
	case avroBigDecimal: // bytes that contain the unscaled value and then the scale
		inner := avroDecoder{input: d.readBytesOrFixed(t)}
		d.output, err = appendDecimal(d.output, inner.readBytesOrFixed(t), inner.readLong())
		d.recordError(inner.err)
	case avroUUID:
		if b := d.readN(16); b != nil {
			d.output = fmt.Appendf(d.output, `"%x-%x-%x-%x-%x"`, b[:4], b[4:6], b[6:8], b[8:10], b[10:])
		}
	case avroDuration:
		if b, number := d.readN(12), binary.LittleEndian.Uint32; b != nil {
			d.output = fmt.Appendf(d.output, `"%d months %d days %d milliseconds"`, number(b), number(b[4:]), number(b[8:]))
		}
	}
	d.recordError(err)
}

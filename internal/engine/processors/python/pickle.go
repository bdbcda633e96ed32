package python

import (
	"encoding/binary"
	"math"
)

// pickle builds values in Python's pickle format, which Python loads faster than JSON. Arrays need Python 3.8.
type pickle []byte

// appendString appends a str, which must be UTF-8.
func (p pickle) appendString(v string) pickle {
	if len(v) < 256 {
		return append(append(p, 0x8c, byte(len(v))), v...)
	}
	return append(binary.LittleEndian.AppendUint64(append(p, 0x8d), uint64(len(v))), v...)
}

func (p pickle) appendBytes(v []byte) pickle {
	if len(v) < 256 {
		return append(append(p, 'C', byte(len(v))), v...)
	}
	return append(p.appendBytesHeader(len(v)), v...)
}

// appendBytesHeader appends the start of a bytes value. Its content must follow.
func (p pickle) appendBytesHeader(length int) pickle {
	return binary.LittleEndian.AppendUint64(append(p, 0x8e), uint64(length))
}

// appendBytearray appends the concatenation of parts.
func (p pickle) appendBytearray(parts ...[]byte) pickle {
	p = binary.LittleEndian.AppendUint64(append(p, 0x96), uint64(totalBytes(parts)))
	for _, part := range parts {
		p = append(p, part...)
	}
	return p
}

func totalBytes(parts [][]byte) (n int) {
	for _, part := range parts {
		n += len(part)
	}
	return n
}

func (p pickle) appendNone() pickle { return append(p, 'N') }

func (p pickle) appendBool(v bool) pickle {
	if v {
		return append(p, 0x88)
	}
	return append(p, 0x89)
}

func (p pickle) appendInt(v int64) pickle {
	switch {
	case v >= 0 && v < 1<<8:
		return append(p, 'K', byte(v))
	case v >= -1<<31 && v < 1<<31:
		return binary.LittleEndian.AppendUint32(append(p, 'J'), uint32(v))
	}
	return binary.LittleEndian.AppendUint64(append(p, 0x8a, 8), uint64(v))
}

func (p pickle) appendUint(v uint64) pickle {
	if v < 1<<63 {
		return p.appendInt(int64(v))
	}
	return append(binary.LittleEndian.AppendUint64(append(p, 0x8a, 9), v), 0)
}

func (p pickle) appendFloat(v float64) pickle {
	return binary.BigEndian.AppendUint64(append(p, 'G'), math.Float64bits(v))
}

// appendCall appends the opcodes that call a type or function. The callable, and then its one to three arguments, must
// already be in the pickle.
func (p pickle) appendCall(arguments byte) pickle { return append(p, 0x84+arguments, 'R') }

// appendMemoize appends the opcodes that move the last value from the stack to the pickle's memo, under the next free
// number.
func (p pickle) appendMemoize() pickle { return append(p, 0x94, '0') }

// appendMemoRef appends a reference to the memoized value with the given number.
func (p pickle) appendMemoRef(number int) pickle {
	if number < 256 {
		return append(p, 'h', byte(number))
	}
	return binary.LittleEndian.AppendUint32(append(p, 'j'), uint32(number))
}

// appendGlobal appends a reference to a type or function in a module.
func (p pickle) appendGlobal(module, name string) pickle {
	return append(p.appendString(module).appendString(name), 0x93)
}

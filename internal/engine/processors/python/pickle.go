package python

import (
	"encoding/binary"
	"math"
)

// pickle builds values in Python's pickle format, which Python loads faster than JSON. Arrays need Python 3.8.
type pickle []byte

// text appends a str, which must be UTF-8.
func (p pickle) text(v string) pickle {
	if len(v) < 256 {
		return append(append(p, 0x8c, byte(len(v))), v...)
	}
	return append(binary.LittleEndian.AppendUint64(append(p, 0x8d), uint64(len(v))), v...)
}

func (p pickle) bytes(v []byte) pickle {
	if len(v) < 256 {
		return append(append(p, 'C', byte(len(v))), v...)
	}
	return append(p.startBytes(len(v)), v...)
}

// startBytes appends the start of a bytes value. Its content must follow.
func (p pickle) startBytes(length int) pickle {
	return binary.LittleEndian.AppendUint64(append(p, 0x8e), uint64(length))
}

// bytearray appends the concatenation of parts.
func (p pickle) bytearray(parts ...[]byte) pickle {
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

func (p pickle) none() pickle { return append(p, 'N') }

func (p pickle) boolean(v bool) pickle {
	if v {
		return append(p, 0x88)
	}
	return append(p, 0x89)
}

func (p pickle) integer(v int64) pickle {
	switch {
	case v >= 0 && v < 1<<8:
		return append(p, 'K', byte(v))
	case v >= -1<<31 && v < 1<<31:
		return binary.LittleEndian.AppendUint32(append(p, 'J'), uint32(v))
	}
	return binary.LittleEndian.AppendUint64(append(p, 0x8a, 8), uint64(v))
}

func (p pickle) natural(v uint64) pickle {
	if v < 1<<63 {
		return p.integer(int64(v))
	}
	return append(binary.LittleEndian.AppendUint64(append(p, 0x8a, 9), v), 0)
}

func (p pickle) float(v float64) pickle {
	return binary.BigEndian.AppendUint64(append(p, 'G'), math.Float64bits(v))
}

// call appends the opcodes that call a type or function. The callable, and then its one to three arguments, must
// already be in the pickle.
func (p pickle) call(arguments byte) pickle { return append(p, 0x84+arguments, 'R') }

// memoize appends the opcodes that move the last value from the stack to the pickle's memo, under the next free
// number.
func (p pickle) memoize() pickle { return append(p, 0x94, '0') }

// memo appends a reference to the memoized value with the given number.
func (p pickle) memo(number int) pickle {
	if number < 256 {
		return append(p, 'h', byte(number))
	}
	return binary.LittleEndian.AppendUint32(append(p, 'j'), uint32(number))
}

// global appends a reference to a type or function in a module.
func (p pickle) global(module, name string) pickle { return append(p.text(module).text(name), 0x93) }

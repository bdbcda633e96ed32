package python

import (
	"encoding/binary"
	"math"
)

// A pickle is a program for a small stack machine, in which each opcode pushes a value or combines the values on top
// of the stack. For example, the list [1, None] is opEmptyList, opMark, opInt1 1, opNone, opAppends. Python's module
// pickletools documents the opcodes.
const (
	opProto = 0x80 // begins a pickle; the protocol's version follows
	opStop  = '.'  // ends a pickle
	opMark  = '('  // marks the start of a variable number of items
	opPop   = '0'

	opNone, opTrue, opFalse, opFloat   = 'N', 0x88, 0x89, 'G'
	opInt1, opInt4, opLongInt          = 'K', 'J', 0x8a
	opShortString, opString            = 0x8c, 0x8d
	opShortBytes, opBytes, opBytearray = 'C', 0x8e, 0x96
	opNextBuffer                       = 0x97 // pushes the next out-of-band buffer

	opEmptyList, opEmptyDict = ']', '}'
	opAppend, opSetItem      = 'a', 's'   // add one item to a list or dict
	opAppends, opSetItems    = 'e', 'u'   // add all items since opMark
	opTuple                  = 't'        // builds a tuple of all items since opMark
	opTuple1, opTuple2       = 0x85, 0x86 // build a tuple of the top items; the opcode for three follows

	opGlobal               = 0x93 // looks up a name in a module
	opReduce               = 'R'  // calls a function with a tuple of arguments
	opMemoize              = 0x94 // stores the top value in the memo, a table of numbered values
	opMemoRef1, opMemoRef4 = 'h', 'j'
)

// pickle builds values in Python's pickle format, which Python loads faster than JSON. Arrays need Python 3.8.
type pickle []byte

// newPickle returns the start of a pickle.
func newPickle() pickle { return pickle{opProto, 4} }

// appendString appends a str, which must be UTF-8.
func (p pickle) appendString(v string) pickle {
	if len(v) < 256 {
		return append(append(p, opShortString, byte(len(v))), v...)
	}
	return append(binary.LittleEndian.AppendUint64(append(p, opString), uint64(len(v))), v...)
}

func (p pickle) appendBytes(v []byte) pickle {
	if len(v) < 256 {
		return append(append(p, opShortBytes, byte(len(v))), v...)
	}
	return append(p.appendBytesHeader(len(v)), v...)
}

// appendBytesHeader appends the start of a bytes value. Its content must follow.
func (p pickle) appendBytesHeader(length int) pickle {
	return binary.LittleEndian.AppendUint64(append(p, opBytes), uint64(length))
}

// appendBytearray appends the concatenation of parts.
func (p pickle) appendBytearray(parts ...[]byte) pickle {
	p = binary.LittleEndian.AppendUint64(append(p, opBytearray), uint64(totalBytes(parts)))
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

func (p pickle) appendNone() pickle { return append(p, opNone) }

func (p pickle) appendBool(v bool) pickle {
	if v {
		return append(p, opTrue)
	}
	return append(p, opFalse)
}

func (p pickle) appendInt(v int64) pickle {
	switch {
	case v >= 0 && v < 1<<8:
		return append(p, opInt1, byte(v))
	case v >= -1<<31 && v < 1<<31:
		return binary.LittleEndian.AppendUint32(append(p, opInt4), uint32(v))
	}
	return binary.LittleEndian.AppendUint64(append(p, opLongInt, 8), uint64(v))
}

func (p pickle) appendUint(v uint64) pickle {
	if v < 1<<63 {
		return p.appendInt(int64(v))
	}
	return append(binary.LittleEndian.AppendUint64(append(p, opLongInt, 9), v), 0) // the ninth byte keeps the sign positive
}

func (p pickle) appendFloat(v float64) pickle {
	return binary.BigEndian.AppendUint64(append(p, opFloat), math.Float64bits(v))
}

// appendCall appends the opcodes that call a type or function. The callable, and then its one to three arguments, must
// already be in the pickle.
func (p pickle) appendCall(arguments byte) pickle { return append(p, opTuple1-1+arguments, opReduce) }

// appendMemoize appends the opcodes that move the last value from the stack to the pickle's memo, under the next free
// number.
func (p pickle) appendMemoize() pickle { return append(p, opMemoize, opPop) }

// appendMemoRef appends a reference to the memoized value with the given number.
func (p pickle) appendMemoRef(number int) pickle {
	if number < 256 {
		return append(p, opMemoRef1, byte(number))
	}
	return binary.LittleEndian.AppendUint32(append(p, opMemoRef4), uint32(number))
}

// appendGlobal appends a reference to a type or function in a module.
func (p pickle) appendGlobal(module, name string) pickle {
	return append(p.appendString(module).appendString(name), opGlobal)
}

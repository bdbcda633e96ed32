package python

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math/big"
	"slices"
	"time"
	"unicode/utf8"
)

// This file decodes the pickles in which a function's results arrive. It implements the part of pickle's stack machine
// (see pickle.go) that builds plain data, and never imports or calls anything. Other types, such as dates and arrays,
// arrive as tagged tuples (see taggedTuplePrefix).
//
// The user's code can write arbitrary bytes, so every length and stack index is checked. The first error is stored in
// pickleDecoder.err and ends the decoding after the current opcode. Decoded values refer to the input's bytes and to
// the decoder's arena instead of copying them.

// maxValueDepth is how deep values may be nested; Python's own limit is about the same.
const maxValueDepth = 1000

// maxDictKeyDepth is how deeply a dict key may be nested. The limit is low because a key becomes a JSON string, and
// each nested dict in the key doubles the number of escapes.
const maxDictKeyDepth = 6

// pickleDecoder reads the pickles of plain values, in protocol 5.
type pickleDecoder struct {
	unread             []byte // the unread part of the pickles
	stack              []pyValue
	markStack          []int     // the height of the stack at each mark
	itemArena          []pyValue // holds the items of the collections
	pendingGlobalCount int       // the number of STACK_GLOBAL names that REDUCE hasn't used yet
	emptyArrayRowCount int       // the total number of rows in empty arrays, such as shape (n, 0)
	// hasUnpairedSurrogate is true if a string in the current pickle contains an unpaired surrogate.
	hasUnpairedSurrogate bool
	err                  error
}

// forEachValue decodes the pickles, and calls `use` with each value. A shallow copy of the value stays valid until the
// next call of forEachValue or resetArena.
func (d *pickleDecoder) forEachValue(pickles []byte, use func(*pyValue) error) error {
	*d = pickleDecoder{unread: pickles, stack: d.stack[:0], markStack: d.markStack[:0], itemArena: d.itemArena[:0]}
	for len(d.unread) > 0 && d.err == nil {
		if op := d.readBytes(1)[0]; op != opStop {
			d.executeOpcode(op)
			continue
		}
		switch {
		case d.pendingGlobalCount != 0:
			d.fail("a class or function can't be used as a value")
		case len(d.stack) != 1:
			d.fail("a pickle ends with %d values", len(d.stack))
		default:
			d.err = use(&d.stack[0])
		}
		d.stack = d.stack[:0]
		d.markStack = d.markStack[:0]
		d.hasUnpairedSurrogate = false
	}
	return d.err
}

// resetArena makes the memory of all decoded values available again, which invalidates these values.
func (d *pickleDecoder) resetArena() { d.itemArena = d.itemArena[:0] }

// unwritableResultError is the error for a result that can't be represented outside Python.
type unwritableResultError struct{ error }

func (d *pickleDecoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = unwritableResultError{fmt.Errorf(format, args...)}
	}
}

// readBytes consumes n bytes of the pickles. It returns zeros if too few are left.
func (d *pickleDecoder) readBytes(n uint64) []byte {
	if n > uint64(len(d.unread)) {
		d.fail("a pickle ends too early")
		d.unread = nil
		return make([]byte, min(n, 8))
	}
	taken := d.unread[:n]
	d.unread = d.unread[n:]
	return taken
}

// readUint reads an unsigned integer of the given width in bytes.
func (d *pickleDecoder) readUint(bytes uint64) uint64 {
	var n [8]byte
	copy(n[:], d.readBytes(bytes))
	return binary.LittleEndian.Uint64(n[:])
}

func (d *pickleDecoder) push(v pyValue) { d.stack = append(d.stack, v) }

// executeOpcode executes one pickle opcode. The comments on the cases give the opcodes' names in Python's pickletools.
func (d *pickleDecoder) executeOpcode(op byte) {
	switch op {
	case 0x80: // PROTO
		d.readBytes(1)
	case 0x95: // FRAME
		d.readBytes(8)
	case '(': // MARK
		d.markStack = append(d.markStack, len(d.stack))
	case 'N': // NONE
		d.push(pyValue{})
	case 0x88: // NEWTRUE
		d.push(pyValue{kind: kindBool, scalarBits: 1})
	case 0x89: // NEWFALSE
		d.push(pyValue{kind: kindBool})
	case ']': // EMPTY_LIST
		d.push(pyValue{kind: kindList})
	case ')': // EMPTY_TUPLE
		d.push(pyValue{kind: kindTuple})
	case 0x8f: // EMPTY_SET
		d.push(pyValue{kind: kindSet})
	case '}': // EMPTY_DICT
		d.push(pyValue{kind: kindDict})
	default:
		if !d.executeStringOpcode(op) && !d.executeNumberOpcode(op) && !d.executeCollectionOpcode(op) {
			d.fail("a pickle has the operation %#x, which no plain value needs", op)
		}
	}
}

func (d *pickleDecoder) executeNumberOpcode(op byte) bool {
	switch op {
	case 'J': // BININT
		d.push(pyValue{kind: kindInt, scalarBits: int64(int32(d.readUint(4)))})
	case 'K': // BININT1
		d.push(pyValue{kind: kindInt, scalarBits: int64(d.readUint(1))})
	case 'M': // BININT2
		d.push(pyValue{kind: kindInt, scalarBits: int64(d.readUint(2))})
	case 0x8a: // LONG1
		d.pushLongInt(d.readBytes(d.readUint(1)))
	case 0x8b: // LONG4
		d.pushLongInt(d.readBytes(d.readUint(4)))
	case 'G': // BINFLOAT
		d.push(pyValue{kind: kindFloat, scalarBits: int64(binary.BigEndian.Uint64(d.readBytes(8)))})
	default:
		return false
	}
	return true
}

// pushLongInt pushes an int that is given in little-endian two's complement.
func (d *pickleDecoder) pushLongInt(little []byte) {
	if len(little) <= 8 {
		var n [8]byte
		copy(n[8-len(little):], little)
		// The bytes are at the high end of the word, so that the shift extends the sign.
		d.push(pyValue{kind: kindInt, scalarBits: int64(binary.LittleEndian.Uint64(n[:])) >> (64 - 8*len(little))})
		return
	}
	bytes := slices.Clone(little)
	slices.Reverse(bytes)
	v := new(big.Int).SetBytes(bytes)
	if bytes[0] >= 0x80 {
		v.Sub(v, new(big.Int).Lsh(big.NewInt(1), uint(8*len(bytes))))
	}
	if v.IsInt64() {
		d.push(pyValue{kind: kindInt, scalarBits: v.Int64()})
	} else {
		d.push(pyValue{kind: kindInt, text: v.Append(nil, 10)})
	}
}

func (d *pickleDecoder) executeStringOpcode(op byte) bool {
	switch op {
	case 0x8c: // SHORT_BINUNICODE
		d.pushString(d.readBytes(d.readUint(1)))
	case 'X': // BINUNICODE
		d.pushString(d.readBytes(d.readUint(4)))
	case 0x8d: // BINUNICODE8
		d.pushString(d.readBytes(d.readUint(8)))
	case 'C': // SHORT_BINBYTES
		d.push(pyValue{kind: kindBytes, text: d.readBytes(d.readUint(1))})
	case 'B': // BINBYTES
		d.push(pyValue{kind: kindBytes, text: d.readBytes(d.readUint(4))})
	case 0x96: // BYTEARRAY8
		d.push(pyValue{kind: kindBytearray, text: d.readBytes(d.readUint(8))})
	case 0x8e: // BINBYTES8
		d.push(pyValue{kind: kindBytes, text: d.readBytes(d.readUint(8))})
	default:
		return false
	}
	return true
}

func (d *pickleDecoder) pushString(text []byte) {
	d.hasUnpairedSurrogate = d.hasUnpairedSurrogate || !utf8.Valid(text)
	d.push(pyValue{kind: kindStr, text: text})
}

// executeCollectionOpcode executes the opcodes that build collections, and the opcodes STACK_GLOBAL and REDUCE.
func (d *pickleDecoder) executeCollectionOpcode(op byte) bool {
	switch op {
	case 'a': // APPEND
		d.popIntoCollection(len(d.stack)-1, kindList)
	case 'e': // APPENDS
		d.popIntoCollection(d.popMark(), kindList)
	case 's': // SETITEM
		d.popIntoCollection(len(d.stack)-2, kindDict)
	case 'u': // SETITEMS
		d.popIntoCollection(d.popMark(), kindDict)
	case 0x90: // ADDITEMS
		d.popIntoCollection(d.popMark(), kindSet)
	case 't': // TUPLE
		d.buildTuple(d.popMark())
	case 0x91: // FROZENSET
		d.buildCollection(d.popMark(), kindFrozenset)
	case 0x85, 0x86, 0x87: // TUPLE1, TUPLE2, TUPLE3
		d.buildTuple(len(d.stack) - int(op-0x84))
	case 0x93: // STACK_GLOBAL: the module and the name stay on the stack, for REDUCE
		d.pendingGlobalCount++
	case 'R': // REDUCE
		d.executeReduceOpcode()
	default:
		return false
	}
	return true
}

// popMark removes the most recent MARK, and returns its index in the stack. It returns -1 if there is no MARK.
func (d *pickleDecoder) popMark() int {
	if len(d.markStack) == 0 {
		return -1
	}
	first := d.markStack[len(d.markStack)-1]
	d.markStack = d.markStack[:len(d.markStack)-1]
	return first
}

// popIntoCollection moves the stack's values, starting at index first, into the collection just below them.
func (d *pickleDecoder) popIntoCollection(first int, k pyKind) {
	hasCollection := first >= 1 && first <= len(d.stack) && d.stack[first-1].kind == k
	hasKeyWithoutValue := k == kindDict && (len(d.stack)-first)%2 != 0
	if !hasCollection || hasKeyWithoutValue {
		d.fail("a class or function can't be used as a value, or the pickle of a collection is malformed")
		return
	}

	into := &d.stack[first-1]
	items := d.stack[first:]
	for i := range items {
		if k == kindDict && i%2 == 0 && items[i].nestingDepth > maxDictKeyDepth {
			d.fail("a key is nested more than %d levels deep", maxDictKeyDepth)
		}
		if items[i].kind == kindArrowStream && k != kindTuple {
			d.fail("a table can't be nested in another value")
		}
		if items[i].kind&(kindSet|kindFrozenset) != 0 {
			items[i].sortSet()
		}
		into.nestingDepth = max(into.nestingDepth, items[i].nestingDepth+1)
	}
	if into.nestingDepth > maxValueDepth {
		d.fail("a value is nested more than %d levels deep", maxValueDepth)
	}

	// Most collections are filled at once, so their items can live in the arena. Clipping the slice makes a later
	// append copy them instead of overwriting a neighbour.
	if into.items == nil {
		d.itemArena = append(d.itemArena, items...)
		into.items = slices.Clip(d.itemArena[len(d.itemArena)-len(items):])
	} else {
		into.items = append(into.items, items...)
	}
	d.stack = d.stack[:first]
}

// taggedTuplePrefix begins the first item of a tagged tuple. results.py sends such a tuple in place of a value such as
// a date or an array.
const taggedTuplePrefix = "\xff:millrace:"

// buildTuple pops the values from index `first` to the top of the stack, and pushes a tuple of them. If the first item
// is a tag (see taggedTuplePrefix), it pushes the value that the tuple encodes instead.
func (d *pickleDecoder) buildTuple(first int) {
	if first < 0 || first+2 > len(d.stack) || !bytes.HasPrefix(d.stack[first].text, []byte(taggedTuplePrefix)) {
		d.buildCollection(first, kindTuple)
		return
	}
	tag := unsafeString(d.stack[first].text[len(taggedTuplePrefix):])
	v, ok := d.decodeTaggedValue(tag, d.stack[first+1:])
	if !ok {
		d.fail("a value of the type %.20q is malformed or too large", tag)
	}
	d.stack = append(d.stack[:first], v)
}

// decodeTaggedValue decodes the value that a tagged tuple encodes (see taggedTuplePrefix). The parts are the tuple's
// items after the tag.
func (d *pickleDecoder) decodeTaggedValue(tag string, parts []pyValue) (v pyValue, ok bool) {
	text := parts[0].text
	last := parts[len(parts)-1]
	switch tag {
	case "array":
		return d.decodeNumpyArray(parts)
	case "arrow":
		return pyValue{kind: kindArrowStream, text: text}, true
	case "decimal":
		return pyValue{kind: kindDecimal, text: text}, json.Valid(text)
	case "uuid":
		return pyValue{kind: kindUUID, text: text}, uuidPattern().Match(text)
	case "delta":
		return pyValue{kind: kindTimedelta, scalarBits: parts[0].scalarBits, nanos: int32(last.scalarBits)}, uint64(last.scalarBits) < 1e9
	case "for": // a substitute for a value of another type; see substitutionMessages
		last.substitution = uint8(parts[0].scalarBits)
		return last, int(last.substitution) < len(substitutionMessages)
	case "date":
		return parseTimeValue(kindDate, "", text, "T00:00:00Z")
	case "time":
		return parseTimeValue(kindTime, "1970-01-01T", text, "Z")
	case "naive":
		return parseTimeValue(kindNaiveDatetime, "", text, "Z")
	case "aware":
		v, ok = parseTimeValue(kindAwareDatetime, "", text, "")
		d.itemArena = append(d.itemArena, last)
		v.items = d.itemArena[len(d.itemArena)-1:]
	}
	return v, ok
}

// parseTimeValue parses the text of a date or time. It first puts the text between `before` and `after`, which supply
// any missing date, time of day or offset.
func parseTimeValue(k pyKind, before string, text []byte, after string) (_ pyValue, ok bool) {
	var buffer [64]byte
	whole := append(append(append(buffer[:0], before...), text...), after...)
	buffer[len(time.DateOnly)] = 'T' // Python separates the date from the time with a space
	t, err := time.Parse(time.RFC3339, unsafeString(whole))
	if err != nil {
		// Try again with seconds in the UTC offset, which some historical time zones have.
		t, err = time.Parse(time.RFC3339+":00", unsafeString(whole))
	}
	v := pyValue{kind: k, text: text}
	v.setTime(t)
	return v, err == nil
}

// buildCollection pops the values from index `first` to the top of the stack, and pushes a collection of kind k that
// holds them.
func (d *pickleDecoder) buildCollection(first int, k pyKind) {
	if first < 0 || first > len(d.stack) {
		d.fail("a pickle makes a tuple of too few values")
		return
	}
	d.stack = slices.Insert(d.stack, first, pyValue{kind: k})
	d.popIntoCollection(first+1, k)
}

// sortSet sorts the items of a finished set, unless they are sorted already. Python's own order differs between
// processes.
func (v *pyValue) sortSet() {
	if v.scalarBits != 0 {
		return
	}
	var left, right []byte
	slices.SortFunc(v.items, func(a, b pyValue) int {
		left, right = a.appendJSON(left[:0]), b.appendJSON(right[:0])
		return bytes.Compare(left, right)
	})
	v.scalarBits = 1
}

// executeReduceOpcode executes REDUCE without calling anything. The stack has a module, a name and a tuple with one
// argument. It replaces all three with that argument, which is already a plain value.
func (d *pickleDecoder) executeReduceOpcode() {
	n := len(d.stack)
	if n < 3 || d.stack[n-1].kind != kindTuple || len(d.stack[n-1].items) != 1 {
		d.fail("a pickle has a REDUCE operation without exactly one argument")
		return
	}
	d.stack = append(d.stack[:n-3], d.stack[n-1].items[0])
	d.pendingGlobalCount--
}

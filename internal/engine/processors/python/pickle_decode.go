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

// maxDepth is how deep values may be nested; Python's own limit is about the same.
const maxDepth = 1000

// maxKeyDepth is how deeply a dict key may be nested. The limit is low because a key becomes a JSON string, and
// each nested dict in the key doubles the number of escapes.
const maxKeyDepth = 6

// decoder reads the pickles of plain values, in protocol 5.
type decoder struct {
	rest  []byte // the unread part of the pickles
	stack []value
	marks []int   // the height of the stack at each mark
	arena []value // holds the items of the collections
	named int     // the number of STACK_GLOBAL names that REDUCE hasn't used yet
	empty int     // the total number of rows in empty arrays, such as shape (n, 0)
	// halfPair is true if a string in the current pickle contains an unpaired surrogate.
	halfPair bool
	err      error
}

// each decodes the pickles, and calls `use` with each value. A shallow copy of the value stays valid until the
// next call of `each` or `reuse`.
func (d *decoder) each(pickles []byte, use func(*value) error) error {
	*d = decoder{rest: pickles, stack: d.stack[:0], marks: d.marks[:0], arena: d.arena[:0]}
	for len(d.rest) > 0 && d.err == nil {
		if op := d.take(1)[0]; op != '.' {
			d.step(op)
			continue
		}
		switch {
		case d.named != 0:
			d.fail("a type is no value")
		case len(d.stack) != 1:
			d.fail("a pickle ends with %d values", len(d.stack))
		default:
			d.err = use(&d.stack[0])
		}
		d.stack = d.stack[:0]
		d.marks = d.marks[:0]
		d.halfPair = false
	}
	return d.err
}

// reuse makes the memory of all decoded values available again, which invalidates these values.
func (d *decoder) reuse() { d.arena = d.arena[:0] }

// unwritable is the error for a result that can't be represented outside Python.
type unwritable struct{ error }

func (d *decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = unwritable{fmt.Errorf(format, args...)}
	}
}

// take consumes n bytes of the pickles. It returns zeros if too few are left.
func (d *decoder) take(n uint64) []byte {
	if n > uint64(len(d.rest)) {
		d.fail("a pickle ends too early")
		d.rest = nil
		return make([]byte, min(n, 8))
	}
	taken := d.rest[:n]
	d.rest = d.rest[n:]
	return taken
}

// size reads an unsigned integer of the given width in bytes.
func (d *decoder) size(bytes uint64) uint64 {
	var n [8]byte
	copy(n[:], d.take(bytes))
	return binary.LittleEndian.Uint64(n[:])
}

func (d *decoder) push(v value) { d.stack = append(d.stack, v) }

// step executes one pickle opcode. The comments on the cases give the opcodes' names in Python's pickletools.
func (d *decoder) step(op byte) {
	switch op {
	case 0x80: // PROTO
		d.take(1)
	case 0x95: // FRAME
		d.take(8)
	case '(': // MARK
		d.marks = append(d.marks, len(d.stack))
	case 'N': // NONE
		d.push(value{})
	case 0x88: // NEWTRUE
		d.push(value{kind: kindBool, n: 1})
	case 0x89: // NEWFALSE
		d.push(value{kind: kindBool})
	case ']': // EMPTY_LIST
		d.push(value{kind: kindList})
	case ')': // EMPTY_TUPLE
		d.push(value{kind: kindTuple})
	case 0x8f: // EMPTY_SET
		d.push(value{kind: kindSet})
	case '}': // EMPTY_DICT
		d.push(value{kind: kindDict})
	default:
		if !d.string(op) && !d.number(op) && !d.collect(op) {
			d.fail("a pickle has the operation %#x, which no plain value needs", op)
		}
	}
}

func (d *decoder) number(op byte) bool {
	switch op {
	case 'J': // BININT
		d.push(value{kind: kindInt, n: int64(int32(d.size(4)))})
	case 'K': // BININT1
		d.push(value{kind: kindInt, n: int64(d.size(1))})
	case 'M': // BININT2
		d.push(value{kind: kindInt, n: int64(d.size(2))})
	case 0x8a: // LONG1
		d.long(d.take(d.size(1)))
	case 0x8b: // LONG4
		d.long(d.take(d.size(4)))
	case 'G': // BINFLOAT
		d.push(value{kind: kindFloat, n: int64(binary.BigEndian.Uint64(d.take(8)))})
	default:
		return false
	}
	return true
}

// long pushes an int that is given in little-endian two's complement.
func (d *decoder) long(little []byte) {
	if len(little) <= 8 {
		var n [8]byte
		copy(n[8-len(little):], little)
		d.push(value{kind: kindInt, n: int64(binary.LittleEndian.Uint64(n[:])) >> (64 - 8*len(little))})
		return
	}
	bytes := slices.Clone(little)
	slices.Reverse(bytes)
	v := new(big.Int).SetBytes(bytes)
	if bytes[0] >= 0x80 {
		v.Sub(v, new(big.Int).Lsh(big.NewInt(1), uint(8*len(bytes))))
	}
	if v.IsInt64() {
		d.push(value{kind: kindInt, n: v.Int64()})
	} else {
		d.push(value{kind: kindInt, text: v.Append(nil, 10)})
	}
}

func (d *decoder) string(op byte) bool {
	switch op {
	case 0x8c: // SHORT_BINUNICODE
		d.str(d.take(d.size(1)))
	case 'X': // BINUNICODE
		d.str(d.take(d.size(4)))
	case 0x8d: // BINUNICODE8
		d.str(d.take(d.size(8)))
	case 'C': // SHORT_BINBYTES
		d.push(value{kind: kindBytes, text: d.take(d.size(1))})
	case 'B': // BINBYTES
		d.push(value{kind: kindBytes, text: d.take(d.size(4))})
	case 0x96: // BYTEARRAY8
		d.push(value{kind: kindBytearray, text: d.take(d.size(8))})
	case 0x8e: // BINBYTES8
		d.push(value{kind: kindBytes, text: d.take(d.size(8))})
	default:
		return false
	}
	return true
}

func (d *decoder) str(text []byte) {
	d.halfPair = d.halfPair || !utf8.Valid(text)
	d.push(value{kind: kindStr, text: text})
}

// collect executes the opcodes that build collections, and the opcodes STACK_GLOBAL and REDUCE.
func (d *decoder) collect(op byte) bool {
	switch op {
	case 'a': // APPEND
		d.fill(len(d.stack)-1, kindList)
	case 'e': // APPENDS
		d.fill(d.mark(), kindList)
	case 's': // SETITEM
		d.fill(len(d.stack)-2, kindDict)
	case 'u': // SETITEMS
		d.fill(d.mark(), kindDict)
	case 0x90: // ADDITEMS
		d.fill(d.mark(), kindSet)
	case 't': // TUPLE
		d.tuple(d.mark())
	case 0x91: // FROZENSET
		d.wrap(d.mark(), kindFrozenset)
	case 0x85, 0x86, 0x87: // TUPLE1, TUPLE2, TUPLE3
		d.tuple(len(d.stack) - int(op-0x84))
	case 0x93: // STACK_GLOBAL: the module and the name stay on the stack, for REDUCE
		d.named++
	case 'R': // REDUCE
		d.reduce()
	default:
		return false
	}
	return true
}

// mark removes the most recent MARK, and returns its index in the stack. It returns -1 if there is no MARK.
func (d *decoder) mark() int {
	if len(d.marks) == 0 {
		return -1
	}
	first := d.marks[len(d.marks)-1]
	d.marks = d.marks[:len(d.marks)-1]
	return first
}

// fill moves the stack's values, starting at index first, into the collection just below them.
func (d *decoder) fill(first int, k kind) {
	if first < 1 || first > len(d.stack) || d.stack[first-1].kind != k || k == kindDict && (len(d.stack)-first)%2 != 0 {
		d.fail("a type is no value, or a pickle fills no collection")
		return
	}
	into := &d.stack[first-1]
	items := d.stack[first:]
	for i := range items {
		if k == kindDict && i%2 == 0 && items[i].depth > maxKeyDepth {
			d.fail("a key is nested more than %d levels deep", maxKeyDepth)
		}
		if items[i].kind == kindArrow && k != kindTuple {
			d.fail("a table is no value")
		}
		if items[i].kind&(kindSet|kindFrozenset) != 0 {
			items[i].sortSet()
		}
		into.depth = max(into.depth, items[i].depth+1)
	}
	if into.depth > maxDepth {
		d.fail("a value is nested more than %d levels deep", maxDepth)
	}
	if into.items == nil {
		d.arena = append(d.arena, items...)
		into.items = slices.Clip(d.arena[len(d.arena)-len(items):])
	} else {
		into.items = append(into.items, items...)
	}
	d.stack = d.stack[:first]
}

// tagPrefix begins the first item of a tagged tuple. results.py sends such a tuple in place of a value such as a
// date or an array.
const tagPrefix = "\xff:millrace:"

// tuple pops the values from index `first` to the top of the stack, and pushes a tuple of them. If the first item
// is a tag (see tagPrefix), it pushes the value that the tuple encodes instead.
func (d *decoder) tuple(first int) {
	if first < 0 || first+2 > len(d.stack) || !bytes.HasPrefix(d.stack[first].text, []byte(tagPrefix)) {
		d.wrap(first, kindTuple)
		return
	}
	tag := asString(d.stack[first].text[len(tagPrefix):])
	v, ok := d.tagged(tag, d.stack[first+1:])
	if !ok {
		d.fail("a value of the type %.20q is malformed or too large", tag)
	}
	d.stack = append(d.stack[:first], v)
}

// tagged decodes the value that a tagged tuple encodes (see tagPrefix). The parts are the tuple's items after the
// tag.
func (d *decoder) tagged(tag string, parts []value) (v value, ok bool) {
	text := parts[0].text
	last := parts[len(parts)-1]
	switch tag {
	case "array":
		return d.arrayOf(parts)
	case "arrow":
		return value{kind: kindArrow, text: text}, true
	case "decimal":
		return value{kind: kindDecimal, text: text}, json.Valid(text)
	case "uuid":
		return value{kind: kindUUID, text: text}, uuidText().Match(text)
	case "delta":
		return value{kind: kindDelta, n: parts[0].n, nanos: int32(last.n)}, uint64(last.n) < 1e9
	case "for":
		last.standIn = uint8(parts[0].n)
		return last, int(last.standIn) < len(standIns)
	case "date":
		return timeOf(kindDate, "", text, "T00:00:00Z")
	case "time":
		return timeOf(kindTime, "1970-01-01T", text, "Z")
	case "naive":
		return timeOf(kindNaive, "", text, "Z")
	case "aware":
		v, ok = timeOf(kindAware, "", text, "")
		d.arena = append(d.arena, last)
		v.items = d.arena[len(d.arena)-1:]
	}
	return v, ok
}

// timeOf parses the text of a date or time. It first puts the text between `before` and `after`, which supply any
// missing date, time of day or offset.
func timeOf(k kind, before string, text []byte, after string) (_ value, ok bool) {
	var buffer [64]byte
	whole := append(append(append(buffer[:0], before...), text...), after...)
	buffer[len(time.DateOnly)] = 'T'
	t, err := time.Parse(time.RFC3339, asString(whole))
	if err != nil {
		// Try again with seconds in the UTC offset, which some historical time zones have.
		t, err = time.Parse(time.RFC3339+":00", asString(whole))
	}
	v := value{kind: k, text: text}
	v.setTime(t)
	return v, err == nil
}

// wrap pops the values from index `first` to the top of the stack, and pushes a collection of kind k that holds
// them.
func (d *decoder) wrap(first int, k kind) {
	if first < 0 || first > len(d.stack) {
		d.fail("a pickle makes a tuple of too few values")
		return
	}
	d.stack = slices.Insert(d.stack, first, value{kind: k})
	d.fill(first+1, k)
}

// sortSet sorts the items of a finished set, unless they are sorted already. Python's own order differs between
// processes.
func (v *value) sortSet() {
	if v.n != 0 {
		return
	}
	var left, right []byte
	slices.SortFunc(v.items, func(a, b value) int {
		left, right = a.appendJSON(left[:0]), b.appendJSON(right[:0])
		return bytes.Compare(left, right)
	})
	v.n = 1
}

// reduce executes REDUCE without calling anything. The stack has a module, a name and a tuple with one argument.
// reduce replaces all three with that argument, which is already a plain value.
func (d *decoder) reduce() {
	n := len(d.stack)
	if n < 3 || d.stack[n-1].kind != kindTuple || len(d.stack[n-1].items) != 1 {
		d.fail("a pickle reduces nothing")
		return
	}
	d.stack = append(d.stack[:n-3], d.stack[n-1].items[0])
	d.named--
}

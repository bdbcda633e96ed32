package reader

import (
	"bytes"
	"encoding/binary"
	"math"
	"math/bits"
)

// jsonLayout is a template: a JSON line with its values removed. Most lines of a file have the same layout, and
// matching a line against it is faster than parsing. A matching line has the same structure and keys as the line
// from which the layout was learned. All other lines, and all bad lines, are left to addJSONLine.
type jsonLayout struct {
	pieces       []jsonPiece // empty if there is no layout
	absent       int         // the number of columns whose key the layout lacks
	hits, misses int         // how many lines of the current batch matched, and how many didn't
}

// jsonPiece is one piece of a layout: up to 16 bytes of fixed text, and a description of the value that follows
// them.
type jsonPiece struct {
	jsonStep
	value pieceValue
	depth int // the nesting depth of the value
}

// pieceValue says what to do with the value after a jsonPiece.
type pieceValue uint8

const (
	noValue pieceValue = iota
	unwantedValue
	textValue   // append the value to a VARCHAR column
	numberValue // append the value to a BIGINT or DOUBLE column
	otherValue
)

// maxLayoutBytes is the length of the longest line from which a layout is learned.
const maxLayoutBytes = 16 << 10

// pays reports whether enough lines of the batch have matched to keep using the layout.
func (l *jsonLayout) pays() bool { return l.misses <= 16+l.hits/2 }

// restart begins a new batch. It drops the layout if too few lines matched it.
func (l *jsonLayout) restart() {
	if !l.pays() {
		l.pieces = l.pieces[:0]
	}
	l.hits = 0
	l.misses = 0
}

// add splits a fixed text into pieces, appends them to the layout, and returns the last piece.
func (l *jsonLayout) add(text []byte) *jsonPiece {
	for {
		l.pieces = append(l.pieces, jsonPiece{})
		piece := &l.pieces[len(l.pieces)-1]
		size := min(len(text), 16)
		piece.setText(text[:size])
		if size == len(text) {
			return piece
		}
		text = text[size:]
	}
}

// learn builds the layout from a valid line. This succeeds only if the line is one object, and each wanted key
// belongs to a single column and matches it exactly, including case. If no column wants a nested object, that
// object's keys become part of the layout's fixed text.
func (l *jsonLayout) learn(fields *jsonObject, line []byte) {
	p := jsonParser{text: line}
	last := 0
	l.absent = len(fields.nodes)
	var object func(at int) int
	object = func(at int) int {
		return p.members(at, func(key []byte, at int) int {
			step := &jsonStep{}
			if p.depth == 1 {
				step, _ = fields.match(key)
			}
			n := step.node
			if n != nil {
				l.absent--
			} else if line[at] == '{' {
				return object(at)
			}
			piece := l.add(line[last:at])
			piece.node = n
			piece.depth = p.depth
			switch {
			case n == nil:
				piece.value = unwantedValue
			case step.inexact || n.twin != nil:
				return failed
			case n.typ == "VARCHAR":
				piece.value = textValue
			case n.short:
				piece.value = numberValue
			default:
				piece.value = otherValue
			}
			last = p.skip(at)
			return last
		})
	}
	if len(line) <= maxLayoutBytes && line[0] == '{' && line[len(line)-1] == '\n' {
		if end := object(0); end != failed && skipSpace(line, end) == len(line) {
			l.add(line[last:])
			return
		}
	}
	l.pieces = l.pieces[:0]
	l.misses++
}

// addMatchingLine adds the next line if it matches the layout and is a valid record, and returns the line's end.
// Otherwise it adds nothing, and returns the constant `failed`.
func (d *Decoder) addMatchingLine(block Block) (end int) {
	s := &d.json
	row := len(d.batch.offsets)
	end = s.addPieces(block.Text, s.start)
	if end == failed || s.misfits != nil || s.layout.absent > 0 && s.pad(s.fields, row, end) == failed {
		d.dropRows(row)
		s.begin(s.start)
		s.layout.misses++
		return failed
	}
	d.batch.offsets = append(d.batch.offsets, block.OffsetOf(s.start))
	s.layout.hits++
	return end
}

// addPieces matches the line at offset `at` against the layout, appends the line's values, and returns its end.
func (s *jsonState) addPieces(text []byte, at int) int {
	s.text = nil
	for i := range s.layout.pieces {
		p := &s.layout.pieces[i]
		if !p.isShortAt(text, at) && !hasAt(text, at, p.text) {
			return failed
		}
		at += len(p.text)
		if p.value == noValue {
			continue
		}
		size := 0
		switch {
		case at > len(text)-len(window{}):
		case p.value == unwantedValue && text[at] == '"':
			if end := plainEnd(text, at+1); end < len(text) && text[end] == '"' {
				size = end + 1 - at
			}
		case p.value == unwantedValue:
			size = usualSize((*window)(text[at:]))
		case p.value == textValue:
			size = p.node.appendShortString((*window)(text[at:]))
		case p.value == numberValue:
			size = p.node.appendTinyNumber((*window)(text[at:]))
		}
		at += size
		if size > 0 {
			continue
		}
		// Limit the parser to this line, because a value must not extend into the next line.
		if s.text == nil {
			s.text = text[:at+max(bytes.IndexByte(text[at:], '\n'), 0)]
		}
		s.depth = p.depth
		if p.node == nil {
			at = s.skip(at)
		} else {
			at = s.value(p.node, at)
		}
		if at == failed {
			break
		}
	}
	return at
}

// window is the text at the start of a value. Its fixed size lets the compiler omit most bounds checks.
type window [32]byte

// word returns the eight bytes at offset `at`, as a little-endian number.
func (w *window) word(at int) uint64 { return binary.LittleEndian.Uint64(w[at : at+8]) }

// endsNumber reports whether the byte at offset `at` is a comma or a closing brace.
func (w *window) endsNumber(at int) bool { return w[at] == ',' || w[at] == '}' }

// usualSize returns the length in bytes of the value at the start of the window, if that value is true, false,
// null or a simple number. A simple number is unsigned, and has up to 16 digits and 8 decimal places. For other
// values, usualSize returns 0.
func usualSize(w *window) int {
	x := w.word(0)
	size := leadingDigits(x)
	if size == 0 || size > 1 && w[0] == '0' {
		if word := &jsonWords[w[0]]; x&word.mask == word.text {
			return word.size
		}
		return 0
	}
	if size == 8 {
		size += leadingDigits(w.word(8))
	}
	if w[size] == '.' && w[size+1]-'0' <= 9 {
		size += 1 + leadingDigits(w.word(size+1))
	}
	if !w.endsNumber(size) {
		return 0
	}
	return size
}

// appendShortString is the fast path for a VARCHAR column. It handles strings of up to 16 ASCII characters without
// escapes, and returns the string's length including the quotes. For other values, it appends nothing and returns
// 0.
func (b *builder) appendShortString(w *window) int {
	x := w.word(1)
	y := w.word(9)
	n := bits.TrailingZeros64(specialBytes(x)|x&(ones<<7)) / 8
	n += n / 8 * (bits.TrailingZeros64(specialBytes(y)|y&(ones<<7)) / 8)
	used := len(b.data)
	if w[0] != '"' || w[n+1] != '"' || used+16 > cap(b.data) {
		return 0
	}
	*(*[16]byte)(b.data[used : used+16]) = [16]byte(w[1:])
	b.data = b.data[:used+n]
	b.endRow(used + n)
	return n + 2
}

// appendTinyNumber appends an unsigned number of up to eight bytes to a BIGINT or DOUBLE, and returns
// its size. It returns 0 for other values.
func (b *builder) appendTinyNumber(w *window) int {
	x := w.word(0)
	whole := leadingDigits(x)
	digits := whole
	size := whole
	if b.kind == kindFloat && w[whole] == '.' && w[whole+1]-'0' <= 9 {
		before := uint64(1)<<(8*whole&63) - 1
		x = x&before | x>>8&^before // remove the decimal point
		digits = leadingDigits(x)
		size = digits + 1
	}
	if whole == 0 || whole > 1 && w[0] == '0' || !w.endsNumber(size) {
		return 0
	}
	x = joinDigits((x ^ ones*'0') << ((8 - digits) * 8 & 63))
	if b.kind == kindFloat {
		x = math.Float64bits(float64(int64(x)) / float64(int64(powersOfTen[(digits-whole)&7])))
	}
	b.data = binary.LittleEndian.AppendUint64(b.data, x)
	b.rows++
	return size
}

// jsonWords maps the first byte of true, false and null to the whole word, as a little-endian number. All other
// entries have the size 0. A table lookup avoids a branch, which would be mispredicted for random booleans.
var jsonWords = [256]struct {
	text, mask uint64
	size       int
}{'t': {0x65757274, 1<<32 - 1, 4}, 'f': {0x65736c6166, 1<<40 - 1, 5}, 'n': {0x6c6c756e, 1<<32 - 1, 4}}

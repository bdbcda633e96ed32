package reader

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"
	"sync"
)

// wordBytes is the number of text bytes that one word covers, with one bit per byte.
const wordBytes = 64

// word holds the bit masks for 64 bytes of CSV text, with one bit per byte in each mask. The assembly code depends
// on its layout.
type word struct {
	separators uint64 // delimiters and newlines
	newlines   uint64
	quotes     uint64
}

// masks is the structural index of a CSV text, after Langdale and Lemire, "Parsing Gigabytes
// of JSON per Second" (2019).
type masks struct {
	words   []word
	quoted  bool // the text has a quote
	doubled bool // a field has a quote in its value
	ascii   bool // the text has only ASCII
	open    bool // the text ends inside quotes
}

// index computes the masks that mark the separators outside quotes. It returns false if the text needs the slower
// scanCSV. That is the case for comments, escapes, and quotes in the middle of a field.
func (m *masks) index(d *Dialect, text []byte) bool {
	if len(d.Delimiter) != 1 || d.hasComments(text) || d.CarriageReturn && bytes.HasSuffix(text, newline) {
		return false
	}
	whole := len(text) / wordBytes
	m.words = slices.Grow(m.words[:0], whole+1)[:whole+1]
	var tail [wordBytes]byte
	copy(tail[:], text[whole*wordBytes:])
	quoted, high := classify(text[:whole*wordBytes], d.Delimiter[0], d.Newline(), d.Quote, m.words)
	_, tailHigh := classify(tail[:], d.Delimiter[0], d.Newline(), d.Quote, m.words[whole:])
	m.cut(len(text))
	m.quoted = d.Quote != 0 && (quoted || m.words[whole].quotes != 0)
	m.ascii = !high && !tailHigh
	m.doubled = false
	if !m.quoted {
		return true
	}
	if int64(len(text)) > d.MaxRecord || d.escapes() && bytes.IndexByte(text, d.Escape) >= 0 {
		return false
	}
	return m.dropQuoted(text)
}

// cut truncates the masks to the first size bytes. The cut must lie outside quotes.
func (m *masks) cut(size int) {
	m.words = m.words[:size/wordBytes+1]
	m.open = false
	end := &m.words[size/wordBytes]
	used := uint64(1)<<(size%wordBytes) - 1
	*end = word{end.separators & used, end.newlines & used, end.quotes & used}
}

func (d *Dialect) hasComments(text []byte) bool {
	return d.Comment != 0 && (d.IsComment(text) || bytes.Contains(text, []byte{d.Newline(), d.Comment}))
}

// dropQuoted clears the bits of separators that lie inside quotes. It returns false if it finds a quote that
// neither opens a field, closes a field, nor is doubled.
func (m *masks) dropQuoted(text []byte) bool {
	var inside, afterClose uint64 // the quoting state at the end of the previous word
	afterSeparator := uint64(1)
	doubled := uint64(0)
	for i := range m.words {
		w := &m.words[i]
		// Compute the prefix XOR of the quote bits. It sets all bits from each opening quote up to its closing
		// quote.
		in := w.quotes ^ w.quotes<<1
		in ^= in << 2
		in ^= in << 4
		in ^= in << 8
		in ^= in << 16
		in ^= in<<32 ^ inside
		w.separators &^= in
		w.newlines &^= in
		opens := w.quotes & in
		closes := w.quotes &^ in
		afterClose |= closes << 1
		doubled |= opens & afterClose
		if opens&^(w.separators<<1|afterSeparator|afterClose) != 0 {
			return false
		}
		for stray := afterClose &^ (w.separators | w.quotes); stray != 0; stray &= stray - 1 {
			at := i*wordBytes + bits.TrailingZeros64(stray)
			if rest := text[at:]; len(rest) > 0 && (rest[0] != '\r' || len(rest) > 1 && rest[1] != '\n') {
				return false
			}
		}
		inside = uint64(int64(in) >> 63)
		afterClose = closes >> 63
		afterSeparator = w.separators >> 63
	}
	m.open = inside != 0
	m.doubled = doubled != 0
	return true
}

// places appends the offsets of the separators to the first list, and the offsets of the newlines to the second.
func (m *masks) places(separators, newlines []uint32) ([]uint32, []uint32) {
	// Process this many words at a time, so that the lists need little spare capacity.
	const strip = 64
	for at := 0; at < len(m.words); at += strip {
		words := m.words[at:min(at+strip, len(m.words))]
		separators = slices.Grow(separators, (strip+1)*wordBytes)
		newlines = slices.Grow(newlines, (strip+1)*wordBytes)
		separators, newlines = appendPlaces(words, uint32(at*wordBytes), separators, newlines)
	}
	return separators, newlines
}

// appendPlacesPlain is the portable implementation of masks.places. The base argument is the offset in the text at
// which the first word begins.
func appendPlacesPlain(words []word, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	for _, w := range words {
		for rest := w.separators; rest != 0; rest &= rest - 1 {
			separators = append(separators, base+uint32(bits.TrailingZeros64(rest)))
		}
		for rest := w.newlines; rest != 0; rest &= rest - 1 {
			newlines = append(newlines, base+uint32(bits.TrailingZeros64(rest)))
		}
		base += wordBytes
	}
	return separators, newlines
}

var spareMasks = sync.Pool{New: func() any { return new(masks) }}

// wholeByMasks is a fast version of Whole that uses bit masks. If masks.index can't handle the text, it reports no
// records.
func (d *Dialect) wholeByMasks(text []byte) (size, records int, m *masks) {
	m = spareMasks.Get().(*masks)
	if !m.index(d, text) {
		spareMasks.Put(m)
		return 0, 0, nil
	}
	for i, w := range m.words {
		if w.newlines != 0 {
			size = i*wordBytes + bits.Len64(w.newlines)
			records += bits.OnesCount64(w.newlines)
		}
	}
	return size, records, m
}

// ones has a one in each of its eight bytes.
const ones = 0x0101010101010101

// classifyPlain computes the masks for a text, one word for each 64 bytes. It processes eight bytes at a time. It
// reports whether the text has quotes, and whether it has non-ASCII bytes.
func classifyPlain(text []byte, delimiter, newline, quote byte, words []word) (quoted, high bool) {
	var quotes, all uint64
	d := ones * uint64(delimiter)
	n := ones * uint64(newline)
	q := ones * uint64(quote)
	for i := range len(text) / wordBytes {
		var w word
		chunk := (*[wordBytes]byte)(text[i*wordBytes:])
		for at := 0; at <= wordBytes-8; at += 8 {
			x := binary.LittleEndian.Uint64(chunk[at:])
			all |= x
			w.separators |= packBits(zeroBytes(x^d)) << at
			w.newlines |= packBits(zeroBytes(x^n)) << at
			w.quotes |= packBits(zeroBytes(x^q)) << at
		}
		w.separators |= w.newlines
		words[i], quotes = w, quotes|w.quotes
	}
	return quotes != 0, all&(ones<<7) != 0
}

// zeroBytes sets the top bit of each byte of x that is zero, and no other bit.
func zeroBytes(x uint64) uint64 { return ^((x&(ones*0x7f) + ones*0x7f) | x | ones*0x7f) }

// packBits packs the top bit of each of the eight bytes of x into the low eight bits of the result.
func packBits(x uint64) uint64 { return x >> 7 * 0x0102040810204080 >> 56 }

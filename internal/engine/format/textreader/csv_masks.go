package textreader

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"
	"sync"
)

// This file finds the separators of a CSV text without a branch for each byte. The structural index has one bit per
// byte of text, in three masks. After the separators inside quotes have been cleared, it looks like this:
//
//	text        a,"b,c",d\n
//	quotes      0010001000
//	separators  0100000101
//	newlines    0000000001
//
// The first byte corresponds to the lowest bit, so shifting a mask left selects the bytes that follow. The functions
// whose names end in Generic have faster equivalents in assembly, which must produce the same results.

// bytesPerMaskWord is the number of text bytes that one word covers, with one bit per byte.
const bytesPerMaskWord = 64

// maskWord holds the bit masks for 64 bytes of CSV text, with one bit per byte in each mask. The assembly code depends
// on its layout.
type maskWord struct {
	separators uint64 // delimiters and newlines
	newlines   uint64
	quotes     uint64
}

// csvStructuralIndex is the structural index of a CSV text, after Langdale and Lemire, "Parsing Gigabytes
// of JSON per Second" (2019).
type csvStructuralIndex struct {
	maskWords        []maskWord
	hasQuotes        bool // the text has a quote
	hasDoubledQuotes bool // a field has a quote in its value
	isASCII          bool // the text has only ASCII
	endsInsideQuotes bool // the text ends inside quotes
}

// tryBuild computes the masks that mark the separators outside quotes. It returns false if the text needs the slower
// scanCSVRecord. That is the case for comments, escapes, and quotes in the middle of a field.
func (idx *csvStructuralIndex) tryBuild(d *Dialect, text []byte) bool {
	if len(d.Delimiter) != 1 || d.hasComments(text) || d.LinesEndInCR && bytes.HasSuffix(text, newline) {
		return false
	}

	// Classify the last, partial word from a padded copy. It exists even if it is empty.
	fullWords := len(text) / bytesPerMaskWord
	idx.maskWords = slices.Grow(idx.maskWords[:0], fullWords+1)[:fullWords+1]
	var tail [bytesPerMaskWord]byte
	copy(tail[:], text[fullWords*bytesPerMaskWord:])
	quoted, high := classifyBytes(text[:fullWords*bytesPerMaskWord], d.Delimiter[0], d.Newline(), d.Quote, idx.maskWords)
	_, tailHigh := classifyBytes(tail[:], d.Delimiter[0], d.Newline(), d.Quote, idx.maskWords[fullWords:])
	idx.truncate(len(text))

	idx.hasQuotes = d.Quote != 0 && (quoted || idx.maskWords[fullWords].quotes != 0)
	idx.isASCII = !high && !tailHigh
	idx.hasDoubledQuotes = false
	if !idx.hasQuotes {
		return true
	}

	// Only scanCSVRecord interprets escapes, and limits a quoted field to MaxRecordBytes.
	if int64(len(text)) > d.MaxRecordBytes || d.hasDistinctEscapeChar() && bytes.IndexByte(text, d.Escape) >= 0 {
		return false
	}
	return idx.clearQuotedSeparators(text)
}

// truncate shortens the masks to the first size bytes. The cut must lie outside quotes.
func (idx *csvStructuralIndex) truncate(size int) {
	idx.maskWords = idx.maskWords[:size/bytesPerMaskWord+1]
	idx.endsInsideQuotes = false
	end := &idx.maskWords[size/bytesPerMaskWord]
	used := uint64(1)<<(size%bytesPerMaskWord) - 1
	*end = maskWord{end.separators & used, end.newlines & used, end.quotes & used}
}

func (d *Dialect) hasComments(text []byte) bool {
	return d.Comment != 0 && (d.IsComment(text) || bytes.Contains(text, []byte{d.Newline(), d.Comment}))
}

// clearQuotedSeparators clears the bits of separators that lie inside quotes. It returns false if it finds a quote that
// neither opens a field, closes a field, nor is doubled.
func (idx *csvStructuralIndex) clearQuotedSeparators(text []byte) bool {
	var inside, afterClose uint64 // the quoting state at the end of the previous word
	afterSeparator := uint64(1)
	doubled := uint64(0)
	for i := range idx.maskWords {
		w := &idx.maskWords[i]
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

		// A doubled quote looks like a closing quote that is directly followed by an opening quote.
		opens := w.quotes & in
		closes := w.quotes &^ in
		afterClose |= closes << 1
		doubled |= opens & afterClose

		// An opening quote must follow a separator or a closing quote.
		if opens&^(w.separators<<1|afterSeparator|afterClose) != 0 {
			return false
		}

		// A closing quote must be followed by a separator, a quote, a carriage return that ends the line, or nothing.
		for stray := afterClose &^ (w.separators | w.quotes); stray != 0; stray &= stray - 1 {
			at := i*bytesPerMaskWord + bits.TrailingZeros64(stray)
			if rest := text[at:]; len(rest) > 0 && (rest[0] != '\r' || len(rest) > 1 && rest[1] != '\n') {
				return false
			}
		}

		// Carry the state of the last byte into the next word.
		inside = uint64(int64(in) >> 63)
		afterClose = closes >> 63
		afterSeparator = w.separators >> 63
	}

	idx.endsInsideQuotes = inside != 0
	idx.hasDoubledQuotes = doubled != 0
	return true
}

// appendSeparatorOffsets appends the offsets of the separators to the first list, and the offsets of the newlines to
// the second.
func (idx *csvStructuralIndex) appendSeparatorOffsets(separators, newlines []uint32) ([]uint32, []uint32) {
	// Process this many words at a time, so that the lists need little spare capacity.
	const strip = 64
	for at := 0; at < len(idx.maskWords); at += strip {
		words := idx.maskWords[at:min(at+strip, len(idx.maskWords))]
		separators = slices.Grow(separators, (strip+1)*bytesPerMaskWord)
		newlines = slices.Grow(newlines, (strip+1)*bytesPerMaskWord)
		separators, newlines = appendBitOffsets(words, uint32(at*bytesPerMaskWord), separators, newlines)
	}
	return separators, newlines
}

// appendBitOffsetsGeneric is the portable implementation of csvStructuralIndex.appendSeparatorOffsets. The base
// argument is the offset in the text at which the first word begins.
func appendBitOffsetsGeneric(words []maskWord, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	for _, w := range words {
		for rest := w.separators; rest != 0; rest &= rest - 1 {
			separators = append(separators, base+uint32(bits.TrailingZeros64(rest)))
		}
		for rest := w.newlines; rest != 0; rest &= rest - 1 {
			newlines = append(newlines, base+uint32(bits.TrailingZeros64(rest)))
		}
		base += bytesPerMaskWord
	}
	return separators, newlines
}

var structuralIndexPool = sync.Pool{New: func() any { return new(csvStructuralIndex) }}

// completeRecordsByIndex is a fast version of CompleteRecords that uses bit masks, and also returns the index. If
// csvStructuralIndex.tryBuild can't handle the text, it reports no records.
func (d *Dialect) completeRecordsByIndex(text []byte) (size, records int, index *csvStructuralIndex) {
	index = structuralIndexPool.Get().(*csvStructuralIndex)
	if !index.tryBuild(d, text) {
		structuralIndexPool.Put(index)
		return 0, 0, nil
	}

	for i, w := range index.maskWords {
		if w.newlines != 0 {
			size = i*bytesPerMaskWord + bits.Len64(w.newlines)
			records += bits.OnesCount64(w.newlines)
		}
	}
	return size, records, index
}

// swarLowBits has a one in each of its eight bytes, so multiplying it by a byte repeats that byte eight times. SWAR
// ("SIMD within a register") means processing all bytes of a uint64 at once.
const swarLowBits = 0x0101010101010101

// classifyBytesGeneric computes the masks for a text, one word for each 64 bytes. It processes eight bytes at a time.
// It reports whether the text has quotes, and whether it has non-ASCII bytes.
func classifyBytesGeneric(text []byte, delimiter, newline, quote byte, words []maskWord) (quoted, high bool) {
	var quotes, all uint64
	d := swarLowBits * uint64(delimiter)
	n := swarLowBits * uint64(newline)
	q := swarLowBits * uint64(quote)

	for i := range len(text) / bytesPerMaskWord {
		var w maskWord
		chunk := (*[bytesPerMaskWord]byte)(text[i*bytesPerMaskWord:])
		for at := 0; at <= bytesPerMaskWord-8; at += 8 {
			x := binary.LittleEndian.Uint64(chunk[at:])
			all |= x
			w.separators |= swarPackHighBits(swarZeroBytes(x^d)) << at
			w.newlines |= swarPackHighBits(swarZeroBytes(x^n)) << at
			w.quotes |= swarPackHighBits(swarZeroBytes(x^q)) << at
		}
		w.separators |= w.newlines
		words[i], quotes = w, quotes|w.quotes
	}
	return quotes != 0, all&(swarLowBits<<7) != 0
}

// swarZeroBytes sets the top bit of each byte of x that is zero, and no other bit.
func swarZeroBytes(x uint64) uint64 {
	return ^((x&(swarLowBits*0x7f) + swarLowBits*0x7f) | x | swarLowBits*0x7f)
}

// swarPackHighBits packs the top bit of each of the eight bytes of x into the low eight bits of the result.
func swarPackHighBits(x uint64) uint64 { return x >> 7 * 0x0102040810204080 >> 56 }

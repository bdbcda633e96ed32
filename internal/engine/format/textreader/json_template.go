package textreader

import (
	"bytes"
	"encoding/binary"
	"math"
	"math/bits"
)

// This file is the fastest path for JSON lines. Most lines of a file differ only in their values, so the decoder learns
// a template from one valid line. For {"id":7,"tag":"x"} the segments are:
//
//	`{"id":`   followed by a number
//	`,"tag":`  followed by a string
//	"}\n"      followed by no value
//
// A later line is decoded by comparing the fixed texts and parsing only the values between them. If anything differs,
// the line is rolled back and passed to the full parser, so the template never changes a result.

// jsonLineTemplate is a JSON line with its values removed. A matching line has the same structure and keys as the line
// from which the template was learned. All other lines, and all bad lines, are left to addJSONLine.
type jsonLineTemplate struct {
	segments                     []templateSegment // empty if there is no template
	missingColumnCount           int               // the number of columns whose key the template lacks
	matchedLines, unmatchedLines int               // how many lines of the current batch matched, and how many didn't
}

// templateSegment is up to 16 bytes of a template's fixed text, and a description of the value that follows them.
type templateSegment struct {
	jsonKeyPrefix
	valueAction  segmentValueAction
	nestingDepth int // the nesting depth of the value
}

// segmentValueAction says what to do with the value after a templateSegment.
type segmentValueAction uint8

const (
	actionNoValue segmentValueAction = iota
	actionSkipValue
	actionAppendText   // append the value to a VARCHAR column
	actionAppendNumber // append the value to a BIGINT or DOUBLE column
	actionAppendOther
)

// maxTemplateLineBytes is the length of the longest line from which a template is learned.
const maxTemplateLineBytes = 16 << 10

// hasGoodMatchRate reports whether enough lines of the batch have matched to keep using the template. Roughly two lines
// must match for each that doesn't, after an allowance of 16 misses.
func (t *jsonLineTemplate) hasGoodMatchRate() bool { return t.unmatchedLines <= 16+t.matchedLines/2 }

// resetForNewBatch begins a new batch. It drops the template if too few lines matched it.
func (t *jsonLineTemplate) resetForNewBatch() {
	if !t.hasGoodMatchRate() {
		t.segments = t.segments[:0]
	}
	t.matchedLines = 0
	t.unmatchedLines = 0
}

// appendFixedText splits a fixed text into segments, appends them to the template, and returns the last segment.
func (t *jsonLineTemplate) appendFixedText(text []byte) *templateSegment {
	for {
		t.segments = append(t.segments, templateSegment{})
		segment := &t.segments[len(t.segments)-1]
		size := min(len(text), 16)
		segment.setText(text[:size])
		if size == len(text) {
			return segment
		}
		text = text[size:]
	}
}

// learnFromLine builds the template from a valid line. This succeeds only if the line is one object, and each wanted
// key belongs to a single column and matches it exactly, including case. If no column wants a nested object, that
// object's keys become part of the template's fixed text.
func (t *jsonLineTemplate) learnFromLine(fields *jsonKeyRouter, line []byte) {
	p := jsonParser{text: line}
	lastValueEnd := 0
	t.missingColumnCount = len(fields.fieldNodes)

	var learnObject func(at int) int
	learnObject = func(at int) int {
		return p.visitMembers(at, func(key []byte, at int) int {
			prefix := &jsonKeyPrefix{}
			if p.depth == 1 {
				prefix, _ = fields.resolveKey(key)
			}
			n := prefix.valueNode
			if n != nil {
				t.missingColumnCount--
			} else if line[at] == '{' {
				return learnObject(at)
			}

			segment := t.appendFixedText(line[lastValueEnd:at])
			segment.valueNode = n
			segment.nestingDepth = p.depth
			switch {
			case n == nil:
				segment.valueAction = actionSkipValue
			case prefix.differsInCase || n.nextWithSameKey != nil:
				return failedOffset
			case n.sqlType == "VARCHAR" && !n.awaitsType:
				segment.valueAction = actionAppendText
			case n.isBigintOrDouble:
				segment.valueAction = actionAppendNumber
			default:
				segment.valueAction = actionAppendOther
			}
			lastValueEnd = p.skipValue(at)
			return lastValueEnd
		})
	}

	// The newline must be part of the last segment, so that a match always ends at the end of a line.
	if len(line) <= maxTemplateLineBytes && line[0] == '{' && line[len(line)-1] == '\n' {
		if end := learnObject(0); end != failedOffset && skipSpace(line, end) == len(line) {
			t.appendFixedText(line[lastValueEnd:])
			return
		}
	}
	t.segments = t.segments[:0]
	t.unmatchedLines++
}

// tryAddTemplateLine adds the next line if it matches the template and is a valid record, and returns the line's end.
// Otherwise it adds nothing, and returns failedOffset.
func (d *Decoder) tryAddTemplateLine(block Block) (end int) {
	s := &d.json
	row := len(d.batch.rowOffsets)
	end = s.appendByTemplate(block.Text, s.recordStart)
	if end == failedOffset || s.mismatches != nil ||
		s.lineTemplate.missingColumnCount > 0 && s.padMissingFields(s.rootObject, row, end) == failedOffset {
		d.truncateBatch(row)
		s.beginRecord(s.recordStart)
		s.lineTemplate.unmatchedLines++
		return failedOffset
	}

	d.batch.rowOffsets = append(d.batch.rowOffsets, block.FileOffset(s.recordStart))
	s.lineTemplate.matchedLines++
	return end
}

// appendByTemplate matches the line at offset `at` against the template, appends the line's values, and returns its
// end.
func (s *jsonState) appendByTemplate(text []byte, at int) int {
	s.text = nil
	for i := range s.lineTemplate.segments {
		segment := &s.lineTemplate.segments[i]
		if !segment.matchesFastAt(text, at) && !hasPrefixAt(text, at, segment.text) {
			return failedOffset
		}
		at += len(segment.text)

		if segment.valueAction == actionNoValue {
			continue
		}

		// Try a fast path for the value. It leaves size at 0 if it doesn't apply.
		size := 0
		switch {
		case at > len(text)-len(valueLookahead{}): // too close to the end of the text
		case segment.valueAction == actionSkipValue && text[at] == '"':
			if end := indexQuoteOrEscape(text, at+1); end < len(text) && text[end] == '"' {
				size = end + 1 - at
			}
		case segment.valueAction == actionSkipValue:
			size = simpleLiteralLength((*valueLookahead)(text[at:]))
		case segment.valueAction == actionAppendText:
			size = segment.valueNode.appendShortString((*valueLookahead)(text[at:]))
		case segment.valueAction == actionAppendNumber:
			size = segment.valueNode.appendTinyNumber((*valueLookahead)(text[at:]))
		}
		at += size
		if size > 0 {
			continue
		}

		// Fall back to the full parser for this value. Limit it to this line, because a value must not extend into the
		// next line.
		if s.text == nil {
			s.text = text[:at+max(bytes.IndexByte(text[at:], '\n'), 0)]
		}
		s.depth = segment.nestingDepth
		if segment.valueNode == nil {
			at = s.skipValue(at)
		} else {
			at = s.appendValue(segment.valueNode, at)
		}
		if at == failedOffset {
			break
		}
	}
	return at
}

// valueLookahead is the text at the start of a value. Its fixed size lets the compiler omit most bounds checks.
type valueLookahead [32]byte

// uint64At returns the eight bytes at offset `at`, as a little-endian number.
func (w *valueLookahead) uint64At(at int) uint64 { return binary.LittleEndian.Uint64(w[at : at+8]) }

// isCommaOrBraceAt reports whether the byte at offset `at` is a comma or a closing brace.
func (w *valueLookahead) isCommaOrBraceAt(at int) bool { return w[at] == ',' || w[at] == '}' }

// simpleLiteralLength returns the length in bytes of the value at the start of w, if that value is true, false,
// null or a simple number. A simple number is unsigned, and has up to 16 digits and 8 decimal places. For other
// values, simpleLiteralLength returns 0.
func simpleLiteralLength(w *valueLookahead) int {
	x := w.uint64At(0)
	size := swarCountLeadingDigits(x)
	if size == 0 || size > 1 && w[0] == '0' {
		if word := &jsonKeywordsByFirstByte[w[0]]; x&word.mask == word.text {
			return word.size
		}
		return 0
	}

	if size == 8 {
		size += swarCountLeadingDigits(w.uint64At(8))
	}
	if w[size] == '.' && w[size+1]-'0' <= 9 {
		size += 1 + swarCountLeadingDigits(w.uint64At(size+1))
	}
	if !w.isCommaOrBraceAt(size) {
		return 0
	}
	return size
}

// appendShortString is the fast path for a VARCHAR column. It handles strings of up to 16 ASCII characters without
// escapes, and returns the string's length including the quotes. For other values, it appends nothing and returns
// 0.
func (b *columnBuilder) appendShortString(w *valueLookahead) int {
	// Find the first quote, escape or non-ASCII byte. n/8 is 1 only if there is none in x, and then y counts too.
	x := w.uint64At(1)
	y := w.uint64At(9)
	n := bits.TrailingZeros64(swarQuoteOrEscapeBytes(x)|x&(swarLowBits<<7)) / 8
	n += n / 8 * (bits.TrailingZeros64(swarQuoteOrEscapeBytes(y)|y&(swarLowBits<<7)) / 8)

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
func (b *columnBuilder) appendTinyNumber(w *valueLookahead) int {
	x := w.uint64At(0)
	whole := swarCountLeadingDigits(x)
	digits := whole
	size := whole
	if b.kind == kindFloat && w[whole] == '.' && w[whole+1]-'0' <= 9 {
		before := uint64(1)<<(8*whole&63) - 1
		x = x&before | x>>8&^before // remove the decimal point
		digits = swarCountLeadingDigits(x)
		size = digits + 1
	}

	// The number must have a digit, no leading zero, and end within the bytes that were examined.
	if whole == 0 || whole > 1 && w[0] == '0' || !w.isCommaOrBraceAt(size) {
		return 0
	}

	x = swarDigitsToInt((x ^ swarLowBits*'0') << ((8 - digits) * 8 & 63))
	if b.kind == kindFloat {
		x = math.Float64bits(float64(int64(x)) / float64(int64(powersOfTen[(digits-whole)&7])))
	}
	b.data = binary.LittleEndian.AppendUint64(b.data, x)
	b.rowCount++
	return size
}

// jsonKeywordsByFirstByte maps the first byte of true, false and null to the whole word, as a little-endian number. All
// other entries have the size 0. A table lookup avoids a branch, which would be mispredicted for random booleans.
var jsonKeywordsByFirstByte = [256]struct {
	text, mask uint64
	size       int
}{'t': {0x65757274, 1<<32 - 1, 4}, 'f': {0x65736c6166, 1<<40 - 1, 5}, 'n': {0x6c6c756e, 1<<32 - 1, 4}}

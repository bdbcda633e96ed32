package textreader

import "golang.org/x/sys/cpu"

// cpuHasSIMD reports whether the processor has all instructions that this package's assembly code uses.
var cpuHasSIMD = cpu.X86.HasAVX2 && cpu.X86.HasBMI1 && cpu.X86.HasPOPCNT

// classifyBytes is classifyBytesGeneric, with vector instructions if the processor has them.
func classifyBytes(text []byte, delimiter, newline, quote byte, words []maskWord) (quoted, high bool) {
	n := len(text) / bytesPerMaskWord
	if !cpuHasSIMD || n == 0 {
		return classifyBytesGeneric(text, delimiter, newline, quote, words)
	}

	quotes, top := classifyAVX2(&text[0], n, &words[:n][0], delimiter, newline, quote)
	return quotes != 0, top != 0
}

// classifyAVX2 fills n words from 64*n bytes of text. Its results are nonzero if it saw a quote or a non-ASCII byte.
//
//go:noescape
func classifyAVX2(text *byte, n int, words *maskWord, delimiter, newline, quote byte) (quotes, high uint64)

// appendBitOffsets is like appendBitOffsetsGeneric, but uses bit instructions if the processor has them. Both lists
// must have spare capacity for (len(words)+1)*bytesPerMaskWord entries.
func appendBitOffsets(words []maskWord, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	if !cpuHasSIMD || len(words) == 0 {
		return appendBitOffsetsGeneric(words, base, separators, newlines)
	}

	s := len(separators)
	n := len(newlines)
	capacity := (len(words) + 1) * bytesPerMaskWord
	s += placesBMI(&words[0].separators, len(words), &separators[s : s+capacity][0], base)
	n += placesBMI(&words[0].newlines, len(words), &newlines[n : n+capacity][0], base)
	return separators[:s], newlines[:n]
}

// placesBMI writes the text offset of each set bit to places, and returns the number of offsets. It reads n words,
// and in each word only the field to which mask points.
//
//go:noescape
func placesBMI(mask *uint64, n int, places *uint32, base uint32) int

// parseTinyNumbers is like parseTinyNumbersGeneric, but uses vector instructions if the processor has them. In that
// case it may leave the last cells unconverted, and overwrite values beyond the converted ones.
func parseTinyNumbers(values []uint64, rows []csvRowSpan, ends []uint32, text []byte, float bool) int {
	n := len(values) &^ 3 // the assembly code converts four cells at a time
	// Drop the rows whose 8-byte load would pass the end of the text. Checking the last row is enough, because
	// cells are in order.
	for n > 0 && int(ends[rows[n-1].fieldEndsIndex+1])+8 > len(text) {
		n -= 4
	}

	if !cpuHasSIMD || n == 0 {
		return parseTinyNumbersGeneric(values, rows, ends, text, float)
	}
	return tinyNumbersAVX2(&values[0], n, &rows[0], &ends[0], &text[0], float)
}

// tinyNumbersAVX2 converts up to n cells, where n is a multiple of four, and returns how many it has converted.
//
//go:noescape
func tinyNumbersAVX2(values *uint64, n int, rows *csvRowSpan, ends *uint32, text *byte, float bool) int

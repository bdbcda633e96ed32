//go:build !amd64

package textreader

// Processors other than amd64 have no assembly code, so they use the portable implementations.

func classifyBytes(text []byte, delimiter, newline, quote byte, words []maskWord) (quoted, high bool) {
	return classifyBytesGeneric(text, delimiter, newline, quote, words)
}

func appendBitOffsets(words []maskWord, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	return appendBitOffsetsGeneric(words, base, separators, newlines)
}

func parseTinyNumbers(values []uint64, rows []csvRowSpan, ends []uint32, text []byte, float bool) int {
	return parseTinyNumbersGeneric(values, rows, ends, text, float)
}

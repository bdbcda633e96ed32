//go:build !amd64

package reader

func classify(text []byte, delimiter, newline, quote byte, words []word) (quoted, high bool) {
	return classifyPlain(text, delimiter, newline, quote, words)
}

func appendPlaces(words []word, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	return appendPlacesPlain(words, base, separators, newlines)
}

func tinyNumbers(values []uint64, rows []row, ends []uint32, text []byte, float bool) int {
	return tinyNumbersPlain(values, rows, ends, text, float)
}

package reader

import "golang.org/x/sys/cpu"

var vectors = cpu.X86.HasAVX2 && cpu.X86.HasBMI1 && cpu.X86.HasPOPCNT

// classify is classifyPlain, with vector instructions if the processor has them.
func classify(text []byte, delimiter, newline, quote byte, words []word) (quoted, high bool) {
	n := len(text) / wordBytes
	if !vectors || n == 0 {
		return classifyPlain(text, delimiter, newline, quote, words)
	}
	quotes, top := classifyAVX2(&text[0], n, &words[:n][0], delimiter, newline, quote)
	return quotes != 0, top != 0
}

//go:noescape
func classifyAVX2(text *byte, n int, words *word, delimiter, newline, quote byte) (quotes, high uint64)

// appendPlaces is like appendPlacesPlain, but uses bit instructions if the processor has them. Both lists must
// have spare capacity for (len(words)+1)*wordBytes entries.
func appendPlaces(words []word, base uint32, separators, newlines []uint32) ([]uint32, []uint32) {
	if !vectors || len(words) == 0 {
		return appendPlacesPlain(words, base, separators, newlines)
	}
	s := len(separators)
	n := len(newlines)
	room := (len(words) + 1) * wordBytes
	s += placesBMI(&words[0].separators, len(words), &separators[s : s+room][0], base)
	n += placesBMI(&words[0].newlines, len(words), &newlines[n : n+room][0], base)
	return separators[:s], newlines[:n]
}

// placesBMI writes the text offset of each set bit to places, and returns the number of offsets. It reads n words,
// and in each word only the field to which mask points.
//
//go:noescape
func placesBMI(mask *uint64, n int, places *uint32, base uint32) int

// tinyNumbers is like tinyNumbersPlain, but uses vector instructions if the processor has them. In that case it
// may leave the last cells unconverted, and overwrite values beyond the converted ones.
func tinyNumbers(values []uint64, rows []row, ends []uint32, text []byte, float bool) int {
	n := len(values) &^ 3
	// Drop the rows whose 8-byte load would pass the end of the text. Checking the last row is enough, because
	// cells are in order.
	for n > 0 && int(ends[rows[n-1].first+1])+8 > len(text) {
		n -= 4
	}
	if !vectors || n == 0 {
		return tinyNumbersPlain(values, rows, ends, text, float)
	}
	return tinyNumbersAVX2(&values[0], n, &rows[0], &ends[0], &text[0], float)
}

//go:noescape
func tinyNumbersAVX2(values *uint64, n int, rows *row, ends *uint32, text *byte, float bool) int

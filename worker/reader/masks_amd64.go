package reader

import "golang.org/x/sys/cpu"

// classify is classifyPlain, with vector instructions if the processor has them.
func classify(text []byte, delimiter, newline, quote byte, words []word) (quoted, high bool) {
	n := len(text) / wordBytes
	if !cpu.X86.HasAVX2 || n == 0 {
		return classifyPlain(text, delimiter, newline, quote, words)
	}
	quotes, top := classifyAVX2(&text[0], n, &words[:n][0], delimiter, newline, quote)
	return quotes != 0, top != 0
}

//go:noescape
func classifyAVX2(text *byte, n int, words *word, delimiter, newline, quote byte) (quotes, high uint64)

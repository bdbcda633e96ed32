//go:build !amd64

package reader

func classify(text []byte, delimiter, newline, quote byte, words []word) (quoted, high bool) {
	return classifyPlain(text, delimiter, newline, quote, words)
}

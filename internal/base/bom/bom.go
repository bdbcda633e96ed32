// Package bom removes the byte order mark of UTF-8, which some editors and spreadsheets write at the start of a file.
// Code that opens a text calls it once, so that parsers need not expect a mark.
package bom

// UTF8 is the byte order mark of UTF-8.
const UTF8 = "\xef\xbb\xbf"

// Trim returns a text without the mark at its start.
func Trim[Text ~string | ~[]byte](text Text) Text {
	if len(text) >= len(UTF8) && string(text[:len(UTF8)]) == UTF8 {
		return text[len(UTF8):]
	}
	return text
}

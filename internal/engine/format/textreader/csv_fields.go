package textreader

import (
	"bytes"
	"errors"
	"strings"
)

// This file is the general CSV parser, which handles every dialect and defines where the fields and records of a
// malformed text end. The faster csvStructuralIndex must agree with it wherever it applies.
//
// A bad quote should cost only one record. For example, in the two lines
//
//	1,"abc
//	2,"def"
//
// the quote before def seems to close the first field, but text follows it. The parser concludes that the first line
// has an unclosed quote, ends that record at its newline, and reads the second line normally.

// The ways in which a CSV record can break the rules for quotes.
var (
	// ErrUnclosedQuote is the error for a quote that is not closed within MaxRecordBytes bytes. It also applies if the
	// supposed closing quote is a stray quote on a later line. The record then ends at the next newline, so that
	// it doesn't swallow other records.
	ErrUnclosedQuote = errors.New("a quoted value has no end")
	// ErrStrayQuote is the error for text after a closing quote. The rest of the field is read as if it were
	// unquoted.
	ErrStrayQuote = errors.New("a quoted value has an unescaped quote in it")
)

// SplitFields returns the values of a CSV record. It returns the values even if the error is ErrStrayQuote.
func (d *Dialect) SplitFields(record []byte) (values []string, err error) {
	_, err = d.scanCSVRecord(record, true, func(raw []byte, quoted bool) {
		if quoted {
			raw = d.unescape(nil, raw)
		}
		values = append(values, string(raw))
	})
	return values, err
}

// scanCSVRecord returns the length of the first record of text, as FirstRecordEnd does, or -1 if more text is needed.
// If visitField is not nil, it is called with the text of each field, without the enclosing quotes.
func (d *Dialect) scanCSVRecord(text []byte, last bool, visitField func(raw []byte, quoted bool)) (size int, quoteErr error) {
	if d.IsComment(text) {
		return d.lineEnd(text, 0, last), nil
	}

	contentEnd := 0 // where the line's content ends
	// searchedUpTo avoids repeated searches for a closing quote in a lenient dialect. An earlier search found none
	// before this offset.
	searchedUpTo := 0
	for at := d.indentLength(text); ; {
		// If the field is quoted, advance to the byte after its closing quote.
		start := at
		open := d.findOpeningQuote(text, at)
		closing := -1
		if open >= 0 {
			closing = d.findClosingQuote(text, open)
			if closing < 0 {
				if !last && int64(len(text)-open) <= d.MaxRecordBytes {
					return -1, nil
				}
				return d.lineEnd(text, open, last), ErrUnclosedQuote
			}
			at = closing + 1
		}

		// Find the end of the line for the first field, and again whenever a quoted field has spanned lines.
		if at >= size {
			size = d.lineEnd(text, at, last)
			if size < 0 {
				return -1, nil
			}
			contentEnd = at + len(TrimLineEnd(text[at:size]))
		}

		// Only spaces may lie between a closing quote and the delimiter. Any other text makes it a stray quote.
		end, next := d.fieldEnd(text[:max(contentEnd, at)], at)
		if stray := closing; stray >= 0 && at < end && len(bytes.TrimLeft(text[at:end], " ")) > 0 {
			closing = -1
			if !d.Lenient {
				quoteErr = ErrStrayQuote
			} else if at >= searchedUpTo {
				closing, end, next = d.lenientFieldEnd(text[:contentEnd], at)
				if closing < 0 {
					searchedUpTo = contentEnd
				}
			}
			if first := d.lineEnd(text[:stray], open, false); first >= 0 && (closing < 0 || d.endsAtFieldBoundary(text[:stray])) {
				// The supposed closing quote belongs to a later record, so this record has an unclosed quote.
				return first, ErrUnclosedQuote
			}
		}

		if visitField != nil && closing >= 0 {
			visitField(text[open+1:closing], true)
		} else if visitField != nil {
			visitField(text[start:end], false)
		}
		at = next
		if at < 0 {
			return size, quoteErr
		}
	}
}

// indentLength returns where a record's first field begins.
func (d *Dialect) indentLength(text []byte) int {
	if d.Delimiter != WhitespaceDelimiter {
		return 0
	}
	return len(text) - len(bytes.TrimLeft(text, " \t"))
}

// findOpeningQuote returns the offset of the opening quote of the field that begins at text[at]. Spaces may precede
// the quote. It returns -1 if the field is not quoted.
func (d *Dialect) findOpeningQuote(text []byte, at int) int {
	for at < len(text) && text[at] == ' ' && d.Delimiter[0] != ' ' {
		at++
	}
	if d.Quote != 0 && at < len(text) && text[at] == d.Quote {
		return at
	}
	return -1
}

// findClosingQuote returns the offset of the quote that matches the opening quote at text[open]. It returns -1 if
// there is none within MaxRecordBytes bytes.
func (d *Dialect) findClosingQuote(text []byte, open int) int {
	limit := open + 1 + int(min(int64(len(text)-open-1), d.MaxRecordBytes))
	for at := open + 1; at < limit; at++ {
		if !d.hasDistinctEscapeChar() {
			i := bytes.IndexByte(text[at:limit], d.Quote)
			if i < 0 {
				break
			}
			at += i
		}
		if d.startsEscapeSequence(text, at) {
			at++
		} else if text[at] == d.Quote {
			return at
		}
	}
	return -1
}

// CountUnescapedQuotes counts the quotes that are not part of an escape sequence, in text that begins inside quotes.
func (d *Dialect) CountUnescapedQuotes(text []byte) (count int) {
	for at := 0; at < len(text); at++ {
		if d.startsEscapeSequence(text, at) {
			at++
		} else if text[at] == d.Quote {
			count++
		}
	}
	return count
}

// hasDistinctEscapeChar reports whether the dialect has an escape other than the quote.
func (d *Dialect) hasDistinctEscapeChar() bool { return d.Escape != 0 && d.Escape != d.Quote }

// startsEscapeSequence reports whether text[at], inside quotes, makes the next byte literal. The fast path has the same
// rule for doubled quotes, in csvStructuralIndex.clearQuotedSeparators.
func (d *Dialect) startsEscapeSequence(text []byte, at int) bool {
	if at+1 == len(text) {
		return false
	}
	c := text[at]
	next := text[at+1]
	return c == d.Quote && next == d.Quote || d.hasDistinctEscapeChar() && c == d.Escape && (next == d.Quote || next == d.Escape)
}

// fieldEnd returns where the unquoted text at line[at] ends, and where the next field begins. The second result is
// -1 if there is no next field.
func (d *Dialect) fieldEnd(line []byte, at int) (end, next int) {
	rest := line[at:]
	if d.Delimiter != WhitespaceDelimiter {
		i := strings.Index(unsafeString(rest), d.Delimiter)
		if i < 0 {
			return len(line), -1
		}
		return at + i, at + i + len(d.Delimiter)
	}

	i := bytes.IndexAny(rest, " \t")
	if i < 0 {
		return len(line), -1
	}

	rest = bytes.TrimLeft(rest[i:], " \t")
	if len(rest) == 0 {
		return at + i, -1
	}
	return at + i, len(line) - len(rest)
}

// lenientFieldEnd is like fieldEnd, for a field that contains a stray quote. It looks on the same line for the first
// quote that is followed by the end of a field, and ends the field there. If there is no such quote, closing is
// -1, and the field is treated as unquoted.
func (d *Dialect) lenientFieldEnd(line []byte, from int) (closing, end, next int) {
	for at := from; at >= 0; at = next {
		end, next = d.fieldEnd(line, at)
		if end > at && line[end-1] == d.Quote {
			return end - 1, end, next
		}
	}
	end, next = d.fieldEnd(line, from)
	return -1, end, next
}

// endsAtFieldBoundary reports whether text ends with a delimiter or a newline, so that a new field could begin after
// it.
func (d *Dialect) endsAtFieldBoundary(text []byte) bool {
	c := text[len(text)-1]
	return c == d.Newline() || strings.HasSuffix(unsafeString(text), d.Delimiter) ||
		d.Delimiter == WhitespaceDelimiter && (c == ' ' || c == '\t')
}

// unescape removes the escapes from raw, the text between a field's quotes, and appends the result to a buffer.
func (d *Dialect) unescape(to, raw []byte) []byte {
	if !d.hasDistinctEscapeChar() && bytes.IndexByte(raw, d.Quote) < 0 {
		return append(to, raw...)
	}

	for at := 0; at < len(raw); at++ {
		if d.startsEscapeSequence(raw, at) {
			at++
		}
		to = append(to, raw[at])
	}
	return to
}

// AppendRecord appends a CSV record with these values, and its line end.
func (d *Dialect) AppendRecord(to []byte, values []string) []byte {
	delimiter := d.Delimiter
	if delimiter == WhitespaceDelimiter {
		delimiter = " "
	}
	for i, value := range values {
		if i > 0 {
			to = append(to, delimiter...)
		}
		to = d.appendField(to, value)
	}
	return append(to, d.Newline())
}

// appendField appends a value, in quotes if it contains a special character. With WhitespaceDelimiter, an empty value
// needs quotes too, because it would otherwise vanish between its neighbours.
func (d *Dialect) appendField(to []byte, value string) []byte {
	special := d.Delimiter + "\r\n" + string([]byte{d.Quote, d.Comment})
	if d.Delimiter == WhitespaceDelimiter {
		special = " \t" + special[len(WhitespaceDelimiter):]
	}
	if d.Quote == 0 || !strings.ContainsAny(value, special) && (value != "" || d.Delimiter != WhitespaceDelimiter) {
		return append(to, value...)
	}

	escape := d.Quote
	if d.hasDistinctEscapeChar() {
		escape = d.Escape
	}
	to = append(to, d.Quote)
	for _, c := range []byte(value) {
		if c == d.Quote || c == escape {
			to = append(to, escape)
		}
		to = append(to, c)
	}
	return append(to, d.Quote)
}

// HasUnclosedQuote reports whether a record has an unclosed quote.
func (d *Dialect) HasUnclosedQuote(record []byte) bool {
	if !d.hasQuote(record) {
		return false
	}
	_, quoteErr := d.scanCSVRecord(record, true, nil)
	return quoteErr == ErrUnclosedQuote
}

// Package view turns protobuf messages about jobs, plans and workers into text: tables and reports for
// people, and JSON for programs. It decides the wording and the layout, and replaces control characters
// in untrusted text. It writes to the caller's io.Writer and does no other I/O.
package view

import (
	"fmt"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/millrace/millrace/internal/contract/note"
)

// FormatInt formats a number with thousands separators: 1,234,567.
func FormatInt(n int64) string { return humanize.Comma(n) }

// FormatCount formats a number with its noun: 1 batch, 2 batches.
func FormatCount(n int64, one, many string) string { return english.Plural(int(n), one, many) }

// FormatBytes formats a number of bytes in decimal units: 84.1 MB.
func FormatBytes(n int64) string {
	return formatWithUnits(float64(n), "B", "kB", "MB", "GB", "TB", "PB")
}

// FormatCompact formats a number in a few characters: 2.3M.
func FormatCompact(v float64) string {
	return strings.ReplaceAll(formatWithUnits(v, "", "k", "M", "G", "T"), " ", "")
}

// formatWithUnits formats v in the largest unit that fits. Each unit is 1,000 times the previous one.
func formatWithUnits(v float64, units ...string) string {
	i := 0
	for v >= 1000 && i < len(units)-1 {
		v /= 1000
		i++
	}
	digits := 0
	if i > 0 && v < 100 {
		digits = 1
	}
	return strings.TrimRight(fmt.Sprintf("%.*f %s", digits, v, units[i]), " ")
}

// FormatDuration formats a duration with about three significant digits: 1.25s.
func FormatDuration(d time.Duration) string {
	switch {
	case d >= time.Minute:
		d = d.Round(time.Second)
	case d >= time.Second:
		d = d.Round(10 * time.Millisecond)
	case d >= time.Millisecond:
		d = d.Round(100 * time.Microsecond)
	default:
		d = d.Round(100 * time.Nanosecond)
	}
	return d.String()
}

// Sanitize makes one line of untrusted text safe to print. It replaces control characters with question
// marks, so that the text can't manipulate a terminal.
func Sanitize(text string) string { return strings.Map(sanitizeRune, text) }

// SanitizeLines is like Sanitize, but keeps newlines and tabs.
func SanitizeLines(text string) string {
	return strings.Map(func(r rune) rune {
		if r == '\n' || r == '\t' {
			return r
		}
		return sanitizeRune(r)
	}, strings.ReplaceAll(text, "\r\n", "\n"))
}

// SanitizeError is like SanitizeLines. An error may quote a user's text, so it also indents any later line that would
// look like another message from Millrace.
func SanitizeError(text string) string {
	return strings.ReplaceAll(SanitizeLines(text), "\nmillrace:", note.LineBreak+"millrace:")
}

// SanitizeNote is like Sanitize, but keeps the line breaks between a note's remedies.
func SanitizeNote(text string) string {
	lines := strings.Split(text, note.LineBreak)
	for i, line := range lines {
		lines[i] = Sanitize(line)
	}
	return strings.Join(lines, note.LineBreak)
}

func sanitizeRune(r rune) rune {
	if unicode.IsGraphic(r) {
		return r
	}
	return '?'
}

// Truncate is like Sanitize, and also shortens the text to the given width, in characters.
func Truncate(text string, width int) string {
	text = Sanitize(text)
	if utf8.RuneCountInString(text) <= width {
		return text
	}
	return string([]rune(text)[:width-1]) + "…"
}

// Indent puts a prefix before each line of a text.
func Indent(text, prefix string) string {
	return prefix + strings.ReplaceAll(strings.TrimRight(text, "\n"), "\n", "\n"+prefix)
}

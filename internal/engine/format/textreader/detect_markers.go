package textreader

import (
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// A marker is a text that stands where a number or a time is missing, such as N/A. Detection leaves markers out when it
// guesses a type, and a column that has them beside numbers or times is doubtful.

// maxMarkers limits Doubt.Markers.
const maxMarkers = 16

// spreadsheetErrorPattern matches what spreadsheets write for a formula that has failed, in any language, such as #N/B,
// #¡DIV/0! and Err:502.
var spreadsheetErrorPattern = regexp.MustCompile(`^(#[¡¿]?\p{Lu}[\p{Lu}/_. ]+(/0)?[!?]?|(Err|Fehler) ?:\d{3})$`)

// missingValueAbbreviations are markers in addition to commonNullSpellings. They are in lower case and without spaces.
var missingValueAbbreviations = []string{"k.a.", "k.a", "n.a", "n.d.", "n/d", "n.v.", "n.v.t.", "н/д"}

// IsMarker reports whether a text commonly stands for a missing or invalid number, as N/A, #DIV/0! and a dash do.
func IsMarker(text string) bool {
	const maxAbbreviationBytes = 8
	text = strings.TrimSpace(text)
	isContent := func(c rune) bool { return !unicode.IsPunct(c) && c != '−' }
	switch {
	case !strings.ContainsFunc(text, isContent), LooksLikeNull(text):
		return true
	case strings.ContainsAny(text, "#:"):
		return spreadsheetErrorPattern.MatchString(text)
	}
	return len(text) <= maxAbbreviationBytes && slices.Contains(missingValueAbbreviations, strings.ToLower(strings.ReplaceAll(text, " ", "")))
}

// addMarker adds a marker to a list, unless the list has it or is full.
func addMarker(markers []string, marker []byte) []string {
	if len(markers) == maxMarkers || slices.Contains(markers, unsafeString(marker)) {
		return markers
	}
	return append(markers, string(marker))
}

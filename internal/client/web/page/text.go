package page

import (
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/client/view"
)

// missingValueText stands for a missing value.
const missingValueText = "–"

// limitScale scales the length limits of a page's texts. It is a percentage of the default limits.
type limitScale int

func (ls limitScale) apply(limit int) int { return limit * int(ls) / 100 }

// truncate shortens a text by cutting off its end. The limit is in bytes, after HTML escaping.
func (ls limitScale) truncate(limit int, text string) string {
	// Cut the text roughly first, so that a huge text isn't sanitized in full. A rune has at most 4 bytes.
	runes := []rune(view.SanitizeLines(text[:min(len(text), 4*limit)]))
	if n := ls.countFittingRunes(limit, runes); n < len(runes) {
		return string(runes[:n]) + "…"
	}
	return string(runes)
}

// truncateStart is like truncate, but keeps the end.
func (ls limitScale) truncateStart(limit int, text string) string {
	runes := []rune(view.SanitizeLines(text[max(len(text)-4*limit, 0):]))
	slices.Reverse(runes)
	if n := ls.countFittingRunes(limit, runes); n < len(runes) {
		runes = append(runes[:n], '…')
	}
	slices.Reverse(runes)
	return string(runes)
}

// countFittingRunes returns the number of runes that fit the limit after they are escaped.
func (ls limitScale) countFittingRunes(limit int, runes []rune) int {
	const minBytes = 24
	left := max(ls.apply(limit), minBytes)
	for i, c := range runes {
		if strings.ContainsRune(`<>&'"+`, c) {
			left -= len("&amp;")
		} else {
			left -= utf8.RuneLen(c)
		}
		if left < 0 {
			return i
		}
	}
	return len(runes)
}

func firstN[T any](n int, list []T) []T { return list[:min(n, len(list))] }

// toInt64 converts a template's argument of any integer type to int64.
func toInt64(n any) int64 { return reflect.ValueOf(n).Convert(reflect.TypeFor[int64]()).Int() }

func formatInt(n any) string { return view.FormatInt(toInt64(n)) }

func formatCount(n any, one, many string) string { return view.FormatCount(toInt64(n), one, many) }

// formatCompact formats a measured value in a few characters: 0.25, 7.5, 2.3M.
func formatCompact(v float64) string {
	if v < 10 {
		return strconv.FormatFloat(math.Round(v*1000)/1000, 'g', 2, 64)
	}
	return view.FormatCompact(v)
}

func formatDuration(d *durationpb.Duration) string {
	if d == nil {
		return missingValueText
	}
	return formatSeconds(d.AsDuration().Seconds())
}

// formatSeconds formats a time in at most two units: 40 ms, 2.5 s, 3 min 20 s.
func formatSeconds(s float64) string {
	whole := int64(math.Round(s))
	switch {
	case s <= 0:
		return "0 s"
	case s < 0.9995: // anything longer would be rounded to 1000 ms
		return formatCompact(1000*s) + " ms"
	case whole < 60:
		return formatCompact(s) + " s"
	case whole < 3600:
		return strings.TrimSuffix(fmt.Sprintf("%d min %d s", whole/60, whole%60), " 0 s")
	case whole < 86400:
		return strings.TrimSuffix(fmt.Sprintf("%d h %d min", whole/3600, whole/60%60), " 0 min")
	}
	return strings.TrimSuffix(fmt.Sprintf("%d d %d h", whole/86400, whole/3600%24), " 0 h")
}

// formatRoundedSeconds formats a number of seconds so that it doesn't seem exact.
func formatRoundedSeconds(s int64) string {
	if s >= 60 {
		s = (s + 30) / 60 * 60
	}
	return formatSeconds(float64(max(s, 1)))
}

// capitalize capitalizes a text, unless it starts with a name such as a.csv.
func capitalize(text string) string {
	word, _, _ := strings.Cut(text, " ")
	if word == "" || strings.ContainsFunc(word, func(c rune) bool { return !unicode.IsLetter(c) }) {
		return text
	}
	c, size := utf8.DecodeRuneInString(text)
	return string(unicode.ToUpper(c)) + text[size:]
}

// formatStateName turns the short name of a state into a label, such as "Disk pressure".
func formatStateName(state string) string { return capitalize(strings.ReplaceAll(state, "_", " ")) }

// scaleToLength returns length * part / whole, clamped to the range from 0 to length.
func scaleToLength(part, whole float64, length int) int {
	if share := part / whole; whole > 0 && share > 0 {
		return int(math.Round(min(share, 1) * float64(length)))
	}
	return 0
}

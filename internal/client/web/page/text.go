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

// unknown stands for a missing value.
const unknown = "–"

// room scales the length limits of a page's texts. It is a percentage of the usual limits.
type room int

func (r room) of(usual int) int { return usual * int(r) / 100 }

// clip shortens a text by cutting off its end. The limit is in bytes, after HTML escaping.
func (r room) clip(limit int, text string) string {
	runes := []rune(view.PlainLines(text[:min(len(text), 4*limit)]))
	if n := r.fitting(limit, runes); n < len(runes) {
		return string(runes[:n]) + "…"
	}
	return string(runes)
}

// tail is like clip, but keeps the end.
func (r room) tail(limit int, text string) string {
	runes := []rune(view.PlainLines(text[max(len(text)-4*limit, 0):]))
	slices.Reverse(runes)
	if n := r.fitting(limit, runes); n < len(runes) {
		runes = append(runes[:n], '…')
	}
	slices.Reverse(runes)
	return string(runes)
}

// fitting returns the number of runes that fit the limit after they are escaped.
func (r room) fitting(limit int, runes []rune) int {
	const shortest = 24
	left := max(r.of(limit), shortest)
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

func first[T any](n int, list []T) []T { return list[:min(n, len(list))] }

// integer converts a template's argument of any integer type to int64.
func integer(n any) int64 { return reflect.ValueOf(n).Convert(reflect.TypeFor[int64]()).Int() }

func number(n any) string { return view.Grouped(integer(n)) }

func count(n any, one, many string) string { return view.Count(integer(n), one, many) }

// amount formats a measured value in a few characters: 0.25, 7.5, 2.3M.
func amount(v float64) string {
	if v < 10 {
		return strconv.FormatFloat(math.Round(v*1000)/1000, 'g', 2, 64)
	}
	return view.Compact(v)
}

func duration(d *durationpb.Duration) string {
	if d == nil {
		return unknown
	}
	return seconds(d.AsDuration().Seconds())
}

// seconds formats a time in at most two units: 40 ms, 2.5 s, 3 min 20 s.
func seconds(s float64) string {
	whole := int64(math.Round(s))
	switch {
	case s <= 0:
		return "0 s"
	case s < 0.9995:
		return amount(1000*s) + " ms"
	case whole < 60:
		return amount(s) + " s"
	case whole < 3600:
		return strings.TrimSuffix(fmt.Sprintf("%d min %d s", whole/60, whole%60), " 0 s")
	case whole < 86400:
		return strings.TrimSuffix(fmt.Sprintf("%d h %d min", whole/3600, whole/60%60), " 0 min")
	}
	return strings.TrimSuffix(fmt.Sprintf("%d d %d h", whole/86400, whole/3600%24), " 0 h")
}

// roughly formats a number of seconds so that it doesn't seem exact.
func roughly(s int64) string {
	if s >= 60 {
		s = (s + 30) / 60 * 60
	}
	return seconds(float64(max(s, 1)))
}

// capital capitalizes a text, unless it starts with a name such as a.csv.
func capital(text string) string {
	word, _, _ := strings.Cut(text, " ")
	if word == "" || strings.ContainsFunc(word, func(c rune) bool { return !unicode.IsLetter(c) }) {
		return text
	}
	c, size := utf8.DecodeRuneInString(text)
	return string(unicode.ToUpper(c)) + text[size:]
}

// stateName turns the short name of a state into a label, such as "Disk pressure".
func stateName(state string) string { return capital(strings.ReplaceAll(state, "_", " ")) }

// scale returns length * part / whole, clamped to the range from 0 to length.
func scale(part, whole float64, length int) int {
	if share := part / whole; whole > 0 && share > 0 {
		return int(math.Round(min(share, 1) * float64(length)))
	}
	return 0
}

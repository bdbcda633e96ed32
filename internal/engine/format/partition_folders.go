package format

import (
	"iter"
	"math/big"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file converts partition values to folder names for writers, and folder names back to values for readers.

// hiveNullValue stands for a NULL value in the name of a partition folder.
const hiveNullValue = "__HIVE_DEFAULT_PARTITION__"

// isNullPartitionValue reports whether the value in a folder's name, still escaped, stands for NULL.
func isNullPartitionValue(value string) bool {
	return value == hiveNullValue || sqlname.Equal(value, "NULL")
}

// AppendPartitionFolder appends the name of the partition folder for a value, such as country=AT. Like DuckDB, it
// escapes the value as in a URL. But it leaves printable non-ASCII characters unescaped, because Spark decodes each
// escaped byte as a separate character. If readers would mistake the text for NULL, it also escapes the first byte.
func AppendPartitionFolder(to []byte, column string, value []byte, null bool) []byte {
	to = append(append(to, column...), '=')
	if null {
		return append(to, hiveNullValue...)
	}

	spellsNull := isNullPartitionValue(string(value))
	for i := 0; i < len(value); {
		c := value[i]
		r, size := utf8.DecodeRune(value[i:])
		isSafe := isURLUnreserved(c) || size > 1 && unicode.IsGraphic(r)
		if beginsNull := spellsNull && i == 0; isSafe && !beginsNull {
			to = append(to, value[i:i+size]...)
			i += size
			continue
		}
		const hex = "0123456789ABCDEF"
		to = append(to, '%', hex[c>>4], hex[c&15])
		i++
	}
	return to
}

func isURLUnreserved(c byte) bool {
	isLetter := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z'
	isDigit := '0' <= c && c <= '9'
	return isLetter || isDigit || strings.IndexByte("-_.~", c) >= 0
}

// ParsePartitionFolders yields the column name and the escaped value of each partition folder (such as country=AT) in a
// path. It starts with the innermost folder.
func ParsePartitionFolders(folders string) iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for rest := folders; strings.Contains(rest, "="); {
			slash := strings.LastIndexByte(rest, '/')
			name, value, found := strings.Cut(rest[slash+1:], "=")
			isPartition := found && name != "" && !strings.Contains(value, "=")
			if isPartition && !yield(name, value) {
				return
			}
			rest = rest[:max(slash, 0)]
		}
	}
}

// UnescapePartitionValue unescapes the value in a partition folder's name. It returns false if the value stands for
// NULL.
func UnescapePartitionValue(escaped string) (string, bool) {
	if isNullPartitionValue(escaped) {
		return "", false
	}
	if text, err := url.PathUnescape(escaped); err == nil {
		return text, true
	}
	return escaped, true
}

// PartitionValueKind is the kind of value that a text represents.
type PartitionValueKind int

// The kinds of values.
const (
	NullValue PartitionValueKind = iota
	TextValue
	NumberValue
	TimeValue
	BoolValue
)

// PartitionValue is a partition value in a form that doesn't depend on its spelling: 1 equals 1.0, and a date equals
// midnight of that day. A number with a leading zero counts as text.
type PartitionValue struct {
	Kind          PartitionValueKind
	canonicalText string
}

// ParsePartitionValue returns the value in a folder's name. A time without an offset is interpreted in the given zone.
func ParsePartitionValue(escaped string, zone *time.Location) PartitionValue {
	if text, ok := UnescapePartitionValue(escaped); ok {
		return canonicalizeValue(text, zone)
	}
	return PartitionValue{Kind: NullValue}
}

var numberPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d{1,3})?$`) })

// canonicalizeValue determines the kind of an unescaped value, and gives it the one spelling that all equal values
// share. Numbers become exact fractions, and times are converted to UTC.
func canonicalizeValue(text string, zone *time.Location) PartitionValue {
	switch lower := sqlname.FoldCase(text); lower {
	case "true", "false":
		return PartitionValue{BoolValue, lower}
	case "nan", "inf", "-inf", "infinity", "-infinity":
		return PartitionValue{NumberValue, strings.TrimSuffix(lower, "inity")}
	}

	if numberPattern().MatchString(text) {
		number, _ := new(big.Rat).SetString(text) // can't fail: the syntax was checked
		return PartitionValue{NumberValue, number.RatString()}
	}

	// Try a time with an offset, and then one without.
	spaced := strings.Replace(text, "T", " ", 1)
	for _, offset := range []string{"Z07:00", "Z07", "Z0700"} {
		if t, err := time.Parse(time.DateTime+offset, spaced); err == nil {
			return PartitionValue{TimeValue, t.UTC().String()}
		}
	}
	for _, layout := range []string{time.DateOnly, time.DateTime, "2006-01-02 15:04", time.TimeOnly} {
		clock, err := time.Parse(layout, spaced)
		if err != nil {
			continue
		}
		// A local time that daylight saving skips would parse as a different time, so it gets a spelling of its own.
		if t, _ := time.ParseInLocation(layout, spaced, zone); t.Format(time.DateTime) == clock.Format(time.DateTime) {
			return PartitionValue{TimeValue, t.UTC().String()}
		}
		return PartitionValue{TimeValue, "skipped by the zone: " + clock.String()}
	}
	return PartitionValue{TextValue, text}
}

// OverriddenColumnSuffix is appended to the name of a file's own column if a folder's name supplies the values instead.
const OverriddenColumnSuffix = " (in the file)"

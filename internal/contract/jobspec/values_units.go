package jobspec

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// day is the longest unit of a duration.
const day = 24 * time.Hour

// ParseDuration parses a duration of a job file or flag, such as "1m30s", "250ms" or "2d". A
// day is 24 hours.
func ParseDuration(s string) (time.Duration, error) {
	// time.ParseDuration has no unit for days, so they are split off first.
	days, rest, found := strings.Cut(s, "d")
	if !found {
		d, err := time.ParseDuration(s)
		return d, durationError(s, err)
	}

	n, err := strconv.ParseFloat(days, 64)
	if err != nil || !(math.Abs(n*float64(day)) < math.MaxInt64) { // negated, so that NaN is rejected too
		return 0, durationError(s, errors.New("not a number of days"))
	}
	total := time.Duration(n * float64(day))
	if rest == "" {
		return total, nil
	}

	d, err := time.ParseDuration(rest)
	if err != nil || d < 0 || total+d < total { // the last case is an overflow
		return 0, durationError(s, errors.New("not a duration"))
	}
	return total + d, nil
}

const durationHint = "a duration such as 5s, 1m30s, 250ms or 2d"

// durationError replaces a parser's error by one that shows the valid syntax. It returns nil if err is nil.
func durationError(s string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s is not %s", strconv.Quote(s), durationHint)
}

// FormatDuration formats a duration in the syntax of ParseDuration. It omits trailing units that are zero, as in
// "1h30m".
func FormatDuration(d time.Duration) string {
	if d != 0 && d%day == 0 {
		return fmt.Sprintf("%dd", d/day)
	}

	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}

func durationFromNanos(nanos float64) time.Duration {
	if nanos >= math.MaxInt64 {
		return math.MaxInt64
	}
	return time.Duration(nanos)
}

// byteUnits are the units of sizes, in lower case. A single letter is a power of 1,024, as in Slurm and Docker. "b"
// is last, because it is a suffix of others.
var byteUnits = [...]struct {
	name string
	size float64
}{
	{"kib", 1 << 10}, {"mib", 1 << 20}, {"gib", 1 << 30}, {"tib", 1 << 40},
	{"ki", 1 << 10}, {"mi", 1 << 20}, {"gi", 1 << 30}, {"ti", 1 << 40},
	{"k", 1 << 10}, {"m", 1 << 20}, {"g", 1 << 30}, {"t", 1 << 40},
	{"kb", 1e3}, {"mb", 1e6}, {"gb", 1e9}, {"tb", 1e12},
	{"b", 1},
}

const byteSizeHint = "a size such as 64MiB, 1.5GB or a whole number of bytes"

// ParseBytes parses a size such as "64MiB" or "64M" (powers of 1,024), "1.5GB" (powers of 1,000) or
// "4096".
func ParseBytes(s string) (int64, error) {
	number := strings.ToLower(strings.TrimSpace(s))
	unit := 1.0
	for _, u := range byteUnits {
		if rest, ok := strings.CutSuffix(number, u.name); ok {
			number = strings.TrimSpace(rest)
			unit = u.size
			break
		}
	}

	// Parse a plain number of bytes as an integer, because a float64 would round a large one.
	if n, err := strconv.ParseInt(number, 10, 64); err == nil && unit == 1 {
		return n, nil
	}

	n, err := strconv.ParseFloat(number, 64)
	size := math.Round(n * unit)
	hasFractionalBytes := unit == 1 && size != n
	fitsInt64 := math.Abs(size) < math.MaxInt64
	if err != nil || !isDecimalNumber(number) || hasFractionalBytes || !fitsInt64 {
		return 0, fmt.Errorf("%s is not %s", strconv.Quote(s), byteSizeHint)
	}
	return int64(size), nil
}

// isDecimalNumber reports whether s is a plain decimal number. ParseFloat would also accept forms such as hexadecimal
// and infinity.
func isDecimalNumber(s string) bool {
	return s != "" && strings.Trim(s, "0123456789.-") == ""
}

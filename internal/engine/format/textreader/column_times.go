package textreader

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file parses dates, times of day and timestamps in two steps. A parser first produces a parsedTime, which is the
// wall-clock time and the UTC offset as they are written. appendTime then converts it to the column's time zone and
// unit, and refuses the value if the column's type can't represent it.
//
// The fixed-width forms YYYY-MM-DD and HH:MM:SS have fast paths that check eight bytes at once. Other variants of ISO
// 8601 are read with a timeScanner, and user-specified formats by parseStrptime.

const secondsPerDay = 24 * 60 * 60

// parsedTime is a date, a time of day or a timestamp, as it is written.
type parsedTime struct {
	wallSeconds      int64 // wall-clock seconds since 1970, or since midnight for a time of day
	nanos            int32
	utcOffsetSeconds int32 // in seconds east of UTC
	hasZone          bool  // the text has a UTC offset or a zone
	hasTimeOfDay     bool  // the text has a time of day
	infinitySign     int8  // 1 for infinity, -1 for -infinity, otherwise 0
}

// appendTime appends a date, a time of day or a timestamp.
func (b *columnBuilder) appendTime(text []byte) bool {
	// Fast path for a DATE, which is the only time type of four bytes.
	if len(text) == 10 && b.bytesPerValue == 4 && b.column.TimeFormat == "" {
		if days, ok := parseYYYYMMDD(text); ok {
			b.appendFixedWidth(uint64(days))
			return true
		}
	}

	switch t := b.field.Type.(type) {
	case *arrow.Time64Type:
		parsed, ok := parseTimeOfDay(text, b.column.TimeFormat)
		return ok && b.appendTimeInUnit(parsed, t.Unit)
	case *arrow.TimestampType:
		parsed, ok := parseDateOrTimestamp(text, b.column.TimeFormat)
		if !ok || b.hasZoneMismatch(parsed) {
			return false
		}
		if zone := b.options.TimeZone; zone != nil && t.TimeZone != "" && !parsed.hasZone {
			parsed.utcOffsetSeconds = utcOffsetAtWallTime(zone, parsed.wallSeconds)
		} else if zone != nil && t.TimeZone == "" && parsed.hasZone { // convert to the job's zone, in which SQL reads a TIMESTAMP
			_, offset := time.Unix(parsed.wallSeconds-int64(parsed.utcOffsetSeconds), 0).In(zone).Zone()
			parsed.utcOffsetSeconds -= int32(offset)
		}

		return b.appendTimeInUnit(parsed, t.Unit)
	}

	// The type is DATE, which accepts a timestamp only at midnight UTC. DuckDB stores infinity as MaxInt32 days.
	parsed, ok := parseDateOrTimestamp(text, b.column.TimeFormat)
	if !ok || parsed.wallSeconds%secondsPerDay != 0 || parsed.nanos != 0 || parsed.utcOffsetSeconds != 0 || b.hasZoneMismatch(parsed) {
		return false
	}
	b.appendFixedWidth(uint64(parsed.wallSeconds/secondsPerDay + int64(parsed.infinitySign)*math.MaxInt32))
	return true
}

// hasZoneMismatch reports whether a value disagrees with the column's guessed type about time zones: one of them has a
// zone, and the other doesn't.
func (b *columnBuilder) hasZoneMismatch(parsed parsedTime) bool {
	return b.column.IsTypeInferred && parsed.infinitySign == 0 && parsed.hasZone != (b.sqlType == TimestampTZ)
}

// appendTimeInUnit subtracts a time's UTC offset, and appends the result in the given unit. As in DuckDB, a type in
// microseconds drops any finer digits, unless Column.RefusesNanoseconds is set. A type with a coarser unit refuses a
// value that has finer digits.
func (b *columnBuilder) appendTimeInUnit(parsed parsedTime, unit arrow.TimeUnit) bool {
	seconds := parsed.wallSeconds - int64(parsed.utcOffsetSeconds)
	nanos := int64(parsed.nanos)
	var ticks int64
	switch {
	case parsed.infinitySign != 0:
		ticks = int64(parsed.infinitySign) * math.MaxInt64
	case unit == arrow.Microsecond && (nanos%1e3 == 0 || !b.column.RefusesNanoseconds):
		ticks = seconds*1e6 + nanos/1e3
		if nanos%1e3 != 0 {
			b.hasDroppedNanos = true
		}
	case unit == arrow.Nanosecond && max(seconds, -seconds) < math.MaxInt64/int64(1e9):
		ticks = seconds*1e9 + nanos
	case unit == arrow.Millisecond && nanos%1e6 == 0:
		ticks = seconds*1e3 + nanos/1e6
	case unit == arrow.Second && nanos == 0:
		ticks = seconds
	default:
		return false
	}
	b.appendFixedWidth(uint64(ticks))
	return true
}

// takeDroppedNanos reports whether the builder or any of its children has dropped nanoseconds since the last call.
func (b *columnBuilder) takeDroppedNanos() bool {
	hasDropped := b.hasDroppedNanos
	b.hasDroppedNanos = false
	for _, child := range b.children {
		hasDropped = child.takeDroppedNanos() || hasDropped
	}
	return hasDropped
}

// HasNanoseconds reports whether the value is a time that doesn't fit because it has digits beyond microseconds.
func (m TypeMismatch) HasNanoseconds() bool {
	return m.Column.refusesNanosecondsIn(m.ExpectedType, []byte(m.Value))
}

// TypeWithNanoseconds returns the column's type with nanoseconds in each field that has the value's type.
func (m TypeMismatch) TypeWithNanoseconds() string {
	return TransformLeafTypes(m.Column.Type, func(leaf string) string {
		switch {
		case leaf != m.ExpectedType:
			return leaf
		case leaf == "TIME":
			return "TIME_NS"
		}
		return "TIMESTAMP_NS"
	})
}

// typeForNanoseconds returns the type that the builder's values would have if the sample had contained nanoseconds.
func (b *columnBuilder) typeForNanoseconds() string {
	if b.options.Format == CSV && (b.sqlType == "DATE" || b.sqlType == "TIMESTAMP") {
		return "TIMESTAMP_NS"
	}
	return "VARCHAR"
}

// refusesNanosecondsIn reports whether a value for a field of the given type is a time whose nanoseconds don't fit.
func (c *Column) refusesNanosecondsIn(typ string, value []byte) bool {
	value = bytes.TrimSpace(value)
	parsed, ok := parseDateOrTimestamp(value, c.TimeFormat)
	if typ == "TIME" {
		parsed, ok = parseTimeOfDay(value, c.TimeFormat)
	}
	isTimeType := slices.Contains([]string{"DATE", "TIME", "TIMESTAMP", TimestampTZ}, typ)
	return c.RefusesNanoseconds && isTimeType && ok && parsed.nanos%1e3 != 0
}

// parseDateOrTimestamp reads a date or a timestamp in a Column's TimeFormat.
func parseDateOrTimestamp(text []byte, format string) (parsed parsedTime, ok bool) {
	if format != "" {
		return parseStrptime(text, format)
	}

	// Fast path for a text that begins with "YYYY-MM-DD HH:MM:SS", which has 19 bytes.
	if len(text) >= 19 && (text[10] == ' ' || text[10] == 'T') {
		days, isDate := parseYYYYMMDD(text)
		if seconds, isClock := parseHHMMSS(text[11:]); isDate && isClock {
			parsed.wallSeconds = days*secondsPerDay + seconds
			parsed.hasTimeOfDay = true
			if len(text) == 19 {
				return parsed, true
			}
			scanner := timeScanner{unread: text[19:]}
			parsed.nanos = scanner.readOptionalFraction()
			scanner.readOptionalZone(&parsed)
			return parsed, scanner.isFullyParsed()
		}
	}
	return parseRelaxedISO8601(text)
}

// parseRelaxedISO8601 reads ISO 8601 and the variants that databases write: other separators, numbers
// without their leading zero, zone names, years before 1, and infinity.
func parseRelaxedISO8601(text []byte) (parsed parsedTime, ok bool) {
	scanner := timeScanner{unread: text}
	switch {
	case scanner.skipWord("infinity"):
		return parsedTime{infinitySign: 1}, scanner.isFullyParsed()
	case scanner.skipWord("-infinity"):
		return parsedTime{infinitySign: -1}, scanner.isFullyParsed()
	}

	year := scanner.readNumber(4, 5, 99999)
	if scanner.hasFailed || len(scanner.unread) == 0 || strings.IndexByte("-/. ", scanner.unread[0]) < 0 {
		return parsed, false
	}

	separator := scanner.unread[0]
	scanner.expectByte(separator)
	month := scanner.readNumber(1, 2, 12)
	scanner.expectByte(separator)
	day := scanner.readNumber(1, 2, 31)
	if scanner.skipWord(" (BC)") {
		year = 1 - year
	}

	days, ok := daysSinceEpoch(year, month, day)
	if scanner.skipByte(' ') || scanner.skipByte('T') {
		parsed = scanner.readTimeOfDay()
	}
	parsed.wallSeconds += days * secondsPerDay
	if parsed.hasTimeOfDay {
		scanner.readOptionalZone(&parsed)
	}
	return parsed, ok && scanner.isFullyParsed()
}

// parseTimeOfDay parses a time of day that has neither a date nor a UTC offset.
func parseTimeOfDay(text []byte, format string) (parsed parsedTime, ok bool) {
	if format != "" {
		parsed, ok = parseStrptime(text, format)
		parsed.wallSeconds -= strptimeDefaultEpochDay * secondsPerDay
		return parsed, ok && !parsed.hasZone && 0 <= parsed.wallSeconds && parsed.wallSeconds < secondsPerDay
	}
	scanner := timeScanner{unread: text}
	parsed = scanner.readTimeOfDay()
	return parsed, scanner.isFullyParsed()
}

// parseYYYYMMDD reads YYYY-MM-DD at the start of text, as days since 1970.
func parseYYYYMMDD(text []byte) (days int64, ok bool) {
	x := binary.LittleEndian.Uint64(text) ^ 0x2d_3030_2d_30303030 // XOR with "0000-00-" turns digits into their values
	tens := text[8] - '0'
	units := text[9] - '0'
	// Every byte must now be at most 9, as in swarAllDigits, and the bytes of the two dashes must be 0.
	if (x|(x+swarLowBits*6))&(swarLowBits*0xf0)|x&0xff_0000_ff_00000000 != 0 || tens > 9 || units > 9 {
		return 0, false
	}

	x = x*10 + x>>8 // combine each digit with the next one into a two-digit number
	return daysSinceEpoch(int(x&0xff*100+x>>16&0xff), int(x>>40&0xff), int(tens*10+units))
}

// parseHHMMSS reads HH:MM:SS at the start of text, as seconds since midnight.
func parseHHMMSS(text []byte) (seconds int64, ok bool) {
	x := binary.LittleEndian.Uint64(text) ^ 0x3030_3a_3030_3a_3030 // XOR with "00:00:00" turns digits into their values
	// Every byte must now be at most 9, as in swarAllDigits, and the bytes of the two colons must be 0.
	ok = (x|(x+swarLowBits*6))&(swarLowBits*0xf0)|x&0xff_0000_ff_0000 == 0
	x = x*10 + x>>8 // combine each digit with the next one into a two-digit number
	hour := x & 0xff
	minute := x >> 24 & 0xff
	second := x >> 48 & 0xff
	return int64(hour*3600 + minute*60 + second), ok && hour < 24 && minute < 60 && second < 60
}

var (
	maxDaysInMonth = [12]uint8{31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31}
	// daysSinceMarch is the number of days from 1 March to the first of each month.
	daysSinceMarch = [12]uint16{306, 337, 0, 31, 61, 92, 122, 153, 184, 214, 245, 275}
)

// daysSinceEpoch returns the days since 1970 of a date in the Gregorian calendar, if the date exists.
func daysSinceEpoch(year, month, day int) (days int64, ok bool) {
	// Reject a month or a day that is out of range, and 29 February outside leap years.
	if uint(month-1) >= 12 || uint(day-1) >= uint(maxDaysInMonth[month-1]) ||
		day == 29 && month == 2 && (year%4 != 0 || year%100 == 0 && year%400 != 0) {
		return 0, false
	}

	const cycles, cycleDays, before1970 = 250, 146097, 719468 // a cycle has 400 years
	// Years begin in March here, so that a leap day is the last day of its year. Adding whole 400-year cycles
	// makes the year positive without changing its calendar. The term (month-3)>>8 is -1 in January and February, and 0
	// otherwise.
	y := uint32(year + 400*cycles + (month-3)>>8)
	return int64(365*y+y/4-y/100+y/400) + int64(daysSinceMarch[month-1]) + int64(day-1) - cycles*cycleDays - before1970, true
}

// utcOffsetAtWallTime returns a zone's UTC offset at a wall-clock time. It handles clock changes as DuckDB does. If the
// time occurs twice, the later occurrence counts. If the clocks skip the time, the offset from before the change
// applies.
func utcOffsetAtWallTime(zone *time.Location, wall int64) int32 {
	if zone == time.UTC {
		return 0
	}

	at := func(seconds int64) int64 {
		_, offset := time.Unix(seconds, 0).In(zone).Zone()
		return int64(offset)
	}

	// Use the offset that applies a day later if it is already in effect at this time, and else that of a day before.
	if after := at(wall + secondsPerDay); at(wall-after) == after {
		return int32(after)
	}
	return int32(at(wall - secondsPerDay))
}

// timeScanner reads the components of a date or time from left to right. A failure is sticky: later methods return
// meaningless values, so callers need to check only isFullyParsed at the end.
type timeScanner struct {
	unread    []byte
	hasFailed bool
}

func (s *timeScanner) isFullyParsed() bool { return !s.hasFailed && len(s.unread) == 0 }

func (s *timeScanner) skipByte(c byte) bool {
	if len(s.unread) == 0 || s.unread[0] != c {
		return false
	}
	s.unread = s.unread[1:]
	return true
}

func (s *timeScanner) expectByte(c byte) { s.hasFailed = !s.skipByte(c) || s.hasFailed }

// skipWord skips a word, ignoring case.
func (s *timeScanner) skipWord(word string) bool {
	if len(s.unread) < len(word) || !sqlname.Equal(unsafeString(s.unread[:len(word)]), word) {
		return false
	}
	s.unread = s.unread[len(word):]
	return true
}

// readNumber reads a number that has between minDigits and maxDigits digits, and is at most limit.
func (s *timeScanner) readNumber(minDigits, maxDigits, limit int) (value int) {
	n := 0
	for ; n < min(maxDigits, len(s.unread)) && s.unread[n]-'0' <= 9; n++ {
		value = 10*value + int(s.unread[n]-'0')
	}
	s.unread = s.unread[n:]
	s.hasFailed = s.hasFailed || n < minDigits || value > limit
	return value
}

// readFractionNanos reads up to maxDigits digits after a point, as nanoseconds.
func (s *timeScanner) readFractionNanos(maxDigits int) int32 {
	before := len(s.unread)
	digits := s.readNumber(1, maxDigits, math.MaxInt32)
	return int32(digits) * int32(powersOfTen[9-(before-len(s.unread))])
}

// readOptionalFraction reads a point and its digits, if present. It discards digits beyond nanoseconds.
func (s *timeScanner) readOptionalFraction() (nanos int32) {
	if s.skipByte('.') {
		nanos = s.readFractionNanos(9)
		_, s.unread = cutDigits(s.unread)
	}
	return nanos
}

// readTimeOfDay reads H:MM[:SS[.fraction]], up to 24:00.
func (s *timeScanner) readTimeOfDay() parsedTime {
	t := parsedTime{hasTimeOfDay: true, wallSeconds: int64(s.readNumber(1, 2, 24)) * 3600}
	s.expectByte(':')
	t.wallSeconds += int64(s.readNumber(2, 2, 59)) * 60
	if s.skipByte(':') {
		t.wallSeconds += int64(s.readNumber(2, 2, 59))
		t.nanos = s.readOptionalFraction()
	}
	s.hasFailed = s.hasFailed || t.wallSeconds > secondsPerDay || t.wallSeconds == secondsPerDay && t.nanos > 0
	return t
}

// readOptionalZone reads the time zone, if any text is left. The zone is either a UTC offset, or a space followed by a
// zone name.
func (s *timeScanner) readOptionalZone(parsed *parsedTime) {
	if len(s.unread) == 0 {
		return
	}
	parsed.hasZone = true
	if !s.skipByte(' ') || len(s.unread) > 0 && (s.unread[0] == '+' || s.unread[0] == '-') {
		parsed.utcOffsetSeconds = s.readUTCOffset()
	} else {
		parsed.utcOffsetSeconds = utcOffsetAtWallTime(s.readZoneName(), parsed.wallSeconds)
	}
}

// readUTCOffset reads Z, ±HH, ±HHMM, ±HH:MM or ±HH:MM:SS, as seconds.
func (s *timeScanner) readUTCOffset() int32 {
	if s.skipByte('Z') {
		return 0
	}

	sign := -1
	if !s.skipByte('-') {
		sign = 1
		s.expectByte('+')
	}

	seconds := s.readNumber(2, 2, 23) * 3600
	if s.skipByte(':') || len(s.unread) > 0 && s.unread[0]-'0' <= 9 {
		seconds += s.readNumber(2, 2, 59) * 60
		if s.skipByte(':') {
			seconds += s.readNumber(2, 2, 59)
		}
	}
	return int32(sign * seconds)
}

// locationCache caches *time.Location by name.
var locationCache sync.Map

// readZoneName reads UTC, GMT or a name such as Europe/Vienna. It refuses abbreviations such as CST, which are
// ambiguous.
func (s *timeScanner) readZoneName() *time.Location {
	if s.hasFailed || s.skipWord("UTC") || s.skipWord("GMT") {
		return time.UTC
	}

	word, _, _ := bytes.Cut(s.unread, []byte(" "))
	name := string(word)
	s.unread = s.unread[len(word):]
	if zone, ok := locationCache.Load(name); ok {
		return zone.(*time.Location)
	}

	// Refuse names with redundant path elements, such as Europe//Vienna. There are endlessly many such spellings,
	// so they would let the cache grow without limit.
	if strings.Contains(name, "/") && !strings.Contains(name, "//") && !strings.Contains(name, ".") {
		if zone, err := time.LoadLocation(name); err == nil {
			locationCache.Store(name, zone)
			return zone
		}
	}
	s.hasFailed = true
	return time.UTC
}

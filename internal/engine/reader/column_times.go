package reader

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
)

const daySeconds = 24 * 60 * 60

// moment is a date, a time of day or a timestamp, as it is written.
type moment struct {
	seconds  int64 // wall-clock seconds since 1970, or since midnight for a time of day
	nanos    int32
	offset   int32 // in seconds east of UTC
	zoned    bool  // the text has a UTC offset or a zone
	clock    bool  // the text has a time of day
	infinite int8  // 1 for infinity, -1 for -infinity, otherwise 0
}

// appendTime appends a date, a time of day or a timestamp.
func (b *builder) appendTime(text []byte) bool {
	if len(text) == 10 && b.width == 4 && b.column.TimeFormat == "" {
		if days, ok := usualDate(text); ok {
			b.appendBits(uint64(days))
			return true
		}
	}
	switch t := b.field.Type.(type) {
	case *arrow.Time64Type:
		m, ok := parseTimeOfDay(text, b.column.TimeFormat)
		return ok && b.appendTicks(m, t.Unit)
	case *arrow.TimestampType:
		m, ok := parseMoment(text, b.column.TimeFormat)
		if !ok || b.mixesZones(m) {
			return false
		}
		if zone := b.options.Zone; zone != nil && t.TimeZone != "" && !m.zoned {
			m.offset = offsetIn(zone, m.seconds)
		} else if zone != nil && t.TimeZone == "" && m.zoned { // convert to the job's zone, in which SQL reads a TIMESTAMP
			_, offset := time.Unix(m.seconds-int64(m.offset), 0).In(zone).Zone()
			m.offset -= int32(offset)
		}
		return b.appendTicks(m, t.Unit)
	}
	m, ok := parseMoment(text, b.column.TimeFormat)
	if !ok || m.seconds%daySeconds != 0 || m.nanos != 0 || m.offset != 0 || b.mixesZones(m) {
		return false
	}
	b.appendBits(uint64(m.seconds/daySeconds + int64(m.infinite)*math.MaxInt32))
	return true
}

// mixesZones reports whether a value disagrees with the column's guessed type about time zones: one of them has a
// zone, and the other doesn't.
func (b *builder) mixesZones(m moment) bool {
	return b.column.Guessed && m.infinite == 0 && m.zoned != (b.typ == TimestampTZ)
}

// appendTicks subtracts a moment's UTC offset, and appends the result in the given unit. As in DuckDB, a type in
// microseconds drops any finer digits. A type with a coarser unit refuses a value that has finer digits.
func (b *builder) appendTicks(m moment, unit arrow.TimeUnit) bool {
	seconds := m.seconds - int64(m.offset)
	nanos := int64(m.nanos)
	var ticks int64
	switch {
	case m.infinite != 0:
		ticks = int64(m.infinite) * math.MaxInt64
	case unit == arrow.Microsecond:
		ticks = seconds*1e6 + nanos/1e3
		if nanos%1e3 != 0 {
			b.droppedNanos = true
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
	b.appendBits(uint64(ticks))
	return true
}

// takeDroppedNanos checks whether the builder or any of its children has dropped nanoseconds since the last call.
// It returns the type of the builder that did, or "" if none did.
func (b *builder) takeDroppedNanos() (typ string) {
	if b.droppedNanos {
		typ = b.typ
		b.droppedNanos = false
	}
	for _, child := range b.children {
		typ = cmp.Or(typ, child.takeDroppedNanos())
	}
	return typ
}

// parseMoment reads a date or a timestamp in a Column's TimeFormat.
func parseMoment(text []byte, format string) (m moment, ok bool) {
	if format != "" {
		return parseFormatted(text, format)
	}
	if len(text) >= 19 && (text[10] == ' ' || text[10] == 'T') {
		days, isDate := usualDate(text)
		if seconds, isClock := usualClock(text[11:]); isDate && isClock {
			m.seconds = days*daySeconds + seconds
			m.clock = true
			if len(text) == 19 {
				return m, true
			}
			p := timeText{rest: text[19:]}
			m.nanos = p.optionalFraction()
			p.optionalZone(&m)
			return m, p.done()
		}
	}
	return parseISO(text)
}

// parseISO reads ISO 8601 and the variants that databases write: other separators, numbers
// without their leading zero, zone names, years before 1, and infinity.
func parseISO(text []byte) (m moment, ok bool) {
	p := timeText{rest: text}
	switch {
	case p.skipWord("infinity"):
		return moment{infinite: 1}, p.done()
	case p.skipWord("-infinity"):
		return moment{infinite: -1}, p.done()
	}
	year := p.number(4, 5, 99999)
	if p.failed || len(p.rest) == 0 || strings.IndexByte("-/. ", p.rest[0]) < 0 {
		return m, false
	}
	separator := p.rest[0]
	p.expect(separator)
	month := p.number(1, 2, 12)
	p.expect(separator)
	day := p.number(1, 2, 31)
	if p.skipWord(" (BC)") {
		year = 1 - year
	}
	days, ok := civilDays(year, month, day)
	if p.skip(' ') || p.skip('T') {
		m = p.clock()
	}
	m.seconds += days * daySeconds
	if m.clock {
		p.optionalZone(&m)
	}
	return m, ok && p.done()
}

// parseTimeOfDay parses a time of day that has neither a date nor a UTC offset.
func parseTimeOfDay(text []byte, format string) (m moment, ok bool) {
	if format != "" {
		m, ok = parseFormatted(text, format)
		m.seconds -= defaultDay * daySeconds
		return m, ok && !m.zoned && 0 <= m.seconds && m.seconds < daySeconds
	}
	p := timeText{rest: text}
	m = p.clock()
	return m, p.done()
}

// usualDate reads YYYY-MM-DD at the start of text, as days since 1970.
func usualDate(text []byte) (days int64, ok bool) {
	x := binary.LittleEndian.Uint64(text) ^ 0x2d_3030_2d_30303030 // XOR with "0000-00-" turns digits into their values
	tens := text[8] - '0'
	units := text[9] - '0'
	if (x|(x+ones*6))&(ones*0xf0)|x&0xff_0000_ff_00000000 != 0 || tens > 9 || units > 9 {
		return 0, false
	}
	x = x*10 + x>>8 // combine each digit with the next one into a two-digit number
	return civilDays(int(x&0xff*100+x>>16&0xff), int(x>>40&0xff), int(tens*10+units))
}

// usualClock reads HH:MM:SS at the start of text, as seconds since midnight.
func usualClock(text []byte) (seconds int64, ok bool) {
	x := binary.LittleEndian.Uint64(text) ^ 0x3030_3a_3030_3a_3030 // XOR with "00:00:00" turns digits into their values
	ok = (x|(x+ones*6))&(ones*0xf0)|x&0xff_0000_ff_0000 == 0
	x = x*10 + x>>8
	hour := x & 0xff
	minute := x >> 24 & 0xff
	second := x >> 48 & 0xff
	return int64(hour*3600 + minute*60 + second), ok && hour < 24 && minute < 60 && second < 60
}

var (
	monthDays = [12]uint8{31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31}
	// sinceMarch is the number of days from 1 March to the first of each month.
	sinceMarch = [12]uint16{306, 337, 0, 31, 61, 92, 122, 153, 184, 214, 245, 275}
)

// civilDays returns the days since 1970 of a date in the Gregorian calendar, if the date exists.
func civilDays(year, month, day int) (days int64, ok bool) {
	if uint(month-1) >= 12 || uint(day-1) >= uint(monthDays[month-1]) ||
		day == 29 && month == 2 && (year%4 != 0 || year%100 == 0 && year%400 != 0) {
		return 0, false
	}
	const cycles, cycleDays, before1970 = 250, 146097, 719468 // a cycle has 400 years
	// Years begin in March here, so that a leap day is the last day of its year. Adding whole 400-year cycles
	// makes the year positive without changing its calendar.
	y := uint32(year + 400*cycles + (month-3)>>8)
	return int64(365*y+y/4-y/100+y/400) + int64(sinceMarch[month-1]) + int64(day-1) - cycles*cycleDays - before1970, true
}

// offsetIn returns a zone's UTC offset at a wall-clock time. It handles clock changes as DuckDB does. If the time
// occurs twice, the later occurrence counts. If the clocks skip the time, the offset from before the change
// applies.
func offsetIn(zone *time.Location, wall int64) int32 {
	if zone == time.UTC {
		return 0
	}
	at := func(seconds int64) int64 {
		_, offset := time.Unix(seconds, 0).In(zone).Zone()
		return int64(offset)
	}
	if after := at(wall + daySeconds); at(wall-after) == after {
		return int32(after)
	}
	return int32(at(wall - daySeconds))
}

// timeText is a parser that holds the unread rest of a date or time. After a failure, its methods return
// meaningless values.
type timeText struct {
	rest   []byte
	failed bool
}

func (p *timeText) done() bool { return !p.failed && len(p.rest) == 0 }

func (p *timeText) skip(c byte) bool {
	if len(p.rest) == 0 || p.rest[0] != c {
		return false
	}
	p.rest = p.rest[1:]
	return true
}

func (p *timeText) expect(c byte) { p.failed = !p.skip(c) || p.failed }

// skipWord skips a word, ignoring case.
func (p *timeText) skipWord(word string) bool {
	if len(p.rest) < len(word) || !sqlname.Equal(asString(p.rest[:len(word)]), word) {
		return false
	}
	p.rest = p.rest[len(word):]
	return true
}

// number reads a number that has between `fewest` and `most` digits, and is at most limit.
func (p *timeText) number(fewest, most, limit int) (value int) {
	n := 0
	for ; n < min(most, len(p.rest)) && p.rest[n]-'0' <= 9; n++ {
		value = 10*value + int(p.rest[n]-'0')
	}
	p.rest = p.rest[n:]
	p.failed = p.failed || n < fewest || value > limit
	return value
}

// fraction reads up to `most` digits after a point, as nanoseconds.
func (p *timeText) fraction(most int) int32 {
	before := len(p.rest)
	digits := p.number(1, most, math.MaxInt32)
	return int32(digits) * int32(powersOfTen[9-(before-len(p.rest))])
}

func (p *timeText) optionalFraction() (nanos int32) {
	if p.skip('.') {
		nanos = p.fraction(9)
		_, p.rest = cutDigits(p.rest)
	}
	return nanos
}

// clock reads H:MM[:SS[.fraction]], up to 24:00.
func (p *timeText) clock() moment {
	m := moment{clock: true, seconds: int64(p.number(1, 2, 24)) * 3600}
	p.expect(':')
	m.seconds += int64(p.number(2, 2, 59)) * 60
	if p.skip(':') {
		m.seconds += int64(p.number(2, 2, 59))
		m.nanos = p.optionalFraction()
	}
	p.failed = p.failed || m.seconds > daySeconds || m.seconds == daySeconds && m.nanos > 0
	return m
}

// optionalZone reads the time zone, if any text is left. The zone is either a UTC offset, or a space followed by a
// zone name.
func (p *timeText) optionalZone(m *moment) {
	if len(p.rest) == 0 {
		return
	}
	m.zoned = true
	if !p.skip(' ') || len(p.rest) > 0 && (p.rest[0] == '+' || p.rest[0] == '-') {
		m.offset = p.offset()
	} else {
		m.offset = offsetIn(p.zone(), m.seconds)
	}
}

// offset reads Z, ±HH, ±HHMM, ±HH:MM or ±HH:MM:SS, as seconds.
func (p *timeText) offset() int32 {
	if p.skip('Z') {
		return 0
	}
	sign := -1
	if !p.skip('-') {
		sign = 1
		p.expect('+')
	}
	seconds := p.number(2, 2, 23) * 3600
	if p.skip(':') || len(p.rest) > 0 && p.rest[0]-'0' <= 9 {
		seconds += p.number(2, 2, 59) * 60
		if p.skip(':') {
			seconds += p.number(2, 2, 59)
		}
	}
	return int32(sign * seconds)
}

// zones caches *time.Location by name.
var zones sync.Map

// zone reads UTC, GMT or a name such as Europe/Vienna. It refuses abbreviations such as CST, which are ambiguous.
func (p *timeText) zone() *time.Location {
	if p.failed || p.skipWord("UTC") || p.skipWord("GMT") {
		return time.UTC
	}
	word, _, _ := bytes.Cut(p.rest, []byte(" "))
	name := string(word)
	p.rest = p.rest[len(word):]
	if zone, ok := zones.Load(name); ok {
		return zone.(*time.Location)
	}
	// Refuse names with redundant path elements, such as Europe//Vienna. There are endlessly many such spellings,
	// so they would let the cache grow without limit.
	if strings.Contains(name, "/") && !strings.Contains(name, "//") && !strings.Contains(name, ".") {
		if zone, err := time.LoadLocation(name); err == nil {
			zones.Store(name, zone)
			return zone
		}
	}
	p.failed = true
	return time.UTC
}

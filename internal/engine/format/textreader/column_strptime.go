package textreader

import (
	"fmt"
	"strings"
	"time"
)

// strptimeDefaultEpochDay is the date used if a format has no date: 1 January 1900, in days since 1970.
const strptimeDefaultEpochDay = -25567

// CheckTimeFormat returns an error if a TimeFormat has a specifier that can't be read.
func CheckTimeFormat(format string) error {
	var p strptimeParser
	p.matchFormat(format, true)
	if p.unknownSpecifier != "" {
		return fmt.Errorf("%q has the unknown specifier %s; known are %%Y %%y %%m %%b %%B %%d %%j %%a %%A %%H %%I %%p %%M %%S %%g %%f %%n %%z %%Z %%c %%x %%X %%T %%%%", format, p.unknownSpecifier)
	}
	return nil
}

// strptimeParser collects the parts of a timestamp that is written in a strptime format.
type strptimeParser struct {
	timeScanner
	parsedTime
	year, month, day, dayOfYear int
	hour, minute, second        int
	meridiem                    int // 1 for AM, 2 for PM
	location                    *time.Location
	unknownSpecifier            string // a specifier of the format that is not supported
}

// parseStrptime reads a timestamp in a strptime format, with DuckDB's specifiers.
func parseStrptime(text []byte, format string) (parsedTime, bool) {
	p := strptimeParser{timeScanner: timeScanner{unread: text}, year: 1900, month: 1, day: 1, dayOfYear: -1}
	p.matchFormat(format, false)

	days, ok := daysSinceEpoch(p.year, p.month, p.day)
	if p.dayOfYear >= 0 {
		first, _ := daysSinceEpoch(p.year, 1, 1)
		last, _ := daysSinceEpoch(p.year, 12, 31)
		days = first + int64(p.dayOfYear) - 1
		ok = first <= days && days <= last
	}

	// Convert from the 12-hour clock, on which 12 AM is hour 0 and 12 PM is hour 12.
	if p.meridiem != 0 {
		ok = ok && 1 <= p.hour && p.hour <= 12
		p.hour = p.hour%12 + 12*(p.meridiem-1)
	}

	p.wallSeconds = days*secondsPerDay + int64(p.hour*3600+p.minute*60+p.second)
	if p.location != nil {
		p.parsedTime.utcOffsetSeconds = utcOffsetAtWallTime(p.location, p.wallSeconds)
	}
	return p.parsedTime, ok && p.isFullyParsed()
}

// matchFormat matches the text against a format, and stops at the first mismatch unless continueOnMismatch is set.
// CheckTimeFormat sets it in order to visit all specifiers without any text.
func (p *strptimeParser) matchFormat(format string, continueOnMismatch bool) {
	for i := 0; i < len(format) && (continueOnMismatch || !p.hasFailed); i++ {
		switch c := format[i]; c {
		case ' ': // any run of spaces in the format matches any run of spaces in the text
			for p.expectByte(' '); p.skipByte(' '); {
			}
			for i+1 < len(format) && format[i+1] == ' ' {
				i++
			}
		case '%':
			start := i
			// Skip the flag "-", as in %-d. It means no padding, and padding is optional anyway.
			i++
			if strings.HasPrefix(format[i:], "-") {
				i++
			}
			if i == len(format) || !p.readSpecifier(format[i]) {
				p.unknownSpecifier = format[start:min(i+1, len(format))]
				p.hasFailed = true
			}
		default:
			p.expectByte(c)
		}
	}
}

// readSpecifier reads the text for a specifier. It returns false if the specifier is unknown.
func (p *strptimeParser) readSpecifier(specifier byte) bool {
	switch specifier {
	case 'Y':
		p.year = p.readNumber(4, 4, 9999)
	case 'y':
		p.year = 1969 + (p.readNumber(2, 2, 99)+31)%100 // as in POSIX: 69 is 1969, and 68 is 2068
	case 'm':
		p.month = p.readNumber(1, 2, 12)
	case 'b', 'h', 'B':
		p.month = 1 + p.readName(12, specifier == 'B', func(i int) string { return time.Month(i + 1).String() })
	case 'd':
		p.day = p.readNumber(1, 2, 31)
	case 'j':
		p.dayOfYear = p.readNumber(1, 3, 366)
	case 'a', 'A':
		p.readName(7, specifier == 'A', func(i int) string { return time.Weekday(i).String() })
	case 'x':
		p.matchFormat("%Y-%m-%d", false)
	case 'c':
		p.matchFormat("%x %X", false)
	case '%':
		p.expectByte('%')
	case 'H':
		p.hour = p.readNumber(1, 2, 23)
	case 'I':
		p.hour = p.readNumber(1, 2, 12)
	case 'p':
		p.meridiem = 1 + p.readName(2, true, func(i int) string { return [...]string{"AM", "PM"}[i] })
	case 'M':
		p.minute = p.readNumber(1, 2, 59)
	case 'S':
		p.second = p.readNumber(1, 2, 59)
	case 'g':
		p.nanos = p.readFractionNanos(3)
	case 'f':
		p.nanos = p.readFractionNanos(6)
	case 'n':
		p.nanos = p.readFractionNanos(9)
	case 'z':
		p.hasZone = true
		p.parsedTime.utcOffsetSeconds = p.timeScanner.readUTCOffset()
	case 'Z':
		p.hasZone = true
		p.location = p.readZoneName()
	case 'X', 'T':
		p.matchFormat("%H:%M:%S", false)
	default:
		return false
	}
	return true
}

// readName reads a name such as a month or a weekday, and returns its index among the n names that nameOf gives. If
// `full` is set, it expects the whole name. Otherwise it expects the first three letters.
func (s *timeScanner) readName(n int, full bool, nameOf func(int) string) int {
	for i := range n {
		if name := nameOf(i); full && s.skipWord(name) || !full && s.skipWord(name[:3]) {
			return i
		}
	}
	s.hasFailed = true
	return 0
}

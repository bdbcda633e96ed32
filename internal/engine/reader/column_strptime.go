package reader

import (
	"fmt"
	"strings"
	"time"
)

// defaultDay is the date used if a format has no date: 1 January 1900, in days since 1970.
const defaultDay = -25567

// CheckTimeFormat returns an error if a TimeFormat has a specifier that can't be read.
func CheckTimeFormat(format string) error {
	var f formatted
	f.read(format, true)
	if f.unknown != "" {
		return fmt.Errorf("%q has the unknown specifier %s; known are %%Y %%y %%m %%b %%B %%d %%j %%a %%A %%H %%I %%p %%M %%S %%g %%f %%n %%z %%Z %%c %%x %%X %%T %%%%", format, f.unknown)
	}
	return nil
}

// formatted collects the parts of a timestamp that is written in a strptime format.
type formatted struct {
	timeText
	moment
	year, month, day, yearDay int
	hour, minute, second      int
	half                      int // 1 for AM, 2 for PM
	location                  *time.Location
	unknown                   string // a specifier of the format that is not supported
}

// parseFormatted reads a timestamp in a strptime format, with DuckDB's specifiers.
func parseFormatted(text []byte, format string) (moment, bool) {
	f := formatted{timeText: timeText{rest: text}, year: 1900, month: 1, day: 1, yearDay: -1}
	f.read(format, false)
	days, ok := civilDays(f.year, f.month, f.day)
	if f.yearDay >= 0 {
		first, _ := civilDays(f.year, 1, 1)
		last, _ := civilDays(f.year, 12, 31)
		days = first + int64(f.yearDay) - 1
		ok = first <= days && days <= last
	}
	if f.half != 0 {
		ok = ok && 1 <= f.hour && f.hour <= 12
		f.hour = f.hour%12 + 12*(f.half-1)
	}
	f.seconds = days*daySeconds + int64(f.hour*3600+f.minute*60+f.second)
	if f.location != nil {
		f.moment.offset = offsetIn(f.location, f.seconds)
	}
	return f.moment, ok && f.done()
}

// read matches the text against a format, and stops at the first mismatch. If `all` is set, it continues to the
// end of the format regardless.
func (f *formatted) read(format string, all bool) {
	for i := 0; i < len(format) && (all || !f.failed); i++ {
		switch c := format[i]; c {
		case ' ':
			for f.expect(' '); f.skip(' '); {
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
			if i == len(format) || !f.readPart(format[i]) {
				f.unknown = format[start:min(i+1, len(format))]
				f.failed = true
			}
		default:
			f.expect(c)
		}
	}
}

// readPart reads the text for a specifier. It returns false if the specifier is unknown.
func (f *formatted) readPart(specifier byte) bool {
	switch specifier {
	case 'Y':
		f.year = f.number(4, 4, 9999)
	case 'y':
		f.year = 1969 + (f.number(2, 2, 99)+31)%100
	case 'm':
		f.month = f.number(1, 2, 12)
	case 'b', 'h', 'B':
		f.month = 1 + f.name(12, specifier == 'B', func(i int) string { return time.Month(i + 1).String() })
	case 'd':
		f.day = f.number(1, 2, 31)
	case 'j':
		f.yearDay = f.number(1, 3, 366)
	case 'a', 'A':
		f.name(7, specifier == 'A', func(i int) string { return time.Weekday(i).String() })
	case 'x':
		f.read("%Y-%m-%d", false)
	case 'c':
		f.read("%x %X", false)
	case '%':
		f.expect('%')
	case 'H':
		f.hour = f.number(1, 2, 23)
	case 'I':
		f.hour = f.number(1, 2, 12)
	case 'p':
		f.half = 1 + f.name(2, true, func(i int) string { return [...]string{"AM", "PM"}[i] })
	case 'M':
		f.minute = f.number(1, 2, 59)
	case 'S':
		f.second = f.number(1, 2, 59)
	case 'g':
		f.nanos = f.fraction(3)
	case 'f':
		f.nanos = f.fraction(6)
	case 'n':
		f.nanos = f.fraction(9)
	case 'z':
		f.zoned = true
		f.moment.offset = f.timeText.offset()
	case 'Z':
		f.zoned = true
		f.location = f.zone()
	case 'X', 'T':
		f.read("%H:%M:%S", false)
	default:
		return false
	}
	return true
}

// name reads a name such as a month or a weekday, and returns its index among the n names that nameOf gives. If
// `full` is set, it expects the whole name. Otherwise it expects the first three letters.
func (p *timeText) name(n int, full bool, nameOf func(int) string) int {
	for i := range n {
		if name := nameOf(i); full && p.skipWord(name) || !full && p.skipWord(name[:3]) {
			return i
		}
	}
	p.failed = true
	return 0
}

package textreader

import (
	"bytes"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// The reader doesn't convert dates such as "5 Apr 2026" or amounts such as "$9.75", and in JSON it converts no strings
// but ISO times. Such text sorts in the wrong order, so a column that has nothing else is doubtful. This file
// recognizes these columns, and builds the SQL expression that converts them.

// spellingGuess finds out whether all values of a text column are dates, or all are numbers. The first value that is
// neither ends its work.
type spellingGuess struct {
	hasNonDate, hasNonAmount bool
	example                  string // the first value that shows why the column isn't converted

	dateFormats                    []string // the formats of the dates, with the day before the month
	needsDayFirst, needsMonthFirst bool

	amountShapes           []string // the matches of amountShapePattern so far
	hasSymbol              bool     // an amount has a unit, or a sign that the reader doesn't accept
	needsPoint, needsComma bool     // an amount fits only PointNotation, or only CommaNotation
	hasSeparator           bool
	hasNonPlainNumber      bool // an amount has a decimal comma or thousands separators
}

// isText reports whether the column is real text, whatever values follow.
func (g *spellingGuess) isText() bool { return g.hasNonDate && g.hasNonAmount }

// addValue refines the guess with a trimmed value that is not a marker.
func (g *spellingGuess) addValue(value []byte) {
	g.hasNonAmount = g.hasNonAmount || !g.addAmount(value)
	g.hasNonDate = g.hasNonDate || !g.hasNonAmount || !g.addDate(value)
}

// dateFormatParts lists the alternatives for each part of a date's format: the weekday, the date, the time and the zone.
var dateFormatParts = [][]string{
	{"", "%a, ", "%A, ", "%a "},
	{
		"%Y-%m-%d", "%Y/%m/%d", "%d/%m/%Y", "%d/%m/%y", "%d-%m-%Y", "%d-%m-%y", "%d.%m.%Y", "%d.%m.%y", "%d. %m. %Y",
		"%d %b %Y", "%d %b %y", "%d %B %Y", "%d. %b %Y", "%d. %B %Y", "%d-%b-%Y", "%d-%b-%y", "%d-%B-%Y", "%d/%b/%Y", "%d%b%Y",
		"%b %d, %Y", "%b. %d, %Y", "%B %d, %Y", "%b %d %Y", "%B %d %Y", "%b-%d-%Y", "%Y-%b-%d", "%b %Y", "%B %Y", "%b-%Y",
	},
	{"", " %H:%M", ", %H:%M", "T%H:%M", ":%H:%M"},
	{"", ":%S", ":%S.%f"},
	{"", "Z", "%z", " %z", " %p", " %Z"},
}

// These replacers turn a format of dateFormatParts into one with the month first, or with the 12-hour clock.
var (
	toMonthFirst  = strings.NewReplacer("%d/%m", "%m/%d", "%d-%m", "%m-%d")
	toTwelveHours = strings.NewReplacer("%H", "%I")
)

// hasTwoDateOrders reports whether toMonthFirst changes a format.
func hasTwoDateOrders(format string) bool {
	return strings.Contains(format, "%d/%m") || strings.Contains(format, "%d-%m")
}

// addDate reports whether a value is a date, and records its format.
func (g *spellingGuess) addDate(value []byte) bool {
	const minLength, maxLength = len("1/2/26"), 64
	if len(value) < minLength || len(value) > maxLength || looksLikeVersion(value) || !bytes.ContainsAny(value, "0123456789") {
		return false
	}

	fits := func(format string) bool {
		_, isDayFirst := parseStrptime(value, format)
		isMonthFirst := isDayFirst
		if hasTwoDateOrders(format) {
			_, isMonthFirst = parseStrptime(value, toMonthFirst.Replace(format))
		}
		g.needsDayFirst = g.needsDayFirst || isDayFirst && !isMonthFirst
		g.needsMonthFirst = g.needsMonthFirst || isMonthFirst && !isDayFirst
		return isDayFirst || isMonthFirst
	}
	if slices.ContainsFunc(g.dateFormats, fits) {
		return true
	}

	format := findDateFormat(value, "", dateFormatParts, fits)
	if format == "" {
		return false
	}
	g.dateFormats = append(g.dateFormats, format)
	if g.example == "" && !strings.HasPrefix(format, "%Y-%m") {
		g.example = string(value)
	}
	return true
}

// findDateFormat continues a format with one alternative of each part, so that it fits the value. It returns "" if
// that is impossible.
func findDateFormat(value []byte, start string, parts [][]string, fits func(format string) bool) string {
	matchesStart := func(format string) bool {
		p := strptimeParser{timeScanner: timeScanner{unread: value}}
		p.matchFormat(format, false)
		return !p.hasFailed
	}
	if !matchesStart(start) && !(hasTwoDateOrders(start) && matchesStart(toMonthFirst.Replace(start))) {
		return ""
	}

	if len(parts) == 0 {
		if strings.HasSuffix(start, "%p") {
			start = toTwelveHours.Replace(start)
		}
		if fits(start) {
			return start
		}
		return ""
	}
	for _, part := range parts[0] {
		if format := findDateFormat(value, start+part, parts[1:], fits); format != "" {
			return format
		}
	}
	return ""
}

// amountShapePattern matches an amount without spaces, in which 0 stands for the number. Below, ¤ stands for the unit.
var amountShapePattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(strings.ReplaceAll(
		`^([-−]?¤?0¤?|¤[-−]0|¤?0¤?[-−]|0[-−]¤|\(¤?0¤?\)|¤\(0\)|\(0\)¤|\+¤0|\+0¤)$`,
		"¤", `(\p{Sc}|%|(R|US|CA|A|NZ|HK)\$|EUR|USD|GBP|CHF)`))
})

// addAmount reports whether a value is a number with any sign and unit, and records how it is written.
func (g *spellingGuess) addAmount(value []byte) bool {
	start, end := 0, len(value)
	for start < end && value[start]-'0' > 9 {
		start++
	}
	for start < end && value[end-1]-'0' > 9 {
		end--
	}
	digits := value[start:end]
	withPoint, fitsPoint := PointNotation.parse(digits)
	withComma, fitsComma := CommaNotation.parse(digits)
	isZeroPadded := len(withPoint.leadingDigits) > 1 && digits[0] == '0'
	if !fitsPoint && !fitsComma || isZeroPadded {
		return false
	}

	hasSymbol := len(trimMinusSign(value)) > len(digits)
	if hasSymbol {
		shape := string(value[:start]) + "0" + string(value[end:])
		if !slices.Contains(g.amountShapes, shape) {
			if !amountShapePattern().MatchString(strings.Join(strings.Fields(shape), "")) {
				return false
			}
			g.amountShapes = append(g.amountShapes, shape)
		}
	}

	isPlain := fitsPoint && len(withPoint.groups) == 0
	hasSeparator := len(withPoint.leadingDigits) < len(digits)
	isCode := !isPlain && len(withComma.groups) > 0 && !withComma.hasEvidentGroups() // such as an IP address
	isFirstSeparator := g.example == "" && hasSeparator && !isCode
	if isFirstSeparator || hasSymbol && !g.hasSymbol {
		g.example = string(value)
	}
	g.hasSymbol = g.hasSymbol || hasSymbol
	g.hasSeparator = g.hasSeparator || hasSeparator
	g.hasNonPlainNumber = g.hasNonPlainNumber || !isPlain
	g.needsPoint = g.needsPoint || !fitsComma
	g.needsComma = g.needsComma || !fitsPoint
	return true
}

// doubt returns the doubt about a text column with the given markers, if it has any.
func (g *spellingGuess) doubt(markers []string) Doubt {
	d := Doubt{Kind: SpellingDoubt, IsDate: !g.hasNonDate, Markers: markers, Evidence: "values such as " + strconv.Quote(g.example)}
	switch {
	case g.isText() || g.example == "":
		return Doubt{}
	case d.IsDate:
		d.Conversion = g.dateConversion(len(markers) > 0)
		d.HasOneReading = !slices.ContainsFunc(g.dateFormats, hasTwoDateOrders)
	default:
		d.Conversion = g.amountConversion(len(markers) > 0)
	}
	return d
}

// dateConversion returns Doubt.Conversion for dates.
func (g *spellingGuess) dateConversion(hasMarkers bool) string {
	// Try %y before %Y, which would take 26 for the year 26.
	formats := slices.Sorted(slices.Values(g.dateFormats))
	slices.Reverse(formats)
	dayFirst := "'" + strings.Join(formats, "', '") + "'"
	monthFirst := toMonthFirst.Replace(dayFirst)
	call := func(list string) string {
		if strings.Contains(list, "', '") {
			list = "[" + list + "]"
		}
		if hasMarkers {
			return "try_strptime(" + ColumnPlaceholder + ", " + list + ")"
		}
		return "strptime(" + ColumnPlaceholder + ", " + list + ")"
	}

	switch {
	case g.needsDayFirst && g.needsMonthFirst:
		return call(dayFirst+", "+monthFirst) + " (the first format that fits a date decides)"
	case g.needsMonthFirst:
		return call(monthFirst)
	case g.needsDayFirst || dayFirst == monthFirst:
		return call(dayFirst)
	}
	return call(dayFirst) + " if the day comes first, or " + call(monthFirst) + " if the month does"
}

// amountConversion returns Doubt.Conversion for numbers.
func (g *spellingGuess) amountConversion(hasMarkers bool) string {
	cast := func(decimalMarks string) string {
		sql := "regexp_replace(" + ColumnPlaceholder + ", '[^0-9" + decimalMarks + "]', '', 'g')"
		if decimalMarks != "." {
			sql = "replace(" + sql + ", ',', '.')"
		}
		sql = "CAST(" + sql + " AS DOUBLE) * if(regexp_matches(" + ColumnPlaceholder + ", '[-−(]'), -1, 1)"
		if hasMarkers {
			return "TRY_" + sql
		}
		return sql
	}

	switch {
	case g.needsPoint && g.needsComma:
		return cast(".,")
	case g.needsComma:
		return cast(",")
	case g.needsPoint || !g.hasSeparator:
		return cast(".")
	}
	return cast(".") + " for decimal points, or " + cast(",") + " for decimal commas"
}

// jsonStringDoubt returns the readings of JSON strings that fit no time type, and any doubt about them. The quotes
// declare digits to be text, and an empty string is no reason to question that.
func (g *spellingGuess) jsonStringDoubt(markers []string) ([]Reading, Doubt) {
	hasWordMarker := slices.ContainsFunc(markers, func(marker string) bool { return marker != "" })
	isPlainNumber := !g.hasNonAmount && g.hasNonDate && !g.hasSymbol && !g.hasNonPlainNumber
	isISODate := !g.hasNonDate && g.dateFormats != nil && g.example == ""
	switch {
	case isISODate && hasWordMarker:
		return []Reading{{Type: "TIMESTAMP"}}, Doubt{Markers: markers}
	case !isPlainNumber:
		return nil, g.doubt(markers)
	case hasWordMarker, g.hasSeparator && markers != nil:
		return []Reading{{Type: "DOUBLE"}}, Doubt{Markers: markers}
	case g.hasSeparator: // "1.10" may be a price or a version, so comparing it with other text stays allowed
		return []Reading{{Type: "DOUBLE"}}, Doubt{Kind: VersionDoubt, Evidence: "strings such as " + strconv.Quote(g.example)}
	}
	return nil, Doubt{}
}

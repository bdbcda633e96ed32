package textreader

import (
	"bytes"
	"math/bits"
	"slices"
	"strings"
	"time"
)

// A date such as 03/04/2026 may begin with the day or with the month. This file chooses one order for all columns of a
// table, so that a single value such as 25/04/2026 decides for all of them. If nothing in the sample decides, the columns
// are doubtful. However, dates with dots are day first, as they are in all countries that write them.
//
// A typeSet lists formats in order of preference, so its lowest bit, x & -x, is the preferred format.

// dateOrder says whether a time format begins with the day or with the month.
type dateOrder int8

const (
	// noDateOrder applies to a format that begins with the year, or has the month's name.
	noDateOrder dateOrder = 0
	dayFirst    dateOrder = 1
	monthFirst            = -dayFirst
)

func dateOrderOfFormat(format string) dateOrder {
	format = strings.ReplaceAll(format, "%-", "%")
	day := strings.Index(format, "%d")
	month := strings.Index(format, "%m")
	switch {
	case day < 0 || month < 0 || strings.ContainsAny(format[:min(day, month)], "Yy"):
		return noDateOrder
	case day < month:
		return dayFirst
	}
	return monthFirst
}

// HaveSameDateOrder reports whether two time formats have the day and the month in the same order.
func HaveSameDateOrder(a, b string) bool { return dateOrderOfFormat(a) == dateOrderOfFormat(b) }

// HaveOppositeDateOrder reports whether one time format begins with the day, and the other with the month.
func HaveOppositeDateOrder(a, b string) bool { return dateOrderOfFormat(a)*dateOrderOfFormat(b) < 0 }

// ToISODate parses a value with a TimeFormat, and returns its date as YYYY-MM-DD.
func ToISODate(value, format string) string {
	m, _ := parseDateOrTimestamp([]byte(value), format)
	return time.Unix(m.wallSeconds, 0).UTC().Format(time.DateOnly)
}

// formatsWithDateOrder returns the set of formats that have the given order.
func (r *inferenceRules) formatsWithDateOrder(order dateOrder) (types typeSet) {
	for i, f := range r.timeFormats {
		if dateOrderOfFormat(f.format) == order {
			types |= firstTimeFormatBit << i
		}
	}
	return types
}

// inferDateOrder returns the formats that have the order of a table's dates. If the job specifies a format, that
// format decides. Otherwise the columns that fit only one order decide, provided that they agree. The result is empty
// if the order is unknown.
func (r *inferenceRules) inferDateOrder(columns []columnGuess) (formats typeSet) {
	day := r.formatsWithDateOrder(dayFirst)
	month := r.formatsWithDateOrder(monthFirst)
	orderOf := func(types typeSet) typeSet {
		switch {
		case types == 0:
		case types&^day == 0:
			return day
		case types&^month == 0:
			return month
		}
		return 0
	}

	if specified := r.userSpecifiedFormats & (day | month); specified != 0 {
		return orderOf(specified & -specified)
	}
	for i := range columns {
		formats |= orderOf(columns[i].remainingTypes())
	}
	return orderOf(formats)
}

// readDates sets the readings of a column whose values fit strptime formats, and any doubt about them. The argument
// tableFormats is the result of inferDateOrder.
func (g *typeGuess) readDates(tableFormats typeSet, c *Column) {
	types := g.remainingTypes()
	if types&g.rules.userSpecifiedFormats != 0 {
		c.Readings, _ = g.readings()
		return
	}

	// Keep the preferred format for each order.
	var inTableOrder []Reading
	for rest := types; rest != 0; rest &= rest - 1 {
		r := Reading{FutureDate: g.futureDates[rest&-rest]}
		r.Type, r.TimeFormat = g.rules.typeForBit(bits.TrailingZeros64(uint64(rest)))
		if !slices.ContainsFunc(c.Readings, func(known Reading) bool { return HaveSameDateOrder(known.TimeFormat, r.TimeFormat) }) {
			c.Readings = append(c.Readings, r)
		}
		if rest&-rest&tableFormats != 0 {
			inTableOrder = append(inTableOrder, r)
		}
	}

	all := c.Readings
	switch dotted := slices.IndexFunc(all, func(r Reading) bool { return strings.HasPrefix(r.TimeFormat, "%d.") }); {
	case dotted >= 0:
		c.Choose(all[dotted])
		// Keep the other order, in case an earlier run of the job has seen dates that fit only that.
		c.Readings = append(c.Readings, slices.Delete(all, dotted, dotted+1)...)
	case len(inTableOrder) > 0:
		c.Choose(inTableOrder[0])
	case len(all) == 1:
		c.Choose(all[0])
	default:
		c.Doubt = Doubt{Kind: DateOrderDoubt, Example: g.exampleDate}
	}
}

// NarrowDateOrder drops the readings of a column with a DateOrderDoubt that a further value contradicts. It ignores a
// value that fits none of them.
func (c *Column) NarrowDateOrder(value string) {
	text := bytes.TrimSpace([]byte(value))
	contradicts := func(r Reading) bool {
		_, ok := parseStrptime(text, r.TimeFormat)
		return !ok
	}
	if !slices.ContainsFunc(c.Readings, contradicts) {
		return
	}
	if fitting := slices.DeleteFunc(slices.Clone(c.Readings), contradicts); len(fitting) > 0 {
		c.Readings = fitting
	}
}

// recordFutureDate remembers a value if one of the given formats has a two-digit year that puts it in the future.
func (g *typeGuess) recordFutureDate(value []byte, formats typeSet) {
	for rest := formats &^ (firstTimeFormatBit - 1); rest != 0; rest &= rest - 1 {
		_, format := g.rules.typeForBit(bits.TrailingZeros64(uint64(rest)))
		if !strings.Contains(format, "%y") || g.futureDates[rest&-rest] != "" || !isInFuture(value, format) {
			continue
		}
		if g.futureDates == nil {
			g.futureDates = map[typeSet]string{}
		}
		g.futureDates[rest&-rest] = string(value)
	}
}

// isInFuture reports whether a time has yet to come in every time zone.
func isInFuture(value []byte, format string) bool {
	m, ok := parseStrptime(value, format)
	return ok && m.wallSeconds > time.Now().Unix()+secondsPerDay
}

// dayEqualsMonth reports whether a date's first two numbers are equal, so that it reads the same in both orders.
func dayEqualsMonth(date []byte) bool {
	first, rest := cutDigits(date)
	second, _ := cutDigits(rest[min(1, len(rest)):])
	return bytes.Equal(bytes.TrimLeft(first, "0"), bytes.TrimLeft(second, "0"))
}

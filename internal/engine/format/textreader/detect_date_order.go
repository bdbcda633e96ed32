package textreader

import (
	"bytes"
	"math/bits"
	"strings"
	"time"
)

// A date such as 03/04/2026 may begin with the day or with the month. This file chooses one order for all columns of a
// table, so that a single value such as 25/04/2026 decides for all of them. If nothing in the sample decides, the order
// is a guess, and a later value that fits only the other order is reported in TypeMismatch.ActualTimeFormat.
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

// SwapDayAndMonth returns a guessed TimeFormat with its day and its month exchanged.
func SwapDayAndMonth(format string) string {
	return dayMonthSwapper.Replace(format)
}

var dayMonthSwapper = strings.NewReplacer("%d", "%m", "%m", "%d")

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

// tableDateOrder is the order of day and month that all columns of a table share.
type tableDateOrder struct {
	matchingFormats, swappedFormats typeSet // the formats with this order, and the formats with the opposite order
	// isCertain means that the job's format or a column's values allow no other order.
	isCertain bool
}

// inferDateOrder decides whether the day or the month comes first in a table's dates. If the job specifies a format,
// that format decides. Otherwise the first column that fits only one order decides. If there is no such column, the day
// comes first, unless the times use AM and PM.
func (r *inferenceRules) inferDateOrder(columns []typeGuess) tableDateOrder {
	day := r.formatsWithDateOrder(dayFirst)
	month := r.formatsWithDateOrder(monthFirst)

	// Each entry is a set of formats that are still possible. The job's first format with an order takes precedence.
	specified := r.userSpecifiedFormats & (day | month)
	evidence := []typeSet{specified & -specified}
	for i := range columns {
		evidence = append(evidence, columns[i].remainingTypes())
	}

	order := tableDateOrder{matchingFormats: day, swappedFormats: month}
	for _, types := range evidence {
		switch {
		case types == 0:
		case types&^day == 0: // only day-first formats fit
			return tableDateOrder{day, month, true}
		case types&^month == 0: // only month-first formats fit
			return tableDateOrder{month, day, true}
		case types&-types&month != 0: // the preferred format is month-first, as with AM and PM
			order = tableDateOrder{matchingFormats: month, swappedFormats: day}
		}
	}
	return order
}

// chooseColumnFormat picks a format with the table's order of day and month for a date or time column. A column in the
// job's own format is left unchanged. If the column's values fit only the opposite order, its type becomes VARCHAR.
func (o tableDateOrder) chooseColumnFormat(g *typeGuess, c *Column) {
	types := g.remainingTypes()
	if c.TimeFormat == "" || types&g.rules.userSpecifiedFormats != 0 {
		return
	}

	if types&^o.swappedFormats == 0 {
		c.Type, c.Ambiguity = "VARCHAR", TypeAmbiguity{Evidence: "another order of day and month than the table", AlternativeType: c.Type}
		return
	}

	types &^= o.swappedFormats
	if o.isCertain && types&o.matchingFormats != 0 {
		types &= o.matchingFormats
	}
	c.Type, c.TimeFormat = g.rules.typeForBit(bits.TrailingZeros64(uint64(types)))
	c.ExampleDate = g.exampleDate
	c.IsDateOrderGuessed = !o.isCertain && types&-types&o.matchingFormats != 0
}

// dayEqualsMonth reports whether a date's first two numbers are equal, so that it reads the same in both orders.
func dayEqualsMonth(date []byte) bool {
	first, rest := cutDigits(date)
	second, _ := cutDigits(rest[min(1, len(rest)):])
	return bytes.Equal(bytes.TrimLeft(first, "0"), bytes.TrimLeft(second, "0"))
}

// swappedDateFormatFor computes TypeMismatch.ActualTimeFormat for a value that the builder has refused.
func (b *columnBuilder) swappedDateFormatFor(value []byte) string {
	if !b.column.IsDateOrderGuessed || b.kind != kindTime {
		return ""
	}
	other := SwapDayAndMonth(b.column.TimeFormat)
	if _, ok := parseStrptime(bytes.TrimSpace(value), other); !ok {
		return ""
	}
	return other
}

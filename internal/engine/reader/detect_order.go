package reader

import (
	"bytes"
	"math/bits"
	"strings"
	"time"
)

// dateOrder says whether a time format begins with the day or with the month.
type dateOrder int8

const (
	// noOrder applies to a format that begins with the year, or has the month's name.
	noOrder    dateOrder = 0
	dayFirst   dateOrder = 1
	monthFirst           = -dayFirst
)

func orderOf(format string) dateOrder {
	format = strings.ReplaceAll(format, "%-", "%")
	day := strings.Index(format, "%d")
	month := strings.Index(format, "%m")
	switch {
	case day < 0 || month < 0 || strings.ContainsAny(format[:min(day, month)], "Yy"):
		return noOrder
	case day < month:
		return dayFirst
	}
	return monthFirst
}

// OtherOrder returns a guessed TimeFormat with its day and its month exchanged.
func OtherOrder(format string) string {
	return orderSwapper.Replace(format)
}

var orderSwapper = strings.NewReplacer("%d", "%m", "%m", "%d")

// ISODate parses a value with a TimeFormat, and returns its date as YYYY-MM-DD.
func ISODate(value, format string) string {
	m, _ := parseMoment([]byte(value), format)
	return time.Unix(m.seconds, 0).UTC().Format(time.DateOnly)
}

// having returns the set of formats that have the given order.
func (r *guessRules) having(order dateOrder) (types typeSet) {
	for i, f := range r.formats {
		if orderOf(f.format) == order {
			types |= asFirstFormat << i
		}
	}
	return types
}

// tableOrder is the order of day and month that all columns of a table share.
type tableOrder struct {
	same, other typeSet // the formats with this order, and the formats with the opposite order
	// shown means that the order is certain: the job's format or a column's values allow no other.
	shown bool
}

// orderIn decides whether the day or the month comes first in a table's dates. If the job specifies a format, that
// format decides. Otherwise the first column that fits only one order decides. If there is no such column, the day
// comes first, unless the times use AM and PM.
func (r *guessRules) orderIn(columns []guess) tableOrder {
	day := r.having(dayFirst)
	month := r.having(monthFirst)
	evidence := []typeSet{r.first & (day | month) & -(r.first & (day | month))}
	for i := range columns {
		evidence = append(evidence, columns[i].left())
	}
	order := tableOrder{same: day, other: month}
	for _, left := range evidence {
		switch {
		case left == 0:
		case left&^day == 0:
			return tableOrder{day, month, true}
		case left&^month == 0:
			return tableOrder{month, day, true}
		case left&-left&month != 0:
			order = tableOrder{same: month, other: day}
		}
	}
	return order
}

// apply picks a format with the table's order of day and month for a date or time column. A column in the job's
// own format is left unchanged. If the column's values fit only the opposite order, its type becomes VARCHAR.
func (o tableOrder) apply(g *guess, c *Column) {
	left := g.left()
	if c.TimeFormat == "" || left&g.rules.first != 0 {
		return
	}
	if left&^o.other == 0 {
		c.Type, c.Ambiguity = "VARCHAR", Ambiguity{Has: "another order of day and month than the table", Other: c.Type}
		return
	}
	left &^= o.other
	if o.shown && left&o.same != 0 {
		left &= o.same
	}
	c.Type, c.TimeFormat = g.rules.typeAt(bits.TrailingZeros64(uint64(left)))
	c.Date = g.date
	c.OrderGuessed = !o.shown && left&-left&o.same != 0
}

// hidesOrder reports whether a date's first two numbers are equal, so that it reads the same in both orders.
func hidesOrder(date []byte) bool {
	first, rest := cutDigits(date)
	second, _ := cutDigits(rest[min(1, len(rest)):])
	return bytes.Equal(bytes.TrimLeft(first, "0"), bytes.TrimLeft(second, "0"))
}

// otherFormat computes Misfit.Format for a value that the builder has refused.
func (b *builder) otherFormat(value []byte) string {
	if !b.column.OrderGuessed || b.kind != kindTime {
		return ""
	}
	other := OtherOrder(b.column.TimeFormat)
	if _, ok := parseFormatted(bytes.TrimSpace(value), other); !ok {
		return ""
	}
	return other
}

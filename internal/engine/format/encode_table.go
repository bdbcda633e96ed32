package format

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/mattn/go-runewidth"
)

// TableOptions says how a table is drawn.
type TableOptions struct {
	// Width is the terminal's width in cells. Zero means no limit.
	Width int
	// MaxRows is the total number of rows shown, taken from the start and the end. Zero means 40.
	MaxRows int
}

const (
	defaultMaxRows = 40
	// longestCell is how much of a value is kept, in bytes.
	longestCell = 1 << 10
	// narrowest is the minimum width of a truncated column. If the table still doesn't fit, columns are left out.
	narrowest = 8
)

// table keeps the first and the last rows of a result.
type table struct {
	TableOptions
	w           io.Writer
	fields      []arrow.Field
	first, last [][]string
	rows        int

	// drawn is the layout of the rows that were drawn last. It is nil until the first rows are drawn.
	drawn          layout
	shown, omitted int // the number of rows shown and omitted so far
}

// NewTable makes an encoder that draws a table when it is closed. To fit the terminal it cuts long
// values, and then leaves out columns in the middle.
func NewTable(w io.Writer, schema *arrow.Schema, o TableOptions) Encoder {
	o.MaxRows = max(cmp.Or(o.MaxRows, defaultMaxRows), 2)
	return &table{TableOptions: o, w: w, fields: schema.Fields()}
}

// Write keeps the rows that may be shown.
func (t *table) Write(batch arrow.RecordBatch) error {
	columns := columnsOf(batch, plain)
	n := int(batch.NumRows())
	tail := t.MaxRows / 2
	for i := range n {
		switch {
		case len(t.first) < t.MaxRows-tail:
			t.first = append(t.first, tableCells(columns, i))
		case i >= n-tail:
			t.last = append(t.last, tableCells(columns, i))
			t.last = t.last[max(len(t.last)-tail, 0):]
		}
	}
	t.rows += n
	return nil
}

func tableCells(columns []column, i int) []string {
	cells := make([]string, len(columns))
	for k, c := range columns {
		cells[k] = "NULL"
		if !c.null(i) {
			cells[k] = printable(c.text(nil, i))
		}
	}
	return cells
}

// printable escapes control characters, so that a terminal doesn't interpret them.
func printable(v []byte) string {
	if len(v) > longestCell {
		return printable(v[:longestCell]) + "…"
	}
	var b strings.Builder
	for len(v) > 0 {
		r, n := utf8.DecodeRune(v)
		switch {
		case r == '\n' || r == '\t' || r == '\r':
			b.WriteString(strconv.QuoteRune(r)[1:3])
		case r == utf8.RuneError && n == 1, !unicode.IsPrint(r) && r < 0x100:
			fmt.Fprintf(&b, `\x%02x`, v[0])
		case !unicode.IsPrint(r):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteRune(r)
		}
		v = v[n:]
	}
	return b.String()
}

// flush draws the rows that have arrived so far. If nothing has been drawn yet and there are already more than
// MaxRows rows, it does nothing, and Close draws the table.
func (t *table) flush() error {
	if len(t.first) == 0 || t.drawn == nil && t.rows > t.MaxRows {
		return nil
	}
	_, err := io.WriteString(t.w, strings.Join(append(t.draw(), ""), "\n"))
	return err
}

// draw returns the lines for the rows that were added since its last call. The first call also returns the header.
func (t *table) draw() (lines []string) {
	var names []string
	for _, f := range t.fields {
		names = append(names, printable([]byte(f.Name)))
	}
	l := t.layout(names)
	if t.drawn == nil {
		lines = []string{l.rule("┌", "┬", "┐"), l.row(names, false), l.rule("├", "┼", "┤")}
	}
	for _, r := range t.first {
		lines = append(lines, l.row(r, true))
	}
	t.shown += len(t.first) + len(t.last)
	if t.rows > t.shown+t.omitted {
		lines = append(lines, l.line("│ ", " │ ", " │", func(c shownColumn) string { return runewidth.FillRight("·", c.width) }))
	}
	for _, r := range t.last {
		lines = append(lines, l.row(r, true))
	}
	t.drawn = l
	t.first = nil
	t.last = nil
	t.omitted = t.rows - t.shown
	return lines
}

// Close draws the rest of the table.
func (t *table) Close() error {
	if len(t.fields) == 0 {
		return nil
	}
	lines := t.draw()
	count := grouped(t.rows) + " rows"
	if t.rows == 1 {
		count = "1 row"
	}
	if t.omitted > 0 {
		count += fmt.Sprintf(" (%d shown)", t.shown)
	}
	_, err := io.WriteString(t.w, strings.Join(append(lines, t.drawn.rule("└", "┴", "┘"), count, ""), "\n"))
	return err
}

// grouped formats a count with commas as thousands separators.
func grouped(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", grouped(n/1000), n%1000)
}

// layout lists the columns that are drawn.
type layout []shownColumn

type shownColumn struct {
	index   int // -1 stands for the columns that are left out
	width   int
	numeric bool
}

// layout chooses which columns are drawn, and their widths. If the table is too wide, it narrows the widest
// columns first, and then leaves out columns in the middle.
func (t *table) layout(names []string) (l layout) {
	rows := slices.Concat([][]string{names}, t.first, t.last)
	total := 1
	for k, f := range t.fields {
		id := f.Type.ID()
		c := shownColumn{k, 1, arrow.IsInteger(id) || arrow.IsFloating(id) || arrow.IsDecimal(id)}
		if i := slices.IndexFunc(t.drawn, func(d shownColumn) bool { return d.index == k }); i >= 0 {
			c.width = t.drawn[i].width // never make a column narrower than it was drawn before
		}
		for _, r := range rows {
			c.width = max(c.width, runewidth.StringWidth(r[k]))
		}
		l = append(l, c)
		total = total + c.width + 3
	}
	for ; t.Width > 0 && total > t.Width; total-- {
		widest := slices.MaxFunc(l, func(a, b shownColumn) int { return a.width - b.width })
		if widest.width <= narrowest {
			break
		}
		l[widest.index].width--
	}
	for gap := len(l) / 2; t.Width > 0 && total > t.Width && len(l) > 3; {
		if l[gap].index >= 0 {
			l[gap], total = shownColumn{index: -1, width: 1}, total-l[gap].width+1
			continue
		}
		next := gap + 1
		if len(l)-next < gap {
			gap--
			next = gap
		}
		total -= l[next].width + 3
		l = slices.Delete(l, next, next+1)
	}
	return l
}

func (l layout) line(left, between, right string, cell func(shownColumn) string) string {
	cells := make([]string, len(l))
	for k, c := range l {
		cells[k] = cell(c)
	}
	return left + strings.Join(cells, between) + right
}

func (l layout) rule(left, between, right string) string {
	return l.line(left, between, right, func(c shownColumn) string { return strings.Repeat("─", c.width+2) })
}

// row draws one line of column names or of values. Numbers are aligned to the right.
func (l layout) row(cells []string, values bool) string {
	return l.line("│ ", " │ ", " │", func(c shownColumn) string {
		if c.index < 0 {
			return "…"
		}
		cell := runewidth.Truncate(cells[c.index], c.width, "…")
		if c.numeric && values {
			return runewidth.FillLeft(cell, c.width)
		}
		return runewidth.FillRight(cell, c.width)
	})
}

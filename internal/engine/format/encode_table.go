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
	"github.com/dustin/go-humanize/english"
	"github.com/mattn/go-runewidth"
)

// TableOptions says how a table is drawn.
type TableOptions struct {
	// TerminalWidth is the terminal's width in cells. Zero means no limit.
	TerminalWidth int
	// MaxRows is the total number of rows shown, taken from the start and the end. Zero means 40.
	MaxRows int
}

const (
	defaultMaxRows = 40
	// maxCellBytes is how much of a value is kept, in bytes.
	maxCellBytes = 1 << 10
	// minColumnWidth is the minimum width of a truncated column. If the table still doesn't fit, columns are left out.
	minColumnWidth = 8
)

// tableEncoder keeps the first and the last rows of a result.
type tableEncoder struct {
	TableOptions
	w                  io.Writer
	fields             []arrow.Field
	headRows, tailRows [][]string
	rowCount           int

	// lastDrawnLayout is the layout of the rows that were drawn last. It is nil until the first rows are drawn.
	lastDrawnLayout                tableLayout
	shownRowCount, omittedRowCount int // the number of rows shown and omitted so far
}

// NewTableEncoder makes an encoder that draws a table when it is closed. To fit the terminal it cuts long
// values, and then leaves out columns in the middle.
func NewTableEncoder(w io.Writer, schema *arrow.Schema, o TableOptions) Encoder {
	o.MaxRows = max(cmp.Or(o.MaxRows, defaultMaxRows), 2)
	return &tableEncoder{TableOptions: o, w: w, fields: schema.Fields()}
}

// Write keeps the rows that may be shown.
func (t *tableEncoder) Write(batch arrow.RecordBatch) error {
	columns := newColumnFormatters(batch, styleText)
	n := int(batch.NumRows())
	maxTailRows := t.MaxRows / 2

	for i := range n {
		switch {
		case len(t.headRows) < t.MaxRows-maxTailRows:
			t.headRows = append(t.headRows, formatTableCells(columns, i))
		case i >= n-maxTailRows:
			t.tailRows = append(t.tailRows, formatTableCells(columns, i))
			t.tailRows = t.tailRows[max(len(t.tailRows)-maxTailRows, 0):]
		}
	}
	t.rowCount += n
	return nil
}

func formatTableCells(columns []columnFormatter, i int) []string {
	cells := make([]string, len(columns))
	for k, c := range columns {
		cells[k] = "NULL"
		if !c.isNull(i) {
			cells[k] = escapeUnprintable(c.appendValue(nil, i))
		}
	}
	return cells
}

// escapeUnprintable escapes control characters, so that a terminal doesn't interpret them.
func escapeUnprintable(v []byte) string {
	if len(v) > maxCellBytes {
		return escapeUnprintable(v[:maxCellBytes]) + "…"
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
func (t *tableEncoder) flush() error {
	needsSingleDraw := t.lastDrawnLayout == nil && t.rowCount > t.MaxRows
	if len(t.headRows) == 0 || needsSingleDraw {
		return nil
	}
	_, err := io.WriteString(t.w, strings.Join(append(t.drawPendingRows(), ""), "\n"))
	return err
}

// drawPendingRows returns the lines for the rows that were added since its last call. The first call also returns the
// header.
func (t *tableEncoder) drawPendingRows() (lines []string) {
	var names []string
	for _, f := range t.fields {
		names = append(names, escapeUnprintable([]byte(f.Name)))
	}

	l := t.computeLayout(names)
	if t.lastDrawnLayout == nil {
		lines = []string{l.formatBorder("┌", "┬", "┐"), l.formatRow(names, false), l.formatBorder("├", "┼", "┤")}
	}
	for _, r := range t.headRows {
		lines = append(lines, l.formatRow(r, true))
	}

	t.shownRowCount += len(t.headRows) + len(t.tailRows)
	if t.rowCount > t.shownRowCount+t.omittedRowCount {
		lines = append(lines, l.formatLine("│ ", " │ ", " │", func(c columnLayout) string { return runewidth.FillRight("·", c.width) }))
	}
	for _, r := range t.tailRows {
		lines = append(lines, l.formatRow(r, true))
	}

	t.lastDrawnLayout = l
	t.headRows = nil
	t.tailRows = nil
	t.omittedRowCount = t.rowCount - t.shownRowCount
	return lines
}

// Close draws the rest of the table.
func (t *tableEncoder) Close() error {
	if len(t.fields) == 0 {
		return nil
	}
	lines := t.drawPendingRows()

	count := english.Plural(t.rowCount, "row", "rows")
	if t.omittedRowCount > 0 {
		count += fmt.Sprintf(" (%d shown)", t.shownRowCount)
	}

	_, err := io.WriteString(t.w, strings.Join(append(lines, t.lastDrawnLayout.formatBorder("└", "┴", "┘"), count, ""), "\n"))
	return err
}

// tableLayout lists the columns that are drawn.
type tableLayout []columnLayout

type columnLayout struct {
	fieldIndex int // -1 stands for the columns that are left out
	width      int
	isNumeric  bool
}

// computeLayout chooses which columns are drawn, and their widths. If the table is too wide, it narrows the widest
// columns first, and then leaves out columns in the middle.
func (t *tableEncoder) computeLayout(names []string) (l tableLayout) {
	const cellFrameWidth = 3 // a space on each side of the value, and the border that follows

	// Give each column the width of its longest value.
	rows := slices.Concat([][]string{names}, t.headRows, t.tailRows)
	tableWidth := 1 // the left border
	for k, f := range t.fields {
		id := f.Type.ID()
		c := columnLayout{k, 1, arrow.IsInteger(id) || arrow.IsFloating(id) || arrow.IsDecimal(id)}
		if i := slices.IndexFunc(t.lastDrawnLayout, func(d columnLayout) bool { return d.fieldIndex == k }); i >= 0 {
			c.width = t.lastDrawnLayout[i].width // never make a column narrower than it was drawn before
		}
		for _, r := range rows {
			c.width = max(c.width, runewidth.StringWidth(r[k]))
		}
		l = append(l, c)
		tableWidth += c.width + cellFrameWidth
	}

	// Narrow the widest column, one cell at a time.
	for ; t.TerminalWidth > 0 && tableWidth > t.TerminalWidth; tableWidth-- {
		widest := slices.MaxFunc(l, func(a, b columnLayout) int { return a.width - b.width })
		if widest.width <= minColumnWidth {
			break
		}
		l[widest.fieldIndex].width--
	}

	// Replace the middle column by an ellipsis, and then remove its neighbours from whichever side has more columns.
	for gap := len(l) / 2; t.TerminalWidth > 0 && tableWidth > t.TerminalWidth && len(l) > 3; {
		if l[gap].fieldIndex >= 0 {
			l[gap], tableWidth = columnLayout{fieldIndex: -1, width: 1}, tableWidth-l[gap].width+1
			continue
		}
		next := gap + 1
		if len(l)-next < gap {
			gap--
			next = gap
		}
		tableWidth -= l[next].width + cellFrameWidth
		l = slices.Delete(l, next, next+1)
	}
	return l
}

func (l tableLayout) formatLine(left, between, right string, cell func(columnLayout) string) string {
	cells := make([]string, len(l))
	for k, c := range l {
		cells[k] = cell(c)
	}
	return left + strings.Join(cells, between) + right
}

func (l tableLayout) formatBorder(left, between, right string) string {
	return l.formatLine(left, between, right, func(c columnLayout) string { return strings.Repeat("─", c.width+2) })
}

// formatRow draws one line of column names or of values. Numbers are aligned to the right.
func (l tableLayout) formatRow(cells []string, alignNumbers bool) string {
	return l.formatLine("│ ", " │ ", " │", func(c columnLayout) string {
		if c.fieldIndex < 0 {
			return "…"
		}
		cell := runewidth.Truncate(cells[c.fieldIndex], c.width, "…")
		if c.isNumeric && alignNumbers {
			return runewidth.FillLeft(cell, c.width)
		}
		return runewidth.FillRight(cell, c.width)
	})
}

package view

import (
	"io"
	"slices"
	"strings"
	"unicode/utf8"
)

// Column is a column of a Table.
type Column struct {
	Title string
	// OmitRank ranks the columns that may be omitted if the table is too wide. Columns with a higher
	// rank are omitted first. A column of rank 0 is always shown.
	OmitRank   int
	AlignRight bool // align to the right, for numbers
}

// Table is a text table that can shrink to a given width. To fit, it first omits optional columns, and
// then shortens the text in the widest columns.
type Table struct {
	Columns []Column
	Rows    [][]string
}

// AddRow appends a row with one cell for each column.
func (t *Table) AddRow(cells ...string) { t.Rows = append(t.Rows, cells) }

const (
	// MinTruncatedWidth is the minimum width of shortened text, in characters.
	MinTruncatedWidth = 8
	// maxReservedWidth is the most characters that Table.chooseColumns reserves for a text column when it decides which
	// optional columns to show. Longer text is shortened to make room.
	maxReservedWidth = 24
	// columnGap separates two columns.
	columnGap = "  "
)

// Write writes the table. The parameter width is the maximum line length; 0 means no limit.
func (t *Table) Write(to io.Writer, width int) error {
	shown, widths := t.chooseColumns(width)
	var b strings.Builder
	titles := make([]string, len(t.Columns))
	for i, c := range t.Columns {
		titles[i] = c.Title
	}

	t.writeRow(&b, titles, shown, widths)
	for _, row := range t.Rows {
		t.writeRow(&b, row, shown, widths)
	}
	_, err := io.WriteString(to, b.String())
	return err
}

// chooseColumns chooses the columns to show, and returns their indexes. It also returns the width of every column.
// The parameter width is the maximum line length in characters; 0 means no limit.
func (t *Table) chooseColumns(width int) (shown []int, widths []int) {
	// Measure the columns.
	widths = make([]int, len(t.Columns))
	var wanted []int // the indexes of all columns, except empty optional ones
	for i, c := range t.Columns {
		widths[i] = utf8.RuneCountInString(c.Title)
		empty := len(t.Rows) > 0
		for _, row := range t.Rows {
			widths[i] = max(widths[i], utf8.RuneCountInString(row[i]))
			empty = empty && row[i] == ""
		}
		if !empty || c.OmitRank == 0 {
			wanted = append(wanted, i)
		}
	}

	// Take the columns in order of importance, as long as they fit. A text column needs no more than maxReservedWidth
	// here, because it can be truncated.
	slices.SortStableFunc(wanted, func(a, b int) int { return t.Columns[a].OmitRank - t.Columns[b].OmitRank })
	freeWidth := width
	for _, i := range wanted {
		neededWidth := len(columnGap) + widths[i]
		if !t.Columns[i].AlignRight {
			neededWidth = min(neededWidth, len(columnGap)+maxReservedWidth)
		}
		// The first column has no gap before it, which leaves room for one more gap.
		if width == 0 || t.Columns[i].OmitRank == 0 || neededWidth <= freeWidth+len(columnGap) {
			shown = append(shown, i)
			freeWidth -= neededWidth
		}
	}
	slices.Sort(shown)

	// Narrow the widest column, one character at a time, until the line fits.
	for width > 0 && lineWidth(shown, widths) > width {
		widest := slices.MaxFunc(shown, func(a, b int) int { return widths[a] - widths[b] })
		if widths[widest] <= MinTruncatedWidth {
			break
		}
		widths[widest]--
	}
	return shown, widths
}

func lineWidth(shown, widths []int) int {
	sum := len(columnGap) * max(len(shown)-1, 0)
	for _, i := range shown {
		sum += widths[i]
	}
	return sum
}

func (t *Table) writeRow(b *strings.Builder, cells []string, shown, widths []int) {
	var line strings.Builder
	for position, i := range shown {
		if position > 0 {
			line.WriteString(columnGap)
		}
		text := Truncate(cells[i], widths[i])
		padding := strings.Repeat(" ", widths[i]-utf8.RuneCountInString(text))
		if t.Columns[i].AlignRight {
			text = padding + text
		} else {
			text += padding
		}
		line.WriteString(text)
	}
	b.WriteString(strings.TrimRight(line.String(), " ") + "\n")
}

package describe

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/client/view"
)

const (
	// lineWidth is the width at which the list of columns wraps, in characters.
	lineWidth = 80
	// maxValueWidth is the maximum width of a minimum or maximum value in the table, in characters. A timestamp with
	// a time zone fits.
	maxValueWidth = 32
	// labelWidth is the width of the labels at the left.
	labelWidth = 9
)

// WriteFormatAndColumns writes the first part of the description: the files, their format and their columns. This part
// is known before the data is read.
func (in *Input) WriteFormatAndColumns(to io.Writer) error {
	var b strings.Builder
	if !in.hasNoFiles {
		writeLabelledLines(&b, "files", view.FormatInt(in.Files)+" ("+view.FormatBytes(in.Bytes)+")")
	}
	format := in.Format
	if len(in.Compression) > 0 {
		format += ", compressed with " + strings.Join(in.Compression, " and ")
	}
	writeLabelledLines(&b, "format", format)
	if in.CSV != nil {
		writeLabelledLines(&b, "dialect", wrapCommaList(in.CSV.formatOptions())...)
	}

	var columns, times, doubtful []string
	for _, c := range in.Columns {
		columns = append(columns, c.Name+" "+c.Type)
		if c.TimeFormat != "" {
			times = append(times, c.Name+" as "+c.TimeFormat)
		}
		if c.IsDoubtful {
			doubtful = append(doubtful, c.Name)
		}
	}
	writeLabelledLines(&b, "columns", wrapCommaList(columns)...)
	writeLabelledLines(&b, "times", wrapCommaList(times)...)
	writeLabelledLines(&b, "doubtful", wrapCommaList(doubtful)...)
	writeLabelledLines(&b, "notes", in.Notes...)

	_, err := io.WriteString(to, b.String())
	return err
}

// formatOptions returns the CSV options as texts, such as "delimiter ','". A rarely used option is left out if it has
// its default value.
func (d *Dialect) formatOptions() []string {
	header := "no header"
	if d.Header {
		header = "header"
	}
	list := []string{"delimiter " + quoteOptionValue(d.Delimiter), "quote " + quoteOptionValue(d.Quote), header}

	add := func(name, value, defaultValue string) {
		if value != defaultValue {
			list = append(list, name+" "+quoteOptionValue(value))
		}
	}
	add("escape", d.Escape, d.Quote)
	add("comment", d.Comment, "")
	add("decimal", cmp.Or(d.Decimal, "."), ".")
	add("thousands", d.Thousands, "")
	for _, null := range d.Null {
		add("null", null, "")
	}
	if d.Skip > 0 {
		list = append(list, fmt.Sprint("skip ", d.Skip))
	}
	return list
}

// quoteOptionValue puts an option's value in single quotes, and escapes it as the option's flag expects.
func quoteOptionValue(value string) string {
	escaped := strconv.Quote(value)
	return "'" + strings.NewReplacer(`\"`, `"`, `\\`, `\`).Replace(escaped[1:len(escaped)-1]) + "'"
}

// wrapCommaList joins items with commas into lines that fit beside a label.
func wrapCommaList(items []string) (lines []string) {
	for _, item := range items {
		switch last := len(lines) - 1; {
		case last < 0:
			lines = []string{item}
		case labelWidth+len(lines[last])+len(", ,")+len(item) <= lineWidth: // leave room for a comma on both sides
			lines[last] += ", " + item
		default:
			lines[last] += ","
			lines = append(lines, item)
		}
	}
	return lines
}

// writeLabelledLines writes the given lines, and puts the label to the left of the first line. If there are no lines,
// it writes nothing.
func writeLabelledLines(b *strings.Builder, label string, lines ...string) {
	for _, line := range lines {
		fmt.Fprintf(b, "%-*s%s\n", labelWidth, label, view.Sanitize(line))
		label = ""
	}
}

// WriteSummary writes the number of records, and a table with a row for each column. The parameter width
// is the maximum line length; 0 means no limit.
func (in *Input) WriteSummary(to io.Writer, width int) error {
	distinct := "~DISTINCT"
	if in.DistinctIsExact {
		distinct = "DISTINCT"
	}

	table := &view.Table{Columns: []view.Column{
		{Title: "COLUMN"}, {Title: "TYPE"}, {Title: "NULLS", AlignRight: true}, {Title: distinct, AlignRight: true},
		{Title: "MIN"}, {Title: "MAX"}, {Title: "MEAN", AlignRight: true, OmitRank: 1}, {Title: "STDDEV", AlignRight: true, OmitRank: 2},
	}}
	for _, c := range in.summarizedColumns() {
		table.AddRow(
			c.Name,
			view.Truncate(c.Type, maxValueWidth),
			view.FormatInt(c.Nulls),
			view.FormatInt(c.Distinct),
			formatValue(c.Min),
			formatValue(c.Max),
			formatStatistic(c.Mean),
			formatStatistic(c.Stddev),
		)
	}

	var b strings.Builder
	writeLabelledLines(&b, "records", view.FormatInt(in.Records))
	b.WriteString("\n")
	_ = table.Write(&b, width) // a Builder never fails
	if len(in.Columns) > maxSummarizedColumns {
		fmt.Fprintf(&b, "only the first %d of %s columns have a summary\n", maxSummarizedColumns, view.FormatInt(int64(len(in.Columns))))
	}
	_, err := io.WriteString(to, b.String())
	return err
}

// formatValue formats a value for the table. It shows an empty string in quotes, to distinguish it from a missing
// value.
func formatValue(value *string) string {
	if value == nil {
		return ""
	}
	return cmp.Or(view.Truncate(*value, maxValueWidth), "''")
}

// formatStatistic formats a statistic with six significant digits. A number from 1e5 to 1e15 is rounded to a whole
// number instead, which avoids an exponent.
func formatStatistic(value *float64) string {
	switch {
	case value == nil:
		return ""
	case math.Abs(*value) >= 1e5 && math.Abs(*value) < 1e15:
		return strconv.FormatFloat(*value, 'f', 0, 64)
	}
	return strconv.FormatFloat(*value, 'g', 6, 64)
}

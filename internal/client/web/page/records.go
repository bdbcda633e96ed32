package page

import (
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// resultTable is the part of a result that fits the page.
type resultTable struct {
	Columns       []tableCell
	Rows          []tableRow
	BarColumnName string // the name of the column that the bars show, if any
	Caption       string
}

type tableRow struct {
	Cells []tableCell
	Bar   int // the length of the row's bar, in percent
}

type tableCell struct {
	Text    string
	Numeric bool
}

// buildResultTable truncates a result to the page's limits. If a column other than the first contains only non-negative
// numbers, the table also shows it as bars; of several such columns, the last one is used.
func (ls limitScale) buildResultTable(result *Result) (t resultTable) {
	const maxRows, maxColumns, maxCells = 100, 30, 1500
	columns := firstN(maxColumns, result.Columns)
	width := max(len(columns), 1)
	rows := firstN(min(maxRows, ls.apply(maxCells)/width), result.Rows)
	t.Rows = make([]tableRow, len(rows))

	for i := range width {
		texts := make([]string, len(rows))
		for j, row := range rows {
			if i < len(row) {
				texts[j] = row[i]
			}
		}

		values := parseNumericColumn(texts)
		for j, text := range texts {
			// A cell may have 100 bytes, or more if there are fewer than four columns.
			t.Rows[j].Cells = append(t.Rows[j].Cells, tableCell{ls.truncate(max(400/width, 100), text), values != nil && len(columns) > 0})
		}
		if len(columns) > 0 {
			t.Columns = append(t.Columns, tableCell{ls.truncate(100, columns[i]), values != nil})
		}
		if i > 0 && len(values) > 1 && slices.Min(values) >= 0 {
			t.addBars(t.Columns[i].Text, values)
		}
	}

	t.Caption = formatCount(len(rows), "row", "rows")
	if result.HasMoreRows || len(rows) < len(result.Rows) {
		t.Caption = "The first " + t.Caption
	}
	if len(columns) < len(result.Columns) {
		t.Caption += ", " + formatInt(len(columns)) + " of " + formatInt(len(result.Columns)) + " columns"
	}
	return t
}

func (t *resultTable) addBars(column string, values []float64) {
	t.BarColumnName = column
	top := slices.Max(values)
	for i, v := range values {
		t.Rows[i].Bar = scaleToLength(v, top, 100)
	}
}

// parseNumericColumn parses the values of a column as numbers, with 0 for NULL. It returns nil if any other value is
// not a number.
func parseNumericColumn(texts []string) (values []float64) {
	for _, text := range texts {
		v, err := strconv.ParseFloat(text, 64)
		if err != nil && text != "" && text != "NULL" {
			return nil
		}
		values = append(values, v)
	}
	return values
}

// formatProgramOutput returns the end of the programs' output.
func (ls limitScale) formatProgramOutput(entries []*pb.LogEntry) string {
	var b strings.Builder
	for _, e := range entries {
		_ = view.WriteLogEntry(&b, e) // a Builder doesn't fail
	}
	return ls.truncateStart(16_000, strings.TrimRight(b.String(), "\n"))
}

// formatBadRecordCount formats the number of bad records that failed with the error e. The number may be approximate,
// because a batch reports only its first errors.
func formatBadRecordCount(job *pb.Job, e *pb.ErrorCount) string {
	if e.GetBadRecords() > 0 && job.GetStats().GetCounters().GetRecordsSkipped() > protocol.MaxReportedBadRecords {
		return "about " + formatInt(e.GetBadRecords())
	}
	return formatInt(e.GetBadRecords())
}

// exampleBadRecords returns a job's first bad records.
func exampleBadRecords(j Job) (records []*pb.BadRecord) {
	const maxExamples = 20
	for _, l := range firstN(maxExamples, j.DeadLetters) {
		records = append(records, &pb.BadRecord{
			File: l.GetFile(), Offset: l.GetOffset(), Record: string(protocol.DeadLetterRecord(l)), Reason: l.GetFailure().GetMessage(),
		})
	}
	if job := j.Detail.GetJob(); records == nil {
		records = slices.Concat(job.GetFailure().GetBadRecords(), job.GetStats().GetSkipped())
	}
	return firstN(maxExamples, records)
}

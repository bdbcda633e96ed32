package page

import (
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// table is the part of a result that fits the page.
type table struct {
	Columns []cell
	Rows    []tableRow
	Charted string // the name of the column that the bars show, if any
	Caption string
}

type tableRow struct {
	Cells []cell
	Bar   int // the length of the row's bar, in percent
}

type cell struct {
	Text    string
	Numeric bool
}

func (r room) table(result *Result) (t table) {
	const maxRows, maxColumns, maxCells = 100, 30, 1500
	columns := first(maxColumns, result.Columns)
	width := max(len(columns), 1)
	rows := first(min(maxRows, r.of(maxCells)/width), result.Rows)
	t.Rows = make([]tableRow, len(rows))
	for i := range width {
		texts := make([]string, len(rows))
		for j, row := range rows {
			if i < len(row) {
				texts[j] = row[i]
			}
		}
		values := numbers(texts)
		for j, text := range texts {
			t.Rows[j].Cells = append(t.Rows[j].Cells, cell{r.clip(max(400/width, 100), text), values != nil && len(columns) > 0})
		}
		if len(columns) > 0 {
			t.Columns = append(t.Columns, cell{r.clip(100, columns[i]), values != nil})
		}
		if i > 0 && len(values) > 1 && slices.Min(values) >= 0 {
			t.chart(t.Columns[i].Text, values)
		}
	}
	t.Caption = count(len(rows), "row", "rows")
	if result.More || len(rows) < len(result.Rows) {
		t.Caption = "The first " + t.Caption
	}
	if len(columns) < len(result.Columns) {
		t.Caption += ", " + number(len(columns)) + " of " + number(len(result.Columns)) + " columns"
	}
	return t
}

func (t *table) chart(column string, values []float64) {
	t.Charted = column
	top := slices.Max(values)
	for i, v := range values {
		t.Rows[i].Bar = scale(v, top, 100)
	}
}

// numbers parses the values of a column as numbers, with 0 for NULL. It returns nil if any other value is not a
// number.
func numbers(texts []string) (values []float64) {
	for _, text := range texts {
		v, err := strconv.ParseFloat(text, 64)
		if err != nil && text != "" && text != "NULL" {
			return nil
		}
		values = append(values, v)
	}
	return values
}

// output returns the end of the programs' output.
func (r room) output(entries []*pb.LogEntry) string {
	var b strings.Builder
	for _, e := range entries {
		_ = view.WriteLogEntry(&b, e) // a Builder doesn't fail
	}
	return r.tail(16_000, strings.TrimRight(b.String(), "\n"))
}

// badRecords formats the number of bad records that failed with the error e. The number may be approximate,
// because a batch reports only its first errors.
func badRecords(job *pb.Job, e *pb.ErrorCount) string {
	if e.GetBadRecords() > 0 && job.GetStats().GetCounters().GetRecordsSkipped() > protocol.MaxBadRecords {
		return "about " + number(e.GetBadRecords())
	}
	return number(e.GetBadRecords())
}

// examples returns a job's first bad records.
func examples(j Job) (records []*pb.BadRecord) {
	const most = 20
	for _, l := range first(most, j.Letters) {
		records = append(records, &pb.BadRecord{
			File: l.GetFile(), Offset: l.GetOffset(), Record: string(protocol.LetterRecord(l)), Reason: l.GetFailure().GetMessage(),
		})
	}
	if job := j.Detail.GetJob(); records == nil {
		records = slices.Concat(job.GetFailure().GetBadRecords(), job.GetStats().GetSkipped())
	}
	return first(most, records)
}

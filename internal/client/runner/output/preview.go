package output

import (
	"bytes"
	"context"
	"encoding/csv"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
)

// The limits of a Preview.
const previewRows, previewBytes, previewValueBytes = 100, 256 << 10, 1 << 10

// Preview keeps the first rows that pass through a Writer. It can be read while the Writer is in use. A nil
// Preview keeps nothing.
type Preview struct {
	mu sync.Mutex
	previewed
}

// previewed is the content of a Preview: either records or text.
type previewed struct {
	records *Rows
	text    []byte
	isCSV   bool
	size    int  // in bytes
	full    bool // a limit was reached, and part of the result was left out
}

// Rows is the start of a result.
type Rows struct {
	Columns []string // empty for lines of text, which have one value in each row
	Values  [][]string
	More    bool // the result has further rows
	Binary  bool // the result is binary data, and can't be shown as rows
}

// SetPreview makes the Writer copy its first rows to p. Call it after Prepare.
func (w *Writer) SetPreview(p *Preview) {
	w.preview = p
	p.startText(w.Format == CSV)
}

// ReadPreview reads the first rows of a job's stored result.
func ReadPreview(ctx context.Context, client *api.Client, job *pb.Job) (*Preview, error) {
	result, err := client.Result(ctx, job.GetId(), api.AcceptingPieces(), api.AllowPartial())
	if err != nil {
		return nil, err
	}
	defer result.Close()
	p := &Preview{}
	w := &Writer{to: untilFull{p}, preview: p}
	if err := w.WriteResult(job, result); err != nil && !p.full {
		return nil, err
	}
	return p, nil
}

// untilFull is a writer that discards its input. It fails once the preview is full, which stops the reading of the
// result.
type untilFull struct{ preview *Preview }

func (u untilFull) Write(p []byte) (int, error) {
	if u.preview.full {
		return 0, errors.New("the preview is full")
	}
	return len(p), nil
}

func (p *Preview) change(apply func()) {
	if p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		apply()
	}
}

// startText empties the preview for a new result. If isCSV is true, the text must begin with a header line.
func (p *Preview) startText(isCSV bool) {
	p.change(func() { p.previewed = previewed{isCSV: isCSV} })
}

func (p *Preview) addText(text []byte) {
	p.change(func() {
		if p.records == nil && !p.full {
			p.text = append(p.text, text[:min(len(text), previewBytes-p.size)]...)
			p.size += len(text)
			p.full = p.size > previewBytes
		}
	})
}

func (p *Preview) startRecords(schema *arrow.Schema) {
	p.change(func() { p.previewed = previewed{records: &Rows{Columns: format.Distinct(schema)}} })
}

func (p *Preview) needsRows() (needs bool) {
	p.change(func() { needs = !p.full })
	return needs
}

func (p *Preview) addRecords(batch arrow.RecordBatch) {
	p.change(func() {
		textOf := format.ValueTexts(batch)
		for row := range int(batch.NumRows()) {
			p.full = len(p.records.Values) == previewRows || p.size > previewBytes
			if p.full {
				return
			}
			values := make([]string, batch.NumCols())
			for column := range values {
				text, _ := textOf(nil, row, column)
				values[column] = strings.Clone(protocol.Clip(string(text), previewValueBytes))
				p.size += len(values[column]) + 1
			}
			p.records.Values = append(p.records.Values, values)
		}
	})
}

// Rows returns the first rows of the result, at most 100.
func (p *Preview) Rows() Rows {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.records != nil {
		return Rows{Columns: p.records.Columns, Values: slices.Clone(p.records.Values), More: p.full}
	}
	if !p.isCSV && bytes.IndexByte(p.text, 0) >= 0 {
		return Rows{Binary: true}
	}
	rows := Rows{}
	text := strings.ToValidUTF8(string(p.text), "\uFFFD")
	if p.isCSV {
		rows.Columns, rows.Values = firstOfCSV(text)
	} else {
		rows.Values = firstLines(text)
	}
	// Drop the last row, which is either beyond the limit or truncated.
	rows.More = p.full || len(rows.Values) > previewRows
	if rows.More && len(rows.Values) > 1 {
		rows.Values = rows.Values[:len(rows.Values)-1]
	}
	return rows
}

// firstOfCSV returns the header, and at most previewRows+1 rows.
func firstOfCSV(text string) (header []string, rows [][]string) {
	for text != "" && len(rows) <= previewRows {
		// Treat an empty line as a row with one NULL. Package csv would skip the line.
		row := []string{""}
		size := 1
		if text[0] != '\n' {
			reader := csv.NewReader(strings.NewReader(text))
			reader.LazyQuotes = true
			row, _ = reader.Read() // can't fail, because any text is valid with LazyQuotes
			size = int(reader.InputOffset())
		}
		text = text[size:]
		if header == nil {
			header = row
		} else {
			rows = append(rows, row)
		}
	}
	return header, rows
}

// firstLines returns at most previewRows+1 rows.
func firstLines(text string) (rows [][]string) {
	for line := range strings.Lines(text) {
		rows = append(rows, []string{strings.TrimRight(line, "\r\n")})
		if len(rows) > previewRows {
			break
		}
	}
	return rows
}

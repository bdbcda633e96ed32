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
const (
	maxPreviewRows       = 100
	maxPreviewBytes      = 256 << 10
	maxPreviewValueBytes = 1 << 10
)

// Preview keeps the first rows that pass through a Writer. It can be read while the Writer is in use. A nil
// Preview keeps nothing.
type Preview struct {
	mu sync.Mutex
	previewContent
}

// previewContent is the content of a Preview: either records or text.
type previewContent struct {
	records     *PreviewRows
	text        []byte
	isCSV       bool
	sizeBytes   int
	isTruncated bool // a limit was reached, and part of the result was left out
}

// PreviewRows is the start of a result.
type PreviewRows struct {
	Columns []string // empty for lines of text, which have one value in each row
	Values  [][]string
	More    bool // the result has further rows
	Binary  bool // the result is binary data, and can't be shown as rows
}

// SetPreview makes the Writer copy its first rows to p. Call it after NegotiateFormat.
func (w *Writer) SetPreview(p *Preview) {
	w.preview = p
	p.resetForText(w.Format == CSV)
}

// ReadPreview reads the first rows of a job's stored result.
func ReadPreview(ctx context.Context, client *api.Client, job *pb.Job) (*Preview, error) {
	result, err := client.Result(ctx, job.GetId(), api.AcceptingPieces(), api.AllowPartial())
	if err != nil {
		return nil, err
	}
	defer result.Close()

	p := &Preview{}
	w := &Writer{destination: previewLimitWriter{p}, preview: p}
	if err := w.WriteResult(job, result); err != nil && !p.isTruncated {
		return nil, err
	}
	return p, nil
}

// previewLimitWriter is a writer that discards its input. It fails once the preview is full, which stops the reading of
// the result.
type previewLimitWriter struct{ preview *Preview }

func (w previewLimitWriter) Write(p []byte) (int, error) {
	if w.preview.isTruncated {
		return 0, errors.New("the preview is full")
	}
	return len(p), nil
}

// withLock calls apply while holding the lock. It does nothing for a nil Preview.
func (p *Preview) withLock(apply func()) {
	if p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		apply()
	}
}

// resetForText empties the preview for a new result. If isCSV is true, the text must begin with a header line.
func (p *Preview) resetForText(isCSV bool) {
	p.withLock(func() { p.previewContent = previewContent{isCSV: isCSV} })
}

func (p *Preview) addText(text []byte) {
	p.withLock(func() {
		if p.records == nil && !p.isTruncated {
			p.text = append(p.text, text[:min(len(text), maxPreviewBytes-p.sizeBytes)]...)
			p.sizeBytes += len(text)
			p.isTruncated = p.sizeBytes > maxPreviewBytes
		}
	})
}

func (p *Preview) resetForRecords(schema *arrow.Schema) {
	p.withLock(func() {
		p.previewContent = previewContent{records: &PreviewRows{Columns: format.UniqueColumnNames(schema)}}
	})
}

func (p *Preview) needsRows() (needs bool) {
	p.withLock(func() { needs = !p.isTruncated })
	return needs
}

func (p *Preview) addRecords(batch arrow.RecordBatch) {
	p.withLock(func() {
		textOf := format.NewCellFormatter(batch)
		for row := range int(batch.NumRows()) {
			p.isTruncated = len(p.records.Values) == maxPreviewRows || p.sizeBytes > maxPreviewBytes
			if p.isTruncated {
				return
			}

			values := make([]string, batch.NumCols())
			for column := range values {
				text, _ := textOf(nil, row, column)
				values[column] = strings.Clone(protocol.Truncate(string(text), maxPreviewValueBytes))
				p.sizeBytes += len(values[column]) + 1
			}
			p.records.Values = append(p.records.Values, values)
		}
	})
}

// Rows returns the first rows of the result, at most 100.
func (p *Preview) Rows() PreviewRows {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.records != nil {
		return PreviewRows{Columns: p.records.Columns, Values: slices.Clone(p.records.Values), More: p.isTruncated}
	}
	if !p.isCSV && bytes.IndexByte(p.text, 0) >= 0 {
		return PreviewRows{Binary: true}
	}

	rows := PreviewRows{}
	text := strings.ToValidUTF8(string(p.text), "\uFFFD")
	if p.isCSV {
		rows.Columns, rows.Values = firstCSVRows(text)
	} else {
		rows.Values = firstLines(text)
	}

	// Drop the last row, which is either beyond the limit or truncated.
	rows.More = p.isTruncated || len(rows.Values) > maxPreviewRows
	if rows.More && len(rows.Values) > 1 {
		rows.Values = rows.Values[:len(rows.Values)-1]
	}
	return rows
}

// firstCSVRows returns the header, and at most maxPreviewRows+1 rows.
func firstCSVRows(text string) (header []string, rows [][]string) {
	for text != "" && len(rows) <= maxPreviewRows {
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

// firstLines returns at most maxPreviewRows+1 rows.
func firstLines(text string) (rows [][]string) {
	for line := range strings.Lines(text) {
		rows = append(rows, []string{strings.TrimRight(line, "\r\n")})
		if len(rows) > maxPreviewRows {
			break
		}
	}
	return rows
}

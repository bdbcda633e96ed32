// Package textreader turns CSV, JSON and lines into Arrow record batches and bad records. It decides where a record
// begins, which dialect a text has, and which values fit a type. It opens no files, and the caller decides how to
// handle a bad record.
//
// During planning, [DetectCSV] and [DetectJSON] infer a [Dialect] and the columns from samples of the input. During
// execution, [Dialect.FindRecordStart] aligns a byte range with the records of a file, a [Scanner] cuts the range into
// blocks of whole records, and a [Decoder] converts blocks into batches. Blocks are independent, so several decoders
// can work on one text.
//
// Methods with a parameter named last work on a text that may be incomplete. If last is true, no more text follows,
// so the end of the text also ends its final record.
package textreader

import (
	"bytes"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/base/bom"
)

// Format is a kind of text.
type Format uint8

// The formats.
const (
	Lines Format = iota
	CSV
	JSON
)

// WhitespaceDelimiter is the delimiter that stands for any run of spaces and tabs.
const WhitespaceDelimiter = `\s+`

// Dialect describes how a text is written. Fields that don't apply to the text's format are ignored.
type Dialect struct {
	Format Format
	// MaxRecordBytes is the maximum length of a record, in bytes. It must be positive.
	MaxRecordBytes int64 `json:"MaxRecord"`

	// Delimiter separates CSV fields: one or several bytes, or WhitespaceDelimiter.
	Delimiter string
	// Quote encloses CSV fields; 0 for none. Inside quotes, two quotes stand for one.
	Quote byte
	// Escape is the escape character inside quotes, or 0 for none. A Quote or Escape that follows it is taken
	// literally.
	Escape byte
	// Comment is the byte that begins a CSV comment line, or 0 for none.
	Comment byte
	// RejectAmbiguousComments turns a comment line into a bad record if the line has as many fields as a record.
	RejectAmbiguousComments bool `json:"CheckComments"`
	// LinesEndInCR means that CSV lines end in \r. Otherwise they end in \n, and any \r before the \n is
	// ignored.
	LinesEndInCR bool `json:"CarriageReturn"`
	// SkipLines is the number of preamble lines at the start of a CSV file.
	SkipLines int `json:"Skip"`
	// Header means that the first CSV record after the preamble has the column names.
	Header bool
	// IsHeaderProven means that the header can't be a record, as when it has a word above a column of numbers.
	IsHeaderProven bool `json:",omitempty"`
	// Lenient accepts unescaped quotes inside quoted CSV fields, and ignores surplus fields.
	Lenient bool
	// NullPadding accepts CSV records that have too few fields. The missing fields at the end are NULL.
	NullPadding bool
	// NullValues are the CSV values that mean NULL. An empty field always means NULL.
	NullValues []string `json:"Nulls"`
	// DecimalMark and ThousandsSeparator are the separators in CSV numbers. If they are 0, numbers have a decimal point
	// and no thousands separator.
	DecimalMark        byte
	ThousandsSeparator byte `json:"Thousands"`

	// MultilineJSON means that JSON values may span lines, or be the elements of an array.
	// Such a text can't be split between batches.
	MultilineJSON bool `json:"Documents"`

	// RecordStartPattern matches the first line of each record in the format Lines. If it is nil, each line is a
	// record.
	RecordStartPattern *regexp.Regexp `json:"RecordStart"`
}

// Newline returns the byte that ends a line.
func (d *Dialect) Newline() byte {
	if d.Format == CSV && d.LinesEndInCR {
		return '\r'
	}
	return '\n'
}

// FirstRecordEnd returns the length of the first record of text, including its line end. It returns -1 if
// more text is needed. The `last` argument says that no more text follows. Empty lines and
// comments count as records here.
//
// FirstRecordEnd defines where records begin. Everything else in this package agrees with it.
func (d *Dialect) FirstRecordEnd(text []byte, last bool) int {
	switch {
	case len(text) == 0:
		return -1
	case d.Format == JSON && d.MultilineJSON:
		return jsonValueEnd(text, last)
	case d.Format == Lines && d.RecordStartPattern != nil:
		return d.multilineRecordEnd(text, last)
	}

	end := d.lineEnd(text, 0, last)
	if end > 0 && d.hasQuote(text[:end]) {
		end, _ = d.scanCSVRecord(text, last, nil)
	}
	return end
}

// lineEnd returns the end of the line that holds text[at]; -1 if more text is needed.
func (d *Dialect) lineEnd(text []byte, at int, last bool) int {
	if i := bytes.IndexByte(text[at:], d.Newline()); i >= 0 {
		return at + i + 1
	}
	if last {
		return len(text)
	}
	return -1
}

// multilineRecordEnd returns the start of the next line that matches RecordStartPattern.
func (d *Dialect) multilineRecordEnd(text []byte, last bool) int {
	at := d.lineEnd(text, 0, last)
	for at > 0 && (at < len(text) || !last) {
		end := d.lineEnd(text, at, last)
		if end > 0 && d.RecordStartPattern.Match(TrimLineEnd(text[at:end])) {
			break
		}
		at = end
	}
	return at
}

func (d *Dialect) hasQuote(text []byte) bool {
	return d.Format == CSV && d.Quote != 0 && bytes.IndexByte(text, d.Quote) >= 0
}

// isOneRecordPerLine reports whether each line of text is one record.
func (d *Dialect) isOneRecordPerLine(text []byte) bool {
	return !d.hasQuote(text) && (d.Format != JSON || !d.MultilineJSON) && (d.Format != Lines || d.RecordStartPattern == nil)
}

// CompleteRecords finds the complete records at the start of text. It returns their total size in bytes, and their
// number.
func (d *Dialect) CompleteRecords(text []byte, last bool) (size, records int) {
	size, records, index := d.completeRecordsAndIndex(text, last)
	if index != nil {
		structuralIndexPool.Put(index)
	}
	return size, records
}

// completeRecordsAndIndex is like CompleteRecords, but also returns the text's structural index if it had to build one
// that covers all the records.
func (d *Dialect) completeRecordsAndIndex(text []byte, last bool) (size, records int, index *csvStructuralIndex) {
	if d.isOneRecordPerLine(text) {
		size = bytes.LastIndexByte(text, d.Newline()) + 1
		records = bytes.Count(text, []byte{d.Newline()})
	} else if d.Format == CSV {
		size, records, index = d.completeRecordsByIndex(text)
	}

	// Find the remaining records one at a time.
	for {
		end := d.FirstRecordEnd(text[size:], last)
		if end < 0 {
			return size, records, index
		}
		size += end
		records++
		index = nil
	}
}

// ScanHeader returns the length of the text before a file's first record. That text is any byte order mark, and in CSV
// also the preamble and the header. The length is -1 if more text is needed. ScanHeader also returns the header line.
func (d *Dialect) ScanHeader(text []byte, last bool) (size int, header []byte) {
	if bytes.HasPrefix(text, []byte(bom.UTF8)) {
		size = len(bom.UTF8)
	} else if !last && len(text) < len(bom.UTF8) && bytes.HasPrefix([]byte(bom.UTF8), text) {
		return -1, nil
	}

	if d.Format != CSV {
		return size, nil
	}
	for line := 0; line < d.SkipLines && (size < len(text) || !last); line++ {
		size = d.lineEnd(text, size, last)
		if size < 0 {
			return -1, nil
		}
	}

	// The header is the first record that is neither a comment nor blank.
	for d.Header && (size < len(text) || !last) {
		end := d.FirstRecordEnd(text[size:], last)
		if end < 0 {
			return -1, nil
		}
		record := text[size : size+end]
		size += end
		if !d.IsComment(record) && !d.IsBlankLine(record) {
			return size, record
		}
	}
	return size, nil
}

// IsComment reports whether a line of CSV is a comment.
func (d *Dialect) IsComment(record []byte) bool {
	return d.Comment != 0 && len(record) > 0 && record[0] == d.Comment
}

// IsBlankLine reports whether a line of CSV has only spaces and tabs, none of which separates fields.
func (d *Dialect) IsBlankLine(record []byte) bool {
	line := TrimLineEnd(record)
	return len(bytes.TrimLeft(line, " \t")) == 0 && !strings.Contains(unsafeString(line), d.Delimiter)
}

// TrimLineEnd returns a record without its final \n and the carriage returns before that.
func TrimLineEnd(record []byte) []byte {
	n := len(record)
	if n > 0 && record[n-1] == '\n' {
		n--
	}
	for n > 0 && record[n-1] == '\r' {
		n--
	}
	return record[:n]
}

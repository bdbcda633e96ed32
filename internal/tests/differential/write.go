package differential

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"
)

// This file writes the text formats of the input. It deliberately shares no code with Millrace's own writers, so that a
// bug in a writer can't cancel out the same bug in a reader.

// formatFile returns the uncompressed content of a text file with the given records.
func (d FileDialect) formatFile(columns []InputColumn, rows [][]nullableText) string {
	var b strings.Builder
	switch d.Format {
	case "csv":
		d.writeCSV(&b, columns, rows)
	case "json":
		d.writeJSONLines(&b, columns, rows)
	default:
		for _, row := range rows {
			b.WriteString(*row[0] + d.LineEnding)
		}
	}

	if s := b.String(); d.OmitsFinalNewline && d.canOmitFinalNewline(s) {
		return strings.TrimSuffix(s, d.LineEnding)
	}
	return b.String()
}

// canOmitFinalNewline reports whether the last record would still be read as a record without its line ending.
func (d FileDialect) canOmitFinalNewline(s string) bool {
	s = strings.TrimSuffix(s, d.LineEnding)
	return s != "" && !strings.HasSuffix(s, "\n")
}

func (d FileDialect) writeCSV(b *strings.Builder, columns []InputColumn, rows [][]nullableText) {
	if d.OmitsHeaderIfEmpty && len(rows) == 0 {
		return
	}

	for i := range d.PreambleLines {
		fmt.Fprintf(b, "%d. written by nobody%s", i, d.LineEnding)
	}
	if d.HasHeader {
		names := make([]nullableText, len(columns))
		for i, c := range columns {
			names[i] = textValue(c.Name)
		}
		d.writeCSVRecord(b, names)
	}

	for _, row := range rows {
		spelled := make([]nullableText, len(row))
		for i, v := range row {
			spelled[i] = d.applyDateLayout(columns[i], v)
		}
		d.writeCSVRecord(b, spelled)
	}
}

// applyDateLayout returns a value as it is written in CSV, in the dialect's date format.
func (d FileDialect) applyDateLayout(c InputColumn, v nullableText) nullableText {
	layout := map[string]string{"d": isoDateLayout, "t": isoDateLayout + " 15:04:05"}[c.Kind]
	if v == nil || layout == "" || d.DateLayout == isoDateLayout {
		return v
	}
	at, err := time.Parse(layout, *v)
	if err != nil {
		panic(fmt.Sprintf("the kind %s made %q", c.Kind, *v))
	}
	return textValue(at.Format(strings.Replace(layout, isoDateLayout, d.DateLayout, 1)))
}

func (d FileDialect) writeCSVRecord(b *strings.Builder, fields []nullableText) {
	for i, v := range fields {
		if i > 0 {
			b.WriteString(d.Delimiter)
		}
		switch {
		case v == nil && (len(fields) > 1 || d.NullText != ""):
			b.WriteString(d.NullText)
		case v == nil: // write "", because an empty line is not a record
			b.WriteString(d.Quote + d.Quote)
		// Quote a field that is empty, contains a special character, or begins or ends with white space.
		case d.QuotesAllFields || *v == "" || strings.ContainsAny(*v, d.Delimiter+d.Quote+d.Escape+"\r\n#") || strings.TrimSpace(*v) != *v:
			b.WriteString(d.Quote + d.escapeQuotes(*v) + d.Quote)
		default:
			b.WriteString(*v)
		}
	}
	b.WriteString(d.LineEnding)
}

func (d FileDialect) escapeQuotes(s string) string {
	if d.Escape != d.Quote {
		s = strings.ReplaceAll(s, d.Escape, d.Escape+d.Escape)
	}
	return strings.ReplaceAll(s, d.Quote, d.Escape+d.Quote)
}

func (d FileDialect) writeJSONLines(b *strings.Builder, columns []InputColumn, rows [][]nullableText) {
	for _, row := range rows {
		var fields []string
		for i, v := range row {
			if v != nil || !d.OmitsNullFields {
				fields = append(fields, quoteJSON(columns[i].Name)+":"+formatJSONValue(columns[i], v))
			}
		}
		b.WriteString("{" + strings.Join(fields, ", ") + "}" + d.LineEnding)
	}
}

// formatJSONValue returns a value as JSON. Times have the form of RFC 3339.
func formatJSONValue(c InputColumn, v nullableText) string {
	switch {
	case v == nil:
		return "null"
	case columnKindsByName[c.Kind].isUnquotedInJSON || c.Kind == "loose" && strings.Trim(*v, "0123456789") == "":
		return *v
	case c.Kind == "tz":
		return quoteJSON(strings.Replace(*v, " ", "T", 1))
	}
	return quoteJSON(*v)
}

func quoteJSON(s string) string {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	if err := e.Encode(s); err != nil {
		panic(err) // encoding a string can't fail
	}
	return strings.TrimSuffix(b.String(), "\n")
}

// compress compresses a file. A gzip file gets two members, one for each half.
func (d FileDialect) compress(s string) ([]byte, error) {
	var b bytes.Buffer
	var err error
	switch d.Compression {
	case "gzip":
		for _, part := range []string{s[:len(s)/2], s[len(s)/2:]} {
			err = writeAndClose(gzip.NewWriter(&b), part, err)
		}
	case "zstd":
		var w io.WriteCloser
		if w, err = zstd.NewWriter(&b); err == nil {
			err = writeAndClose(w, s, nil)
		}
	default:
		return []byte(s), nil
	}
	return b.Bytes(), err
}

// writeAndClose writes s and closes w. If err, the error of an earlier call, is not nil, it only returns err.
func writeAndClose(w io.WriteCloser, s string, err error) error {
	if err == nil {
		_, err = io.WriteString(w, s)
	}
	if err == nil {
		err = w.Close()
	}
	return err
}

// writeFile writes a file, and creates its parent folders.
func writeFile(path string, data []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o644)
}

package combos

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

// text returns the uncompressed content of a text file with the given records.
func (d Dialect) text(columns []Column, rows [][]value) string {
	var b strings.Builder
	switch d.Format {
	case "csv":
		d.csv(&b, columns, rows)
	case "json":
		d.json(&b, columns, rows)
	default:
		for _, row := range rows {
			b.WriteString(*row[0] + d.Ends)
		}
	}
	if s := b.String(); d.Ragged && d.mayEndBare(s) {
		return strings.TrimSuffix(s, d.Ends)
	}
	return b.String()
}

// mayEndBare reports whether the last record would still be read as a record without its line ending.
func (d Dialect) mayEndBare(s string) bool {
	s = strings.TrimSuffix(s, d.Ends)
	return s != "" && !strings.HasSuffix(s, "\n")
}

func (d Dialect) csv(b *strings.Builder, columns []Column, rows [][]value) {
	if d.Blank && len(rows) == 0 {
		return
	}
	for i := range d.Skip {
		fmt.Fprintf(b, "%d. written by nobody%s", i, d.Ends)
	}
	if d.Header {
		names := make([]value, len(columns))
		for i, c := range columns {
			names[i] = text(c.Name)
		}
		d.record(b, names)
	}
	for _, row := range rows {
		spelled := make([]value, len(row))
		for i, v := range row {
			spelled[i] = d.spell(columns[i], v)
		}
		d.record(b, spelled)
	}
}

// spell returns a value as it is written in CSV, in the dialect's date format.
func (d Dialect) spell(c Column, v value) value {
	layout := map[string]string{"d": isoDates, "t": isoDates + " 15:04:05"}[c.Kind]
	if v == nil || layout == "" || d.Dates == isoDates {
		return v
	}
	at, err := time.Parse(layout, *v)
	if err != nil {
		panic(fmt.Sprintf("the kind %s made %q", c.Kind, *v))
	}
	return text(at.Format(strings.Replace(layout, isoDates, d.Dates, 1)))
}

func (d Dialect) record(b *strings.Builder, fields []value) {
	for i, v := range fields {
		if i > 0 {
			b.WriteString(d.Delimiter)
		}
		switch {
		case v == nil && (len(fields) > 1 || d.Null != ""):
			b.WriteString(d.Null)
		case v == nil: // write "", because an empty line is not a record
			b.WriteString(d.Quote + d.Quote)
		case d.Quoted || *v == "" || strings.ContainsAny(*v, d.Delimiter+d.Quote+d.Escape+"\r\n#") || strings.TrimSpace(*v) != *v:
			b.WriteString(d.Quote + d.escaped(*v) + d.Quote)
		default:
			b.WriteString(*v)
		}
	}
	b.WriteString(d.Ends)
}

func (d Dialect) escaped(s string) string {
	if d.Escape != d.Quote {
		s = strings.ReplaceAll(s, d.Escape, d.Escape+d.Escape)
	}
	return strings.ReplaceAll(s, d.Quote, d.Escape+d.Quote)
}

func (d Dialect) json(b *strings.Builder, columns []Column, rows [][]value) {
	for _, row := range rows {
		var fields []string
		for i, v := range row {
			if v != nil || !d.Sparse {
				fields = append(fields, quoteJSON(columns[i].Name)+":"+fragment(columns[i], v))
			}
		}
		b.WriteString("{" + strings.Join(fields, ", ") + "}" + d.Ends)
	}
}

// fragment returns a value as JSON. Times have the form of RFC 3339.
func fragment(c Column, v value) string {
	switch {
	case v == nil:
		return "null"
	case kinds[c.Kind].bare || c.Kind == "loose" && strings.Trim(*v, "0123456789") == "":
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

// pack compresses a file. A gzip file gets two members, one for each half.
func (d Dialect) pack(s string) ([]byte, error) {
	var b bytes.Buffer
	var err error
	switch d.Compression {
	case "gzip":
		for _, part := range []string{s[:len(s)/2], s[len(s)/2:]} {
			err = fill(gzip.NewWriter(&b), part, err)
		}
	case "zstd":
		var w io.WriteCloser
		if w, err = zstd.NewWriter(&b); err == nil {
			err = fill(w, s, nil)
		}
	default:
		return []byte(s), nil
	}
	return b.Bytes(), err
}

func fill(w io.WriteCloser, s string, err error) error {
	if err == nil {
		_, err = io.WriteString(w, s)
	}
	if err == nil {
		err = w.Close()
	}
	return err
}

// put writes a file, and creates its parent folders.
func put(path string, data []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o644)
}

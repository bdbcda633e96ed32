package sources

import (
	"bytes"
	"cmp"
	"encoding/csv"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source"
)

// appendSample joins a stream's first appends into one file, from which the stream's columns are inferred. It leaves out
// what an appendParser would, because another producer's header, for example, would make each column look like text.
//
// The format is not known yet, so the sample guesses it. A wrong guess only leaves records out of the sample.
type appendSample struct {
	raw, cleaned []byte
	json         *appendParser // nil until the first append
	csv          *appendParser // nil until the first line that may be a header
}

func (s *appendSample) add(m InputMessage) {
	if m.Append.GetTruncated() {
		return
	}
	s.raw = append(s.raw, m.Text...)
	if m.Append == nil {
		s.cleaned = append(s.cleaned, m.Text...)
		return
	}

	parser := s.parserFor(bom.Trim(m.Text), m.Append.GetProducer())
	for _, part := range parser.parse(m.Text, m.Append) {
		if part.hasRecords {
			s.cleaned = append(s.cleaned, parser.inFirstOrder(part)...)
		}
	}
	if len(bytes.TrimSpace(s.cleaned)) == 0 {
		s.csv = nil
	} else if s.csv != nil {
		s.csv.format.Header = true // only now, so that the first header stays in the sample
	}
}

// parserFor guesses the format of an append.
func (s *appendSample) parserFor(text []byte, producer string) *appendParser {
	if s.json == nil {
		format := TextFormat{Dialect: textreader.Dialect{Format: textreader.JSON}}
		s.json = &appendParser{format: format, producers: map[string]ProducerState{}}
	}
	start := bytes.TrimSpace(text)
	looksLikeJSON := len(start) == 0 || start[0] == '{' || start[0] == '[' || bytes.Contains(text, []byte("\n{"))
	isInQuotes := s.csv != nil && s.csv.producers[producer].IsInQuotes
	if looksLikeJSON && !isInQuotes || s.json.producers[producer].OpenJSON != "" {
		return s.json
	}

	if s.csv == nil {
		header, _, _ := bytes.Cut(start, []byte("\n"))
		delimiter := cmp.Or(source.MostFrequentDelimiter(header), ",")
		dialect := textreader.Dialect{Format: textreader.CSV, Delimiter: delimiter, Quote: '"', MaxRecordBytes: api.MaxAppendBytes}
		format := TextFormat{Dialect: dialect, HeaderColumns: headerNames(&dialect, header)}
		s.csv = &appendParser{format: format, producers: map[string]ProducerState{}}
	}
	return s.csv
}

// inFirstOrder returns a part's records, with their fields in the order of the stream's first header.
func (p *appendParser) inFirstOrder(part appendPart) []byte {
	columns := p.chunkColumns(part.state)
	if columns == nil {
		return part.text
	}
	indexByName := make(map[string]int, len(columns))
	for i, name := range columns {
		indexByName[name] = i
	}

	var text bytes.Buffer
	w := csv.NewWriter(&text)
	w.Comma = rune(p.format.Delimiter[0])
	for block := (textreader.Block{Text: part.text}); len(block.Text) > 0; {
		record, _ := block.PopRecord(&p.format.Dialect)
		fields, err := p.format.SplitFields(record)
		if err != nil || len(fields) != len(columns) {
			continue
		}
		ordered := make([]string, len(p.format.HeaderColumns))
		for i, name := range p.format.HeaderColumns {
			if at, found := indexByName[name]; found {
				ordered[i] = fields[at]
			}
		}
		_ = w.Write(ordered) // writing to memory can't fail
	}
	w.Flush()
	return text.Bytes()
}

// text returns the sample. If no record is left, it returns the input as it is, so that planning can say what is wrong.
func (s *appendSample) text() []byte {
	if len(bytes.TrimSpace(s.cleaned)) == 0 {
		return cloneWholeLines(s.raw)
	}
	return cloneWholeLines(s.cleaned)
}

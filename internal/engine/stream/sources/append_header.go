package sources

import (
	"cmp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file finds the CSV header of each producer, which gives the order of the fields in that producer's records.

// maxLinesBeforeHeader limits the search for a header in the appends of a producer that has already sent records.
const maxLinesBeforeHeader = 20

// readHeader returns the range of the header with which an append begins, if any, and the producer's new state. Lines with
// the wrong number of fields, such as a startup message, may come before the header.
//
// A producer need not send a header, and one that restarts may send another. A line therefore counts as a header only if
// it consists of the stream's column names, or includes all of them. A first line that has any of these names and also
// others may be a header or a record, and either mistake would change values.
func (p *appendParser) readHeader(text []byte, state ProducerState) (from, to int, _ ProducerState) {
	dialect := p.format.Dialect
	if state.AwaitsFirstRecord && dialect.SkipLines > 0 {
		if size, line := dialect.ScanHeader(text, false); size > 0 {
			if columns, match := p.matchHeader(headerNames(&dialect, line)); match == isHeader {
				return 0, size, ProducerState{Columns: columns}
			}
		}
	}

	dialect.SkipLines = 0
	fieldCount := p.fieldCount(state)
	for lines := 0; state.AwaitsFirstRecord || lines <= maxLinesBeforeHeader; lines++ {
		size, line := dialect.ScanHeader(text[from:], false)
		if line == nil {
			break
		}
		names := headerNames(&dialect, line)
		switch columns, match := p.matchHeader(names); {
		case match == isHeader:
			return from, from + size, ProducerState{Columns: columns}
		case match == mayBeHeader && state.AwaitsFirstRecord:
			state.HasUnclearHeader = true
		}
		if len(names) == fieldCount {
			state.AwaitsFirstRecord = false
			break
		}
		from += size
	}
	return 0, 0, state
}

type headerMatch int

const (
	isRecord headerMatch = iota
	mayBeHeader
	isHeader
)

// matchHeader compares a line's fields with the stream's first header. It returns them as in ProducerState.Columns.
func (p *appendParser) matchHeader(fields []string) (columns string, _ headerMatch) {
	first := p.firstHeader()
	names := slices.Clone(fields)
	indexByName := make(map[string]int, len(first))
	for i, name := range first {
		indexByName[sqlname.FoldCase(name)] = i
	}

	isFirstHeader := slices.EqualFunc(names, first, sqlname.Equal)
	matches, hasWord := 0, false
	for i, name := range names {
		if at, found := indexByName[sqlname.FoldCase(name)]; found {
			delete(indexByName, sqlname.FoldCase(name))
			matches++
			hasWord = hasWord || name != "" && !p.format.IsNumber(name)
			names[i] = p.format.HeaderColumns[at] // which may differ because of csv.names
		}
	}

	switch {
	case !hasWord: // numbers, as in the header 0,1, recur in the records
		return "", isRecord
	case isFirstHeader:
		return "", isHeader
	case matches == min(len(names), len(first)) && matches > 1:
		return strings.Join(names, nameSeparator), isHeader
	}
	return "", mayBeHeader
}

// firstHeader returns the names in the stream's first header, which are those of the first HeaderColumns unless the job has
// renamed them.
func (p *appendParser) firstHeader() []string {
	saved := p.producers[firstHeaderKey].Columns
	if saved == "" {
		return p.format.HeaderColumns
	}
	names := strings.Split(saved, nameSeparator)
	return names[:min(len(names), len(p.format.HeaderColumns))]
}

// chunkColumns returns Chunk.Columns for the records of a producer.
func (p *appendParser) chunkColumns(state ProducerState) []string {
	if state.Columns != "" {
		return strings.Split(state.Columns, nameSeparator)
	}
	if saved := p.producers[firstHeaderKey].Columns; saved != "" {
		if n := strings.Count(saved, nameSeparator) + 1; n < len(p.format.HeaderColumns) { // the stream has more columns
			return p.format.HeaderColumns[:n]
		}
	}
	return nil
}

// fieldCount returns the number of fields in the records of a producer, or 0 if the stream has no header.
func (p *appendParser) fieldCount(state ProducerState) int {
	return cmp.Or(len(p.chunkColumns(state)), len(p.format.HeaderColumns))
}

// headerNames returns the fields of a line, as valid UTF-8 and without surrounding spaces.
func headerNames(dialect *textreader.Dialect, line []byte) []string {
	if len(line) == 0 {
		return nil
	}
	names, _ := dialect.SplitFields(line)
	for i, name := range names {
		names[i] = strings.ToValidUTF8(strings.TrimSpace(name), "\ufffd")
	}
	return names
}

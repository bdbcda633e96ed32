package sources

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The appends of all producers lie back to back in the input, but each must be read on its own, because a record that one
// append leaves open would swallow the start of the next. The coordinator can't check an append, since it parses no
// data and may not know the format yet. This file therefore divides each append into whole records, text that begins a
// file, and parts of records, which become dead letters.
//
// The result depends only on the append and on its producer's ProducerState, which is saved with the stream's positions.
// A replay therefore finds the same records.

// ProducerState is what a producer's earlier appends of CSV mean for its next one. It is stored as JSON.
type ProducerState struct {
	// Columns has the names in the producer's latest header, joined by nameSeparator. It is empty if the producer's records
	// have the order of the stream's first header.
	Columns string `json:",omitempty"`
	// HasUnclearHeader means that the producer's first line may or may not be a header, so its records can't be read.
	HasUnclearHeader bool `json:",omitempty"`
	// IsInQuotes means that an append has ended inside a quoted field, whose end may still come.
	IsInQuotes bool `json:",omitempty"`
}

const (
	nameSeparator = "\x00"
	// firstHeaderKey is the name under which the stream's first header is kept among the producers. No producer has it.
	firstHeaderKey = ""
)

// The reasons for dead letters.
const (
	reasonSpansLines    = "the JSON value spans several lines: send each record on one line, within one append"
	reasonOpenQuote     = "the append ends inside a quoted field: send each record within one append"
	reasonEndsRecord    = "it is the end of a record that an earlier append began: send each record within one append"
	reasonUnclearHeader = "the producer's first line has only some of the stream's column names, so the order of its columns is " +
		"unknown: begin an append with a header that has all of them"
)

// appendPart is a piece of an append.
type appendPart struct {
	text []byte
	// hasRecords is true for whole records. Any other text is a dead letter if it has a rejection, and is otherwise skipped.
	hasRecords bool
	rejection  string
	// state is the producer's state after the text.
	state ProducerState
}

// appendParser divides appends into parts.
type appendParser struct {
	format    TextFormat
	producers map[string]ProducerState
}

// parse divides an append, or the rest of one, and updates its producer's state. Some parts may be empty.
func (p *appendParser) parse(text []byte, info *workpb.AppendInfo) (parts []appendPart) {
	state := p.producers[info.GetProducer()]
	take := func(size int, part appendPart) {
		part.text = text[:size]
		part.state = state
		parts = append(parts, part)
		text = text[size:]
	}
	if info.GetTruncated() {
		take(len(text), appendPart{rejection: fmt.Sprintf("the record is longer than %d bytes, the limit of an append, "+
			"so only its beginning is kept: shorten it, or follow a file", api.MaxAppendBytes-1)})
		return parts
	}

	isWhole := int64(len(text)) == info.GetBytes()
	beginsFile := isWhole && info.GetFromPosition() == 0
	if isWhole && bytes.HasPrefix(text, []byte(bom.UTF8)) {
		beginsFile = true
		take(len(bom.UTF8), appendPart{})
	}

	switch p.format.Format {
	case textreader.JSON:
		for len(text) > 0 {
			from, to := textreader.FindSpanningJSON(text)
			take(from, appendPart{hasRecords: true})
			take(to-from, appendPart{rejection: reasonSpansLines})
		}
		return parts
	case textreader.Lines:
		take(len(text), appendPart{hasRecords: true})
		return parts
	}

	if isWhole && state.IsInQuotes && bytes.IndexByte(text, p.format.Quote) >= 0 {
		state.IsInQuotes = false
		take(p.quotedRemainderLength(text), appendPart{rejection: reasonEndsRecord})
	} else if isWhole {
		var headerBytes int
		headerBytes, state = p.readHeader(text, state, beginsFile)
		take(headerBytes, appendPart{})
	}

	size, _ := p.format.CompleteRecords(text, false)
	unfinishedBytes := len(text) - size
	for state.HasUnclearHeader && len(text) > unfinishedBytes {
		take(p.format.FirstRecordEnd(text, true), appendPart{rejection: reasonUnclearHeader})
	}
	take(len(text)-unfinishedBytes, appendPart{hasRecords: true})
	if unfinishedBytes > 0 {
		state.IsInQuotes = true
		take(unfinishedBytes, appendPart{rejection: reasonOpenQuote})
	}
	p.producers[info.GetProducer()] = state
	return parts
}

// quotedRemainderLength returns the length of the text that completes a record whose quoted field is open, or 0 if the text
// doesn't look like that.
func (p *appendParser) quotedRemainderLength(text []byte) int {
	quote := []byte{p.format.Quote}
	record := slices.Concat(quote, text)
	record = record[:max(p.format.FirstRecordEnd(record, false), 1)]
	if _, err := p.format.SplitFields(record); err != nil || bytes.Count(record, quote)%2 != 0 {
		return 0
	}
	return len(record) - len(quote)
}

// readHeader returns the length of the header with which an append begins, if any, and the producer's new state.
//
// A producer need not send a header, and one that restarts may send another. A line therefore counts as a header only if
// it consists of the stream's column names, or includes all of them. A first line that has many of these names and also
// others may be a header or a record, and either mistake would change values.
func (p *appendParser) readHeader(text []byte, state ProducerState, beginsFile bool) (size int, _ ProducerState) {
	dialect := p.format.Dialect
	if !dialect.Header {
		return 0, state
	}
	if beginsFile && dialect.SkipLines > 0 {
		if size, line := dialect.ScanHeader(text, false); size > 0 {
			if columns, match := p.matchHeader(line); match == isHeader {
				return size, ProducerState{Columns: columns}
			}
		}
	}

	dialect.SkipLines = 0
	size, line := dialect.ScanHeader(text, false)
	switch columns, match := p.matchHeader(line); {
	case match == isHeader:
		return size, ProducerState{Columns: columns}
	case match == mayBeHeader && beginsFile:
		return 0, ProducerState{HasUnclearHeader: true}
	}
	return 0, state
}

type headerMatch int

const (
	isRecord headerMatch = iota
	mayBeHeader
	isHeader
)

// matchHeader compares a line with the stream's first header. It returns the line's names as in ProducerState.Columns.
func (p *appendParser) matchHeader(line []byte) (columns string, _ headerMatch) {
	first := p.firstHeader()
	names := headerNames(&p.format.Dialect, line)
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

	switch comparable := min(len(names), len(first)); {
	case !hasWord: // numbers, as in the header 0,1, recur in the records
		return "", isRecord
	case isFirstHeader:
		return "", isHeader
	case matches == comparable && matches > 1:
		return strings.Join(names, nameSeparator), isHeader
	case 2*matches >= comparable:
		return "", mayBeHeader
	}
	return "", isRecord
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

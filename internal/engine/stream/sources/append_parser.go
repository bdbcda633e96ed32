package sources

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The appends of all producers lie back to back in the input, but each must be read on its own, because a record that one
// append leaves open would swallow the start of the next. The coordinator can't check an append, since it parses no
// data and may not know the format yet. This file therefore divides each append into whole records, text that begins a
// file, and parts of records, which become dead letters. While a producer has left a record open, its appends are such
// parts too, even if they look like records, until one of them ends the record or can't continue it.
//
// The result depends only on the append and on its producer's ProducerState, which is saved with the stream's positions.
// A replay therefore finds the same records.

// ProducerState is what a producer's earlier appends mean for its next one. It is stored as JSON.
type ProducerState struct {
	// Columns has the names in the producer's latest header, joined by nameSeparator. It is empty if the producer's records
	// have the order of the stream's first header.
	Columns string `json:",omitempty"`
	// AwaitsFirstRecord means that the producer has begun a CSV file, but has sent neither a header nor a record.
	AwaitsFirstRecord bool `json:",omitempty"`
	// HasUnclearHeader means that the producer's first line may or may not be a header, so its records can't be read.
	HasUnclearHeader bool `json:",omitempty"`
	// IsInQuotes means that an append has ended inside a quoted field, whose end may still come.
	IsInQuotes bool `json:",omitempty"`
	// RecordsInQuotes counts the lines of that field that would pass for records.
	RecordsInQuotes int `json:",omitempty"`
	// OpenJSON is the JSON value inside which an append has ended.
	OpenJSON textreader.OpenJSON `json:",omitempty"`
}

// maxRecordsInQuotes is how many lines of an open quoted field may look like records. Any text without quotes
// can continue such a field, so without a limit, one stray quote would turn all later records into dead letters.
const maxRecordsInQuotes = 10

const (
	nameSeparator = "\x00"
	// firstHeaderKey is the name under which the stream's first header is kept among the producers. No producer has it.
	firstHeaderKey = ""
)

// The reasons for dead letters.
const (
	reasonSpansLines      = "the JSON value is cut off or spans several lines: send each record on one line, within one append"
	reasonOpenQuote       = "the append ends inside a quoted field: send each record within one append"
	reasonContinuesRecord = "it continues a record that an earlier append left open: send each record within one append"
	reasonBeforeHeader    = "the line comes before the header of the CSV input"
	reasonUnclearHeader   = "the producer's first line has only some of the stream's column names, so the order of its columns is " +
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

// appendCutter cuts parts from the start of an append.
type appendCutter struct {
	text  []byte // what has not been cut yet
	state ProducerState
	parts []appendPart
}

// take cuts a part, which gets the current state. Only a part without records may have another state than the one before.
func (c *appendCutter) take(size int, part appendPart) {
	part.text = c.text[:size]
	part.state = c.state
	c.parts = append(c.parts, part)
	c.text = c.text[size:]
}

// parse divides an append, or the rest of one, and updates its producer's state. Some parts may be empty.
func (p *appendParser) parse(text []byte, info *workpb.AppendInfo) []appendPart {
	c := &appendCutter{text: text, state: p.producers[info.GetProducer()]}
	if info.GetTruncated() {
		c.take(len(text), appendPart{rejection: p.truncationReason(text)})
		return c.parts
	}

	isWhole := int64(len(text)) == info.GetBytes()
	hasBOM := isWhole && bytes.HasPrefix(text, []byte(bom.UTF8))
	if hasBOM || isWhole && info.GetFromPosition() == 0 { // the append begins a file
		c.state = ProducerState{Columns: c.state.Columns, HasUnclearHeader: c.state.HasUnclearHeader, AwaitsFirstRecord: p.format.Header}
	}
	if hasBOM {
		c.take(len(bom.UTF8), appendPart{})
	}

	switch p.format.Format {
	case textreader.JSON:
		c.cutJSON()
	case textreader.Lines:
		c.take(len(c.text), appendPart{hasRecords: true})
	default:
		p.cutCSV(c, isWhole)
	}
	p.producers[info.GetProducer()] = c.state
	return c.parts
}

// truncationReason says why a producer has marked a record as incomplete.
func (p *appendParser) truncationReason(text []byte) string {
	if p.format.Format == textreader.CSV && len(text) < api.MaxAppendBytes {
		if _, err := p.format.SplitFields(text); errors.Is(err, textreader.ErrUnclosedQuote) {
			return err.Error()
		}
	}
	return fmt.Sprintf("the record is longer than %d bytes, the limit of an append, "+
		"so only its beginning is kept: shorten it, or follow a file", api.MaxAppendBytes-1)
}

func (c *appendCutter) cutJSON() {
	if c.state.OpenJSON != "" {
		size, open := c.state.OpenJSON.ContinueWith(c.text)
		c.state.OpenJSON = open
		c.take(size, appendPart{rejection: reasonContinuesRecord})
	}
	for len(c.text) > 0 {
		from, to, open := textreader.FindSpanningJSON(c.text)
		c.take(from, appendPart{hasRecords: true})
		c.state.OpenJSON = open
		c.take(to-from, appendPart{rejection: reasonSpansLines})
	}
}

// cutCSV cuts the text of an append. If isWhole is false, a replay has resumed after one of the append's parts.
func (p *appendParser) cutCSV(c *appendCutter, isWhole bool) {
	continuedBytes := 0
	if c.state.IsInQuotes {
		continuedBytes, c.state = p.continueQuotedField(c.text, c.state)
		c.take(continuedBytes, appendPart{rejection: reasonContinuesRecord})
	}

	mayHaveHeader := isWhole && continuedBytes == 0 || c.state.AwaitsFirstRecord
	if p.format.Header && mayHaveHeader {
		from, to, state := p.readHeader(c.text, c.state)
		if from > 0 {
			c.state.AwaitsFirstRecord = true // so that a replay from here finds the header
			c.take(from, appendPart{rejection: reasonBeforeHeader})
		}
		c.state = state
		c.take(to-from, appendPart{})
	}

	size, _ := p.format.CompleteRecords(c.text, false)
	unfinishedBytes := len(c.text) - size
	for c.state.HasUnclearHeader && len(c.text) > unfinishedBytes {
		c.take(p.format.FirstRecordEnd(c.text, true), appendPart{rejection: reasonUnclearHeader})
	}
	c.take(len(c.text)-unfinishedBytes, appendPart{hasRecords: true})
	if unfinishedBytes > 0 {
		c.state.IsInQuotes = true
		c.take(unfinishedBytes, appendPart{rejection: reasonOpenQuote})
	}
}

// continueQuotedField returns the length of the text that belongs to a record whose quoted field is open, and the producer's
// new state. The length is 0 if the text is a fresh start.
func (p *appendParser) continueQuotedField(text []byte, state ProducerState) (int, ProducerState) {
	closed := state
	closed.IsInQuotes = false
	closed.RecordsInQuotes = 0

	dialect := p.format.Dialect
	dialect.MaxRecordBytes = math.MaxInt64
	quote := []byte{dialect.Quote}
	record := slices.Concat(quote, text, quote, []byte("\n")) // the second quote ends a field that stays open
	record = record[:max(dialect.FirstRecordEnd(record, false), 0)]
	if _, err := dialect.SplitFields(record); err != nil || len(record) == 0 {
		return 0, closed
	}
	if size := len(record) - len(quote); size <= len(text) {
		if dialect.CountUnescapedQuotes(record[len(quote):])%2 == 0 {
			return 0, closed
		}
		return size, closed
	}

	for line := range bytes.Lines(text) {
		if fields, _ := dialect.SplitFields(line); len(fields) == p.fieldCount(state) || !dialect.Header {
			state.RecordsInQuotes++
		}
		if state.RecordsInQuotes > maxRecordsInQuotes {
			return 0, closed
		}
	}
	return len(text), state
}

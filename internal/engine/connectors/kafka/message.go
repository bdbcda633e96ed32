package kafka

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// RecordText returns the text of the record in a message. Transaction markers are not records, and neither are empty
// CSV or JSON messages. A tombstone (a message without a value) becomes an empty record if metadataColumns contains the
// tombstone column.
func RecordText(m *kgo.Record, textFormat textreader.Format, metadataColumns []string) (text []byte, isRecord bool) {
	switch {
	case m.Attrs.IsControl(), m.Value == nil && !slices.Contains(metadataColumns, format.TombstoneColumn):
		return nil, false
	case textFormat == textreader.Lines:
		return m.Value, true
	case textFormat == textreader.JSON && m.Value == nil:
		return []byte("{}"), true
	}
	text = bytes.Trim(m.Value, "\r\n")
	if textFormat == textreader.JSON && bytes.IndexByte(text, '\n') >= 0 && json.Valid(text) {
		// Put the value on one line, because programs expect JSON lines.
		text = replaceNewlinesWithSpaces(text)
	}
	return text, len(text) > 0
}

// replaceNewlinesWithSpaces returns a copy of the text that fits on one line.
func replaceNewlinesWithSpaces(text []byte) []byte {
	return bytes.ReplaceAll(bytes.ReplaceAll(text, []byte("\n"), []byte(" ")), []byte("\r"), []byte(" "))
}

// appendMetadataJSON appends a JSON object with the given metadata columns of a message, such as its key and its
// offset.
func appendMetadataJSON(to []byte, m *kgo.Record, columns []string) []byte {
	to = append(to, '{')
	for _, name := range columns {
		to = appendJSONFieldName(to, name)
		switch name {
		case format.KafkaKeyColumn:
			to = appendJSONString(to, m.Key)
		case format.KafkaTimeColumn:
			to = appendJSONTimestamp(to, m.Timestamp.UTC())
		case format.KafkaTopicColumn:
			to = appendJSONString(to, []byte(m.Topic))
		case format.KafkaPartitionColumn:
			to = strconv.AppendInt(to, int64(m.Partition), 10)
		case format.KafkaOffsetColumn:
			to = strconv.AppendInt(to, m.Offset, 10)
		case format.KafkaHeadersColumn:
			to = appendHeadersJSON(to, m.Headers)
		case format.TombstoneColumn:
			to = strconv.AppendBool(to, m.Value == nil)
		}
	}
	return append(to, '}')
}

// appendJSONFieldName begins the next field of a JSON object.
func appendJSONFieldName(to []byte, name string) []byte {
	if to[len(to)-1] != '{' {
		to = append(to, ',')
	}
	return append(appendJSONString(to, []byte(name)), ':')
}

// appendJSONTimestamp appends a message's timestamp. It appends null if the timestamp is missing, or is so large that
// the producer must have used a wrong unit.
func appendJSONTimestamp(to []byte, at time.Time) []byte {
	if year := at.Year(); year < 1970 || year > 9999 {
		return append(to, "null"...)
	}
	return append(at.AppendFormat(append(to, '"'), time.RFC3339Nano), '"')
}

// appendHeadersJSON appends a JSON object with the last value of each header.
func appendHeadersJSON(to []byte, headers []kgo.RecordHeader) []byte {
	last := map[string]int{}
	for i, h := range headers {
		last[h.Key] = i
	}
	to = append(to, '{')
	for i, h := range headers {
		if last[h.Key] == i {
			to = appendJSONString(appendJSONFieldName(to, h.Key), h.Value)
		}
	}
	return append(to, '}')
}

// appendJSONString appends a JSON string, or null for nil. A value that is not UTF-8 is written like a BLOB in SQL,
// as in \xFF\x01, so that different keys stay different.
func appendJSONString(to, value []byte) []byte {
	if value == nil {
		return append(to, "null"...)
	}
	to = append(to, '"')
	binary := !utf8.Valid(value)
	for _, c := range value {
		switch {
		case binary:
			to = fmt.Appendf(to, `\\x%02X`, c)
		case c < ' ' || c == '"' || c == '\\':
			to = fmt.Appendf(to, `\u%04x`, c)
		default:
			to = append(to, c)
		}
	}
	return append(to, '"')
}

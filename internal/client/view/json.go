package view

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// protoJSONOptions encodes protobuf messages with the same field names as .proto files and job files. It
// includes numbers, strings and lists even if they are zero or empty, so that scripts needn't handle
// missing fields.
var protoJSONOptions = protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}

// JSONMessage wraps a protobuf message, so that encoding/json encodes it correctly inside a struct, slice or
// map.
type JSONMessage struct{ proto.Message }

// MarshalJSON encodes the message in protobuf's JSON format.
func (m JSONMessage) MarshalJSON() ([]byte, error) { return protoJSONOptions.Marshal(m.Message) }

// WriteJSON writes a value as indented JSON. Protobuf messages use protobuf's JSON format. Other values
// follow the rules of encoding/json.
func WriteJSON(to io.Writer, v any) error { return writeJSON(to, v, "  ") }

// WriteJSONLine is like WriteJSON, but writes a single line.
func WriteJSONLine(to io.Writer, v any) error { return writeJSON(to, v, "") }

// writeJSON writes v as JSON with the given indent. Even protobuf messages go through encoding/json,
// because the whitespace in protojson's output varies from build to build.
func writeJSON(to io.Writer, v any, indent string) error {
	if m, ok := v.(proto.Message); ok {
		v = JSONMessage{m}
	}

	var text strings.Builder
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", indent)
	if err := encoder.Encode(v); err != nil {
		return err
	}
	_, err := to.Write(escapeControlChars(text.String()))
	return err
}

// escapeControlChars escapes the characters that are valid in JSON but can manipulate a terminal: C1 control
// codes, and the Unicode controls that change the direction of text.
func escapeControlChars(text string) []byte {
	escaped := make([]byte, 0, len(text))
	for _, r := range text {
		if r > '~' && unicode.In(r, unicode.Cc, unicode.Bidi_Control) {
			escaped = fmt.Appendf(escaped, `\u%04x`, r)
		} else {
			escaped = utf8.AppendRune(escaped, r)
		}
	}
	return escaped
}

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

// protocolJSON uses the field names of the .proto files, as job files do. It includes numbers,
// strings and lists that have their zero value, so that scripts need no defaults.
var protocolJSON = protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}

// Message embeds a protocol message in a struct, slice or map that is written as JSON.
type Message struct{ proto.Message }

// MarshalJSON encodes the message in the protocol's JSON mapping.
func (m Message) MarshalJSON() ([]byte, error) { return protocolJSON.Marshal(m.Message) }

// WriteJSON writes a value as indented JSON. A protocol message is written in the protocol's
// JSON mapping, and any other value by the rules of encoding/json.
func WriteJSON(to io.Writer, v any) error { return writeJSON(to, v, "  ") }

// WriteJSONLine is like WriteJSON, but writes a single line.
func WriteJSONLine(to io.Writer, v any) error { return writeJSON(to, v, "") }

// writeJSON passes messages through encoding/json too, because protojson varies its whitespace
// from build to build.
func writeJSON(to io.Writer, v any, indent string) error {
	if m, ok := v.(proto.Message); ok {
		v = Message{m}
	}
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", indent)
	if err := encoder.Encode(v); err != nil {
		return err
	}
	_, err := to.Write(escapeControls(text.String()))
	return err
}

// escapeControls escapes the characters that JSON allows but terminals obey: C1 controls and
// changes of the text's direction.
func escapeControls(text string) []byte {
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

// Package callspec decides how large a call of a deployed function may be, and how an item or a value reaches a
// receiver whose type differs from the sender's. Clients, the leader and workers share these rules. It leaves routing
// to coordinator/internal/calls.
package callspec

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/strictjson"
)

const (
	// MaxItems is the most items in a request or a bundle.
	MaxItems = 1000
	// MaxBytes limits the items of a request and the outcomes of a response, so that both fit into gRPC's default
	// message size.
	MaxBytes = 3 << 20
)

// The encodings of items and values.
const (
	Bytes = pb.ValueEncoding_VALUE_ENCODING_BYTES
	Text  = pb.ValueEncoding_VALUE_ENCODING_TEXT
	JSON  = pb.ValueEncoding_VALUE_ENCODING_JSON
)

// Convert returns data for a receiver that takes the encoding to. A string keeps its value between Text and JSON, and
// any other JSON value is refused by a receiver of Text. A receiver of Bytes takes anything, and plain bytes are left
// for the receiver to read.
func Convert(data []byte, from, to pb.ValueEncoding) ([]byte, error) {
	isJSONString := from == JSON && bytes.HasPrefix(bytes.TrimSpace(data), []byte(`"`))
	switch {
	case from == Text && to == JSON:
		if !utf8.Valid(data) {
			return nil, errors.New("the string is not valid UTF-8")
		}
		return json.Marshal(string(data))
	case isJSONString && to != JSON:
		if err := strictjson.CheckDecodable(data); err != nil {
			return nil, err
		}
		var text string
		if err := json.Unmarshal(data, &text); err != nil {
			return nil, err
		}
		return []byte(text), nil
	case from == JSON && to == Text:
		return nil, fmt.Errorf("expected a string, but got the JSON value %.40s", data)
	}
	return data, nil
}

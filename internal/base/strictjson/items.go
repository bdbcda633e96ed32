package strictjson

import (
	"bytes"
	"encoding/json"
	"iter"
)

// Items yields the members of an object, or the elements of an array, which have no keys. Keys keep their quotes.
// The text must be valid JSON that begins with its bracket, which makes this much faster than a json.Decoder.
func Items(text []byte) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		var key []byte
		depth := 0
		start := 1
		for i := 0; i < len(text); i++ {
			endsItem := false
			switch text[i] {
			case '"':
				for i++; text[i] != '"'; i++ {
					if text[i] == '\\' {
						i++
					}
				}
			case '{', '[':
				depth++
			case '}', ']':
				depth--
				endsItem = depth == 0
			case ',':
				endsItem = depth == 1
			case ':':
				if depth == 1 {
					key = bytes.TrimSpace(text[start:i])
					start = i + 1
				}
			}
			if !endsItem {
				continue
			}

			if value := bytes.TrimSpace(text[start:i]); len(value) > 0 && !yield(key, value) {
				return
			}
			start = i + 1
		}
	}
}

// Unquote returns the text of a key or a string that Items has yielded. It returns other values unchanged.
func Unquote(value []byte) []byte {
	if value[0] != '"' {
		return value
	}
	if bytes.IndexByte(value, '\\') < 0 {
		return value[1 : len(value)-1]
	}
	var text string
	_ = json.Unmarshal(value, &text) // can't fail: the JSON is valid
	return []byte(text)
}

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

// UnquoteKey returns the text of a key that Items has yielded.
func UnquoteKey(quoted []byte) []byte {
	if bytes.IndexByte(quoted, '\\') < 0 {
		return quoted[1 : len(quoted)-1]
	}
	var key string
	_ = json.Unmarshal(quoted, &key) // can't fail: the JSON is valid
	return []byte(key)
}

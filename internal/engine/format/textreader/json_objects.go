package textreader

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file routes the members of JSON objects to their columns. The objects of a file usually have the same keys in
// the same order, so the router predicts each key instead of parsing it. For {"id":1, "name":"x"} it remembers a chain
// of two key prefixes:
//
//	keyChainHead -> `{"id":` -> `, "name":`
//
// If the text matches the predicted prefix, the parser jumps straight to the value. Otherwise parseKeyPrefix parses the
// key, and updates the chain.
//
// While an object is appended as row n, a field's builder has n rows until its key is seen, and n+1 rows afterwards.
// This is how duplicate keys and missing fields are detected.

// UnknownFieldError is the error for a JSON field that matches no column, or no STRUCT field, when RejectUnknownFields
// is set.
type UnknownFieldError struct {
	Key string
	// Column is the column whose STRUCT lacks the field. It is nil for a top-level field of the record.
	Column *Column
}

func (e UnknownFieldError) Error() string {
	if e.Column == nil {
		return fmt.Sprintf("its field %.60q is in no object of the sample", e.Key)
	}
	return fmt.Sprintf("the field %.60q in the column %q is in no object of the sample", e.Key, e.Column.Name)
}

func duplicateKeyError(key string) error { return fmt.Errorf("an object has the key %.60q twice", key) }

// jsonKeyRouter maps the keys of JSON objects to the columns of a record or the fields of a STRUCT.
type jsonKeyRouter struct {
	fieldNodes         []*jsonNode
	nodesByKey         map[string]*jsonNode // by key; nil for a field that is known but not wanted
	rejectsUnknownKeys bool
	allowsUnknownNulls bool      // an unknown key is rejected only if its value is not null
	structNode         *jsonNode // the node of the STRUCT; nil for a top-level record

	keyPrefixCache      map[string]*jsonKeyPrefix // by their text
	keyPrefixCacheBytes int                       // the approximate size of keyPrefixCache
	keyChainHead        jsonKeyPrefix             // its predictedNext is the first prefix of the previous object
}

// maxKeyPrefixCacheBytes limits how many bytes one jsonKeyRouter spends on caching the prefixes of unknown keys.
const maxKeyPrefixCacheBytes = 256 << 10

// jsonKeyPrefix is the text that precedes a value in an object: the brace or comma, the key, the colon and any white
// space. Most objects have the same sequence of these texts as the previous object. So one comparison with the
// predicted text usually replaces parsing the key and looking it up.
type jsonKeyPrefix struct {
	text            string
	packedText      [2]uint64      // the text, if it has at most 16 bytes
	packedTextMasks [2]uint64      // bit masks that cover the used bytes of packedText
	predictedNext   *jsonKeyPrefix // the prefix that followed this one last time
	valueNode       *jsonNode      // nil if the value is not wanted
	differsInCase   bool           // the key matches the node's key only if case is ignored
	errUnlessNull   error          // set for an unknown key that may only be null
}

func (k *jsonKeyPrefix) setText(text []byte) {
	k.text = string(text)
	if len(text) > 16 {
		// The text is too long for matchesFastAt. With all masks 0, this value ensures that matchesFastAt never
		// matches.
		k.packedText[0] = 1
		return
	}
	for i, c := range text {
		k.packedText[i/8] |= uint64(c) << (i % 8 * 8)
		k.packedTextMasks[i/8] |= 0xff << (i % 8 * 8)
	}
}

// matchesFastAt is a fast test for whether the prefix occurs at offset `at`. It makes no function calls. It
// misses a match if the prefix is longer than 16 bytes, or if fewer than 16 bytes of text remain.
func (k *jsonKeyPrefix) matchesFastAt(text []byte, at int) bool {
	text = text[at:]
	return len(text) >= 16 &&
		(binary.LittleEndian.Uint64(text)&k.packedTextMasks[0]^k.packedText[0])|
			(binary.LittleEndian.Uint64(text[8:])&k.packedTextMasks[1]^k.packedText[1]) == 0
}

func newJSONKeyRouter(nodes []*jsonNode, known []string, rejectsUnknown bool) *jsonKeyRouter {
	r := &jsonKeyRouter{
		fieldNodes:         nodes,
		nodesByKey:         map[string]*jsonNode{},
		rejectsUnknownKeys: rejectsUnknown,
		keyPrefixCache:     map[string]*jsonKeyPrefix{},
	}
	for _, key := range known {
		r.nodesByKey[key] = nil
	}
	for _, n := range slices.Backward(nodes) {
		n.nextWithSameKey = r.nodesByKey[n.key]
		r.nodesByKey[n.key] = n
	}
	return r
}

// appendObject appends the fields of the object at offset `at` to their builders, as the given row.
func (s *jsonState) appendObject(router *jsonKeyRouter, at, row int) int {
	s.depth++
	if s.depth > maxJSONDepth {
		return s.fail(errJSONTooDeep)
	}

	var caseFolded []deferredJSONValue
	for prefix, text := &router.keyChainHead, s.text; ; {
		// Advance to the next value, by prediction if possible.
		if next := prefix.predictedNext; next != nil && (next.matchesFastAt(text, at) || hasPrefixAt(text, at, next.text)) {
			prefix = next
			at = skipSpace(text, at+len(next.text))
		} else if s.peek(at) == '}' {
			at++
			break
		} else {
			prefix, at = s.parseKeyPrefix(router, prefix, at)
			if prefix == nil {
				break
			}
		}

		switch {
		case prefix.valueNode == nil && prefix.errUnlessNull != nil:
			at = s.skipUnknownNull(prefix, at)
		case prefix.valueNode == nil:
			at = s.skipValue(at)
		// Defer this value, because the exact key may still follow and takes precedence.
		case prefix.differsInCase:
			caseFolded, at = append(caseFolded, deferredJSONValue{prefix.valueNode, at}), s.skipValue(at)
		case prefix.valueNode.rowCount == row && prefix.valueNode.nextWithSameKey == nil: // the common case
			at = s.appendValue(prefix.valueNode, at)
		default:
			at = s.appendField(prefix.valueNode, at, row)
		}
		if at == failedOffset {
			break
		}
	}

	if at == failedOffset || caseFolded != nil && !s.appendCaseFoldedFields(caseFolded, row) {
		return failedOffset
	}
	s.depth--
	return s.padMissingFields(router, row, at)
}

// deferredJSONValue pairs a node with the offset of its value in the text.
type deferredJSONValue struct {
	node   *jsonNode
	offset int
}

// appendCaseFoldedFields appends the values whose keys differ in case from their column's key. It skips such a value if
// the object also has the exact key.
func (s *jsonState) appendCaseFoldedFields(values []deferredJSONValue, row int) bool {
	for _, v := range slices.DeleteFunc(values, func(v deferredJSONValue) bool { return v.node.rowCount > row }) {
		if s.appendField(v.node, v.offset, row) == failedOffset {
			return false
		}
	}
	return true
}

// appendField appends the value of an object's field.
func (s *jsonState) appendField(n *jsonNode, at, row int) int {
	if n.rowCount > row {
		return s.fail(duplicateKeyError(n.key))
	}
	if n.nextWithSameKey != nil && s.appendField(n.nextWithSameKey, at, row) == failedOffset {
		return failedOffset
	}
	return s.appendValue(n, at)
}

// padMissingFields appends a NULL for each field that an object lacks. It returns the `end` argument, or failedOffset
// on error.
func (s *jsonState) padMissingFields(router *jsonKeyRouter, row, end int) int {
	for _, n := range router.fieldNodes {
		if n.rowCount == row && s.appendNull(n, end) == failedOffset {
			return failedOffset
		}
	}
	return end
}

// parseKeyPrefix parses the text from the end of one value of an object to the start of the next value. It returns the
// prefix for that text and the offset of the next value, and makes the prefix the prediction after previous. At the end
// of the object, the returned prefix is nil.
func (s *jsonState) parseKeyPrefix(router *jsonKeyRouter, previous *jsonKeyPrefix, from int) (prefix *jsonKeyPrefix, at int) {
	key, at := s.nextKey(from, previous == &router.keyChainHead)
	if key == nil {
		return nil, at
	}

	text := s.text[from:at]
	prefix = router.keyPrefixCache[string(text)]
	if prefix == nil {
		prefix, s.err = router.resolveKey(key)
		if s.err != nil {
			return nil, failedOffset
		}

		// Empty the cache if ever-new keys have filled it. Each entry has about 128 bytes of overhead, and each known
		// key raises the limit so that a wide record always fits.
		router.keyPrefixCacheBytes += len(text) + 128
		if router.keyPrefixCacheBytes > maxKeyPrefixCacheBytes+256*len(router.nodesByKey) {
			clear(router.keyPrefixCache)
			router.keyPrefixCacheBytes = 0
			router.keyChainHead.predictedNext = nil
		}
		prefix.setText(text)
		router.keyPrefixCache[prefix.text] = prefix
	}
	previous.predictedNext = prefix
	return prefix, at
}

// resolveKey finds the node for a key as written in the text. Case is ignored only for declared columns.
func (r *jsonKeyRouter) resolveKey(written []byte) (*jsonKeyPrefix, error) {
	key, ok := unescapeJSON(nil, written, false)
	if !ok {
		return nil, errUnpairedSurrogate
	}
	if !utf8.Valid(key) {
		return nil, ErrInvalidUTF8
	}

	if n, known := r.nodesByKey[string(key)]; known {
		return &jsonKeyPrefix{valueNode: n}, nil
	}
	for _, n := range r.fieldNodes {
		if !n.column.IsTypeInferred && sqlname.Equal(n.key, unsafeString(key)) {
			return &jsonKeyPrefix{valueNode: n, differsInCase: true}, nil
		}
	}

	if !r.rejectsUnknownKeys {
		return &jsonKeyPrefix{}, nil
	}
	err := UnknownFieldError{Key: string(key)}
	if r.structNode != nil {
		err.Column = r.structNode.column
	}
	if r.allowsUnknownNulls {
		return &jsonKeyPrefix{errUnlessNull: err}, nil
	}
	return nil, err
}

// skipUnknownNull skips the value of an unknown field, and fails unless that value is null.
func (s *jsonState) skipUnknownNull(prefix *jsonKeyPrefix, at int) (end int) {
	end = s.skipValue(at)
	if end != failedOffset && s.text[at] != 'n' {
		return s.fail(prefix.errUnlessNull)
	}
	s.hasUnknownNullField = true
	return end
}

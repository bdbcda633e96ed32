package reader

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// UnknownField is the error for a JSON field that matches no column, or no STRUCT field, when Closed is set.
type UnknownField struct {
	Key string
	// Column is the column whose STRUCT lacks the field. It is nil for a top-level field of the record.
	Column *Column
}

func (u UnknownField) Error() string {
	if u.Column == nil {
		return fmt.Sprintf("its field %.60q is in no object of the sample", u.Key)
	}
	return fmt.Sprintf("the field %.60q in the column %q is in no object of the sample", u.Key, u.Column.Name)
}

func duplicateKey(key string) error { return fmt.Errorf("an object has the key %.60q twice", key) }

// jsonObject maps the keys of JSON objects to the columns of a record or the fields of a STRUCT.
type jsonObject struct {
	nodes  []*jsonNode
	named  map[string]*jsonNode // by key; nil for a field that is known but not wanted
	closed bool
	parent *jsonNode // the node of the STRUCT; nil for a top-level record

	notesUnknown bool            // see Options.NotesUnknown
	reported     map[string]bool // the unknown keys that were already reported

	steps  map[string]*jsonStep // the cached steps, by their text
	cached int                  // the approximate size of steps, in bytes
	start  jsonStep             // start.next is the first step of the previous object
}

// maxCachedSteps limits how many bytes one jsonObject spends on caching the jsonSteps of unknown keys.
const maxCachedSteps = 256 << 10

// jsonStep is the text that precedes a value in an object: the brace or comma, the key, the colon and any white
// space. Most objects have the same sequence of these texts as the previous object. So one comparison with the
// predicted text usually replaces parsing the key and looking it up.
type jsonStep struct {
	text    string
	words   [2]uint64 // the text, if it has at most 16 bytes
	masks   [2]uint64 // bit masks that cover the used bytes of words
	next    *jsonStep // the step that followed this one last time
	node    *jsonNode // nil if the value is not wanted
	inexact bool      // the key matches the node's key only if case is ignored
	unknown *string   // an unknown key that is not reported yet; otherwise nil
}

func (s *jsonStep) setText(text []byte) {
	s.text = string(text)
	if len(text) > 16 {
		// The text is too long for isShortAt. With all masks 0, this value ensures that isShortAt never matches.
		s.words[0] = 1
		return
	}
	for i, c := range text {
		s.words[i/8] |= uint64(c) << (i % 8 * 8)
		s.masks[i/8] |= 0xff << (i % 8 * 8)
	}
}

// isShortAt is a fast test for whether the step's text occurs at offset `at`. It makes no function calls. It
// misses a match if the step is longer than 16 bytes, or if fewer than 16 bytes of text remain.
func (s *jsonStep) isShortAt(text []byte, at int) bool {
	text = text[at:]
	return len(text) >= 16 &&
		(binary.LittleEndian.Uint64(text)&s.masks[0]^s.words[0])|(binary.LittleEndian.Uint64(text[8:])&s.masks[1]^s.words[1]) == 0
}

func newJSONObject(nodes []*jsonNode, known []string, closed bool) *jsonObject {
	o := &jsonObject{nodes: nodes, named: map[string]*jsonNode{}, closed: closed, steps: map[string]*jsonStep{}}
	for _, key := range known {
		o.named[key] = nil
	}
	for _, n := range slices.Backward(nodes) {
		n.twin = o.named[n.key]
		o.named[n.key] = n
	}
	return o
}

// object appends the fields of the object at offset `at` to their builders, as the given row.
func (s *jsonState) object(o *jsonObject, at, row int) int {
	s.depth++
	if s.depth > maxDepth {
		return s.fail(errDepth)
	}
	var inexact []jsonValue
	for step, text := &o.start, s.text; ; {
		if next := step.next; next != nil && (next.isShortAt(text, at) || hasAt(text, at, next.text)) {
			step = next
			at = skipSpace(text, at+len(next.text))
		} else if s.peek(at) == '}' {
			at++
			break
		} else {
			step, at = s.nextStep(o, step, at)
			if step == nil {
				break
			}
		}
		switch {
		case step.node == nil && step.unknown != nil:
			at = s.skipUnknown(o, step, at)
		case step.node == nil:
			at = s.skip(at)
		case step.inexact:
			inexact, at = append(inexact, jsonValue{step.node, at}), s.skip(at)
		case step.node.rows == row && step.node.twin == nil:
			at = s.value(step.node, at)
		default:
			at = s.field(step.node, at, row)
		}
		if at == failed {
			break
		}
	}
	if at == failed || inexact != nil && !s.inexactFields(inexact, row) {
		return failed
	}
	s.depth--
	return s.pad(o, row, at)
}

// jsonValue pairs a node with the offset of its value in the text.
type jsonValue struct {
	node *jsonNode
	at   int
}

// inexactFields appends the values whose keys differ in case from their column's key. It skips such a value if the
// object also has the exact key.
func (s *jsonState) inexactFields(values []jsonValue, row int) bool {
	for _, v := range slices.DeleteFunc(values, func(v jsonValue) bool { return v.node.rows > row }) {
		if s.field(v.node, v.at, row) == failed {
			return false
		}
	}
	return true
}

// field appends the value of an object's field.
func (s *jsonState) field(n *jsonNode, at, row int) int {
	if n.rows > row {
		return s.fail(duplicateKey(n.key))
	}
	if n.twin != nil && s.field(n.twin, at, row) == failed {
		return failed
	}
	return s.value(n, at)
}

// pad appends a NULL for each field that an object lacks. It returns the `end` argument, or the constant `failed`
// on error.
func (s *jsonState) pad(o *jsonObject, row, end int) int {
	for _, n := range o.nodes {
		if n.rows == row && s.null(n, end) == failed {
			return failed
		}
	}
	return end
}

// nextStep parses the text from the end of one value of an object to the start of the next value. It returns the
// jsonStep for that text, and the offset of the next value. The `after` argument is the previous step. At the end
// of the object, the returned step is nil.
func (s *jsonState) nextStep(o *jsonObject, after *jsonStep, from int) (step *jsonStep, at int) {
	key, at := s.nextKey(from, after == &o.start)
	if key == nil {
		return nil, at
	}
	text := s.text[from:at]
	step = o.steps[string(text)]
	if step == nil {
		step, s.err = o.match(key)
		if s.err != nil {
			return nil, failed
		}
		o.cached += len(text) + 128
		if o.cached > maxCachedSteps+256*len(o.named) {
			clear(o.steps)
			o.cached = 0
			o.start.next = nil
		}
		step.setText(text)
		o.steps[step.text] = step
	}
	after.next = step
	return step, at
}

// match finds the node for a key as written in the text. Case is ignored only for declared columns.
func (o *jsonObject) match(written []byte) (*jsonStep, error) {
	key, ok := unescapeJSON(nil, written, false)
	if !ok {
		return nil, errSurrogate
	}
	if !utf8.Valid(key) {
		return nil, ErrEncoding
	}
	if n, known := o.named[string(key)]; known {
		return &jsonStep{node: n}, nil
	}
	for _, n := range o.nodes {
		if !n.column.Guessed && sqlname.Equal(n.key, asString(key)) {
			return &jsonStep{node: n, inexact: true}, nil
		}
	}
	switch {
	case o.notesUnknown:
		return &jsonStep{unknown: new(string(key))}, nil
	case o.closed && o.parent != nil:
		return nil, UnknownField{string(key), o.parent.column}
	case o.closed:
		return nil, UnknownField{Key: string(key)}
	}
	return &jsonStep{}, nil
}

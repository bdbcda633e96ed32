package reader

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"regexp"
	"slices"
)

// jsonNode appends JSON values to a builder.
type jsonNode struct {
	*builder
	root    *builder  // the builder of the whole column
	key     string    // the node's key in the enclosing object
	twin    *jsonNode // another column with the same key
	padding int       // how many values must be appended to store one NULL
	short   bool      // the type is BIGINT or DOUBLE

	fields  *jsonObject // set for a STRUCT: its fields
	element *jsonNode   // set for a list or a MAP: the node for its elements or values
}

func newJSONNode(b, root *builder, key string) *jsonNode {
	n := &jsonNode{builder: b, root: root, key: key, padding: b.leaves(), short: b.typ == "BIGINT" || b.typ == "DOUBLE"}
	switch b.kind {
	case kindStruct:
		fields := make([]*jsonNode, len(b.children))
		for i, child := range b.children {
			fields[i] = newJSONNode(child, root, child.field.Name)
		}
		n.fields = newJSONObject(fields, nil, b.column.Closed)
		n.fields.parent = n
		n.fields.notesUnknown = b.column.Closed && b.options.NotesUnknown
	case kindList:
		n.element = newJSONNode(b.children[0], root, "")
	case kindMap:
		n.element = newJSONNode(b.children[0].children[1], root, "")
	}
	return n
}

// value appends the value at offset `at`. A value that doesn't fit is recorded as a misfit, and parsing continues.
func (s *jsonState) value(n *jsonNode, at int) (end int) {
	first := s.peek(at)
	if n.short {
		if value, size := tinyJSONNumber(s.text[at:], n.kind == kindFloat); size > 0 {
			n.appendBits(value)
			return at + size
		}
	}
	switch {
	case first == '"' && n.kind != kindJSON:
		return s.stringValue(n, at)
	case first == '{' && n.kind == kindStruct:
		n.rows++
		return s.object(n.fields, at, n.rows-1)
	case first == '{' && n.kind == kindMap:
		return s.mapValue(n, at)
	case first == '[' && n.kind == kindList:
		return s.listValue(n, at)
	}
	end = s.skip(at)
	if end == failed {
		return failed
	}
	text := s.text[at:end]
	if punctuation[first] {
		var ok bool
		s.scratch, ok = compactJSON(s.scratch[:0], text)
		if !ok {
			return s.fail(errSurrogate)
		}
		text = s.scratch
	}
	if n.kind != kindFloat && n.options.Fallback != nil {
		text = withoutNaN(text, n.kind == kindJSON || punctuation[first])
	}
	switch {
	case text[0] == 'n':
	case n.column.Guessed && n.kind == kindText && (n.isStrict() || n.typ != "VARCHAR"):
		// Refuse the number rather than store it as a string, because a string would compare and print
		// differently.
		s.misfit(n, text, "JSON")
	case n.column.Empty && n.wider(text) != "":
		s.misfit(n, text, n.wider(text))
	case n.appendValue(text), n.appendFallback(text, false):
		if n.options.NotesUnknown && n.column.Guessed && n.kind == kindText {
			s.noteAsText(n)
		}
		return end
	default:
		s.misfit(n, text, n.wider(text))
	}
	return s.null(n, end)
}

// isStrict reports whether an unknown field in the record or in the node's column makes the record bad.
func (n *jsonNode) isStrict() bool {
	return (n.options.Closed || n.column.Closed) && !n.options.NotesUnknown
}

var stringOrNonFinite = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|NaN|-?Infinity`)

// withoutNaN replaces NaN with null in a value for a column that is not a float. If staysJSON is set, it replaces
// infinities too.
func withoutNaN(value []byte, staysJSON bool) []byte {
	if !bytes.Contains(value, []byte("NaN")) && !(staysJSON && bytes.Contains(value, []byte("Infinity"))) {
		return value
	}
	return stringOrNonFinite.ReplaceAllFunc(value, func(token []byte) []byte {
		if token[0] == '"' {
			return token
		}
		return []byte("null")
	})
}

// tinyJSONNumber is a fast path for a short number at the start of text. A comma or a brace must follow the number
// within the first eight bytes. It returns the bits of the DOUBLE or BIGINT, and the number's length in bytes. For
// any other text, the length is 0.
func tinyJSONNumber(text []byte, float bool) (value uint64, size int) {
	if len(text) < 8 {
		return 0, 0
	}
	x := binary.LittleEndian.Uint64(text)
	size = bits.TrailingZeros64(zeroBytes(x^ones*',')|zeroBytes(x^ones*'}')) / 8
	if value, ok := shortBits(text[:size], float); ok && size < 8 {
		return value, size
	}
	return 0, 0
}

// null appends a NULL and returns the `end` argument. It fails if the record needs too many NULLs (see
// maxPadding).
func (s *jsonState) null(n *jsonNode, end int) int {
	s.padding += n.padding
	if s.padding > maxPadding {
		return s.fail(errTooLarge)
	}
	n.appendNull()
	return end
}

// stringValue appends a string. Quoted numbers and booleans are accepted only for declared types.
func (s *jsonState) stringValue(n *jsonNode, at int) int {
	end, escaped := s.skipString(at)
	if end == failed {
		return failed
	}
	text := s.text[at+1 : end-1]
	if escaped {
		var ok bool
		s.scratch, ok = unescapeJSON(s.scratch[:0], text, false)
		if !ok {
			return s.fail(errSurrogate)
		}
		text = s.scratch
	}
	switch guessed := n.column.Guessed; {
	case guessed && n.kind != kindText && n.kind != kindTime:
		s.misfit(n, text, "")
	case guessed && n.typ == "UUID" && !isUUID(text):
		s.misfit(n, text, "VARCHAR")
	case n.appendValue(text), n.appendFallback(text, true):
		return end
	default:
		s.misfit(n, text, n.wider(text))
	}
	return s.null(n, end)
}

// isUUID reports whether text is a UUID as DuckDB prints it.
func isUUID(text []byte) bool {
	if len(text) != 36 {
		return false
	}
	for i, c := range text {
		if dash := i == 8 || i == 13 || i == 18 || i == 23; dash != (c == '-') || !dash && c-'0' > 9 && c-'a' > 5 {
			return false
		}
	}
	return true
}

func (s *jsonState) listValue(n *jsonNode, at int) int {
	before := n.element.rows
	end := s.elements(at, func(at int) int { return s.value(n.element, at) })
	if end != failed && n.size > 0 && n.element.rows-before != n.size {
		s.misfit(n, s.text[at:end], "")
	}
	n.endRow(n.element.rows)
	return end
}

func (s *jsonState) mapValue(n *jsonNode, at int) int {
	entries := n.children[0]
	keys := &jsonNode{builder: entries.children[0], root: n.root}
	before := entries.rows
	end := s.members(at, func(key []byte, at int) int {
		var ok bool
		s.scratch, ok = unescapeJSON(s.scratch[:0], key, false)
		if !ok {
			return s.fail(errSurrogate)
		}
		entries.rows++
		if !keys.appendValue(s.scratch) && !keys.appendFallback(s.scratch, true) {
			s.misfit(keys, s.scratch, "")
			keys.appendNull()
		}
		return s.value(n.element, at)
	})
	n.endRow(entries.rows)
	if end == failed || s.misfits != nil {
		return end
	}
	if key, found := keys.repeated(before); found {
		return s.fail(duplicateKey(string(key)))
	}
	return end
}

// repeated looks for a duplicate among the builder's rows, starting at row `from`, and returns the duplicated
// value. The builder's type must not be nested.
func (b *builder) repeated(from int) (value []byte, found bool) {
	values := make([][]byte, 0, 16)
	for row := from; row < b.rows; row++ {
		if b.width > 0 {
			values = append(values, b.data[row*b.width:][:b.width])
		} else {
			values = append(values, b.data[b.ends[row]:b.ends[row+1]])
		}
	}
	slices.SortFunc(values, bytes.Compare)
	for i := 1; i < len(values); i++ {
		if bytes.Equal(values[i-1], values[i]) {
			return values[i], true
		}
	}
	return nil, false
}

// maxMisfitBytes roughly limits the memory for one record's misfits. Each misfit may hold a copy of its column's
// type.
const maxMisfitBytes = 1 << 20

// misfit records a value that doesn't fit the node's type. The `wider` argument is a wider type that would hold
// the value, or "" if there is none.
func (s *jsonState) misfit(n *jsonNode, value []byte, wider string) {
	// Skip a repeat of the last misfit: the elements of a list often fail in the same way.
	if s.misfits != nil && s.lastNode == n && s.lastWider == wider || s.misfitBytes > maxMisfitBytes {
		return
	}
	s.lastNode = n
	s.lastWider = wider
	if wider != "" {
		wider = n.root.typeWith(n.builder, wider)
	}
	s.misfits = append(s.misfits, Misfit{Column: n.column, Type: n.typ, Value: string(value), Wider: wider})
	s.misfitBytes += 64 + len(wider)
}

// typeWith returns the builder's type, with the type of the given nested part replaced by typ.
func (b *builder) typeWith(part *builder, typ string) string {
	children := b.children
	switch {
	case b == part:
		return typ
	case children == nil:
		return b.typ
	case b.kind == kindMap:
		children = children[0].children
	}
	n := ParseNested(b.typ)
	for i, child := range children {
		n.Types[i] = child.typeWith(part, typ)
	}
	return n.String()
}

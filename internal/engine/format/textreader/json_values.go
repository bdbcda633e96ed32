package textreader

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"regexp"
	"slices"
)

// This file converts JSON values to their columns' types. Each column has a tree of jsonNodes that mirrors its type.
//
// A value that doesn't fit its type is recorded as a type mismatch and replaced by NULL, so that the builders stay
// aligned and the record's other mismatches are found too. The caller then discards the whole record. As in jsonParser,
// methods return the offset at which the value ends, or failedOffset after an error that stops parsing.

// jsonNode appends JSON values to a builder.
type jsonNode struct {
	*columnBuilder
	rootBuilder      *columnBuilder // the builder of the whole column
	key              string         // the node's key in the enclosing object
	nextWithSameKey  *jsonNode      // another column with the same key
	nullPaddingCount int            // how many values must be appended to store one NULL
	isBigintOrDouble bool           // the type is BIGINT or DOUBLE

	structFields *jsonKeyRouter // set for a STRUCT: its fields
	elementNode  *jsonNode      // set for a list or a MAP: the node for its elements or values
}

func newJSONNode(b, root *columnBuilder, key string) *jsonNode {
	n := &jsonNode{
		columnBuilder:    b,
		rootBuilder:      root,
		key:              key,
		nullPaddingCount: b.valuesPerNull(),
		isBigintOrDouble: b.sqlType == "BIGINT" || b.sqlType == "DOUBLE",
	}

	switch b.kind {
	case kindStruct:
		fields := make([]*jsonNode, len(b.children))
		for i, child := range b.children {
			fields[i] = newJSONNode(child, root, child.field.Name)
		}
		n.structFields = newJSONKeyRouter(fields, nil, b.column.RejectUnknownFields)
		n.structFields.structNode = n
		n.structFields.allowsUnknownNulls = b.options.IsStream
	case kindList:
		n.elementNode = newJSONNode(b.children[0], root, "")
	case kindMap:
		n.elementNode = newJSONNode(b.children[0].children[1], root, "")
	}
	return n
}

// appendValue appends the value at offset `at`. A value that doesn't fit is recorded as a mismatch, and parsing
// continues.
func (s *jsonState) appendValue(n *jsonNode, at int) (end int) {
	first := s.peek(at)
	if n.isBigintOrDouble {
		if value, size := parseTinyJSONNumber(s.text[at:], n.kind == kindFloat); size > 0 {
			n.appendFixedWidth(value)
			return at + size
		}
	}

	switch {
	case first == '"' && n.kind != kindJSON && !n.awaitsType:
		return s.appendString(n, at)
	case first == '{' && n.kind == kindStruct:
		n.rowCount++
		return s.appendObject(n.structFields, at, n.rowCount-1)
	case first == '{' && n.kind == kindMap:
		return s.appendMap(n, at)
	case first == '[' && n.kind == kindList:
		return s.appendList(n, at)
	}

	// What remains is a scalar, or a nested value for a column of another kind. Convert its compact text.
	end = s.skipValue(at)
	if end == failedOffset {
		return failedOffset
	}
	text := s.text[at:end]
	if isJSONPunctuation[first] {
		var ok bool
		s.scratch, ok = compactJSON(s.scratch[:0], text)
		if !ok {
			return s.fail(errUnpairedSurrogate)
		}
		text = s.scratch
	}
	if n.kind != kindFloat && n.options.FallbackParser != nil {
		text = replaceNaNWithNull(text, n.kind == kindJSON || isJSONPunctuation[first])
	}

	switch {
	case text[0] == 'n': // null
	case n.awaitsType:
		s.recordTypeMismatch(n, text, WithTextForNulls(detectJSONType(text)))
	case n.column.IsTypeInferred && n.kind == kindText && (n.acceptsOnlyStrings() || n.sqlType != "VARCHAR"):
		// Refuse the number rather than store it as a string, because a string would compare and print
		// differently.
		s.recordTypeMismatch(n, text, "JSON")
	case n.column.IsEmptyInSample && n.widerTypeFor(text) != "":
		s.recordTypeMismatch(n, text, n.widerTypeFor(text))
	case n.appendValue(text), n.appendUsingFallback(text, false):
		return end
	default:
		s.recordTypeMismatch(n, text, n.widerTypeFor(text))
	}
	return s.appendNull(n, end)
}

// acceptsOnlyStrings reports whether an inferred text node refuses other JSON values, rather than storing their text.
// It does so if the job reads the whole record or the whole column. A stream also protects a STRUCT of which it reads
// only some fields.
func (n *jsonNode) acceptsOnlyStrings() bool {
	isNestedInStream := n.options.IsStream && n.rootBuilder != n.columnBuilder
	return n.options.RejectUnknownFields || n.column.RejectUnknownFields || isNestedInStream
}

var stringOrNonFinitePattern = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|NaN|-?Infinity`)

// replaceNaNWithNull replaces NaN with null in a value for a column that is not a float. If staysJSON is set, it
// replaces infinities too.
func replaceNaNWithNull(value []byte, staysJSON bool) []byte {
	if !bytes.Contains(value, []byte("NaN")) && !(staysJSON && bytes.Contains(value, []byte("Infinity"))) {
		return value
	}
	return stringOrNonFinitePattern.ReplaceAllFunc(value, func(token []byte) []byte {
		if token[0] == '"' {
			return token
		}
		return []byte("null")
	})
}

// parseTinyJSONNumber is a fast path for a short number at the start of text. A comma or a brace must follow the number
// within the first eight bytes. It returns the bits of the DOUBLE or BIGINT, and the number's length in bytes. For
// any other text, the length is 0.
func parseTinyJSONNumber(text []byte, float bool) (value uint64, size int) {
	if len(text) < 8 {
		return 0, 0
	}
	x := binary.LittleEndian.Uint64(text)
	size = bits.TrailingZeros64(swarZeroBytes(x^swarLowBits*',')|swarZeroBytes(x^swarLowBits*'}')) / 8
	if value, ok := parseShortNumberBits(text[:size], float); ok && size < 8 {
		return value, size
	}
	return 0, 0
}

// appendNull appends a NULL and returns the `end` argument. It fails if the record needs too many NULLs (see
// maxNullPaddingPerRecord).
func (s *jsonState) appendNull(n *jsonNode, end int) int {
	s.paddedNullCount += n.nullPaddingCount
	if s.paddedNullCount > maxNullPaddingPerRecord {
		return s.fail(errRecordTooLarge)
	}
	n.appendNull()
	return end
}

// appendString appends a string. Quoted numbers and booleans are accepted only for declared types.
func (s *jsonState) appendString(n *jsonNode, at int) int {
	end, escaped := s.skipString(at)
	if end == failedOffset {
		return failedOffset
	}

	text := s.text[at+1 : end-1]
	if escaped {
		var ok bool
		s.scratch, ok = unescapeJSON(s.scratch[:0], text, false)
		if !ok {
			return s.fail(errUnpairedSurrogate)
		}
		text = s.scratch
	}

	switch isInferred := n.column.IsTypeInferred; {
	case isInferred && n.kind != kindText && n.kind != kindTime:
		s.recordTypeMismatch(n, text, "")
	case isInferred && n.sqlType == "UUID" && !isUUID(text):
		s.recordTypeMismatch(n, text, "VARCHAR")
	case n.appendValue(text), n.appendUsingFallback(text, true):
		return end
	default:
		s.recordTypeMismatch(n, text, n.widerTypeFor(text))
	}
	return s.appendNull(n, end)
}

// isUUID reports whether text is a UUID as DuckDB prints it.
func isUUID(text []byte) bool {
	if len(text) != 36 {
		return false
	}
	for i, c := range text {
		// The dashes must be exactly at their positions, and all other bytes must be lower-case hex digits.
		if dash := i == 8 || i == 13 || i == 18 || i == 23; dash != (c == '-') || !dash && c-'0' > 9 && c-'a' > 5 {
			return false
		}
	}
	return true
}

// appendList appends an array. For a fixed-size list, any other length is a type mismatch.
func (s *jsonState) appendList(n *jsonNode, at int) int {
	before := n.elementNode.rowCount
	end := s.visitElements(at, func(at int) int { return s.appendValue(n.elementNode, at) })
	if end != failedOffset && n.fixedListLength > 0 && n.elementNode.rowCount-before != n.fixedListLength {
		s.recordTypeMismatch(n, s.text[at:end], "")
	}
	n.endRow(n.elementNode.rowCount)
	return end
}

// appendMap appends an object as a MAP. Keys are compared after conversion to the key type, and must be unique.
func (s *jsonState) appendMap(n *jsonNode, at int) int {
	entries := n.children[0]
	keys := &jsonNode{columnBuilder: entries.children[0], rootBuilder: n.rootBuilder}
	before := entries.rowCount
	end := s.visitMembers(at, func(key []byte, at int) int {
		var ok bool
		s.scratch, ok = unescapeJSON(s.scratch[:0], key, false)
		if !ok {
			return s.fail(errUnpairedSurrogate)
		}
		entries.rowCount++
		if !keys.appendValue(s.scratch) && !keys.appendUsingFallback(s.scratch, true) {
			s.recordTypeMismatch(keys, s.scratch, "")
			keys.appendNull()
		}
		return s.appendValue(n.elementNode, at)
	})
	n.endRow(entries.rowCount)

	if end == failedOffset || s.mismatches != nil {
		return end
	}
	if key, found := keys.findDuplicate(before); found {
		return s.fail(duplicateKeyError(string(key)))
	}
	return end
}

// findDuplicate looks for a duplicate among the builder's rows, starting at row `from`, and returns the duplicated
// value. The builder's type must not be nested.
func (b *columnBuilder) findDuplicate(from int) (value []byte, found bool) {
	values := make([][]byte, 0, 16)
	for row := from; row < b.rowCount; row++ {
		if b.bytesPerValue > 0 {
			values = append(values, b.data[row*b.bytesPerValue:][:b.bytesPerValue])
		} else {
			values = append(values, b.data[b.endOffsets[row]:b.endOffsets[row+1]])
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

// maxMismatchBytesPerRecord roughly limits the memory for one record's mismatches. Each mismatch may hold a copy of its
// column's type.
const maxMismatchBytesPerRecord = 1 << 20

// recordTypeMismatch records a value that doesn't fit the node's type. The `wider` argument is a wider type that would
// hold the value, or "" if there is none.
func (s *jsonState) recordTypeMismatch(n *jsonNode, value []byte, wider string) {
	// Skip a repeat of the last mismatch: the elements of a list often fail in the same way.
	if s.mismatches != nil && s.lastMismatchNode == n && s.lastWiderType == wider || s.mismatchBytes > maxMismatchBytesPerRecord {
		return
	}

	s.lastMismatchNode = n
	s.lastWiderType = wider
	if wider != "" {
		wider = n.rootBuilder.typeWithChildReplaced(n.columnBuilder, wider)
	}
	s.mismatches = append(s.mismatches, TypeMismatch{
		Column: n.column, ExpectedType: n.sqlType, Value: string(value), WiderType: wider, IsFirstValue: n.awaitsType,
	})
	s.mismatchBytes += 64 + len(wider)
}

// typeWithChildReplaced returns the builder's type, with the type of the given descendant replaced by typ.
func (b *columnBuilder) typeWithChildReplaced(part *columnBuilder, typ string) string {
	children := b.children
	switch {
	case b == part:
		return typ
	case children == nil:
		return b.sqlType
	case b.kind == kindMap:
		children = children[0].children
	}

	n := ParseNestedType(b.sqlType)
	for i, child := range children {
		n.ChildTypes[i] = child.typeWithChildReplaced(part, typ)
	}
	return n.String()
}

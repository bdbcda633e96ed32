package textreader

import (
	"bytes"
	"cmp"
	"math"
	"math/bits"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file turns a summary of sampled JSON values, a jsonShape, into an SQL type. Values of one kind get the
// corresponding type, and values of mixed kinds get the type JSON. The hard case is objects, which become a STRUCT if
// their keys are field names, but a MAP if their keys are data, as in {"user17": 3, "user42": 5}.

// jsonKinds is a set of kinds of JSON values. Null doesn't count as a kind.
type jsonKinds uint8

const (
	jsonKindBoolean jsonKinds = 1 << iota
	jsonKindNumber
	jsonKindString
	jsonKindArray
	jsonKindObject
)

// These thresholds follow DuckDB's rules for detecting objects as a MAP rather than a STRUCT.
const (
	// Objects are a MAP if the average key occurs in less than this fraction of them.
	maxKeyFrequencyForMap = 0.1
	// Objects are also a MAP if they have at least this many distinct keys, and the keys' values are similar.
	minKeyCountForMap = 200
	// This is the minimum average similarity of the values for the rule of minKeyCountForMap.
	minValueSimilarityForMap = 0.8
)

const (
	// maxStructFields is the maximum number of fields in a detected STRUCT or record.
	maxStructFields = 10_000
	// maxTypeDepth is the maximum nesting depth of a detected type. Deeper values get the type JSON. Arrow's
	// readers refuse more than 64 levels, and each MAP counts as two levels.
	maxTypeDepth = 30
)

var jsonNumberRules = inferenceRules{excludedTypes: ^numericTypes, dialect: Dialect{Format: JSON}}

// jsonShape summarizes all values that occur at one path in a sample's records, such as all values of one field.
type jsonShape struct {
	kinds            jsonKinds
	numberGuess      typeGuess
	stringGuess      typeGuess // the guess for the string values
	spelling         spellingGuess
	markers          []string // the strings such as N/A, which the guess for the spelling doesn't receive
	hasNonUUIDString bool
	// exampleString is the first string. hasWordString means that a string is neither a number nor a marker such as N/A.
	exampleString   string
	hasWordString   bool
	elementShape    *jsonShape
	objectCount     int
	fields          []*jsonFieldShape // in the order of their first appearance
	fieldIndexByKey map[string]int
}

type jsonFieldShape struct {
	jsonShape
	key              string
	keyHasBackslash  bool // the key contains a backslash, so its JSON text differs from it
	occurrenceCount  int  // the number of objects that have the field
	lastSeenInObject int  // the sequence number of the last object that had the field
}

func (s *jsonShape) ensureElementShape() *jsonShape {
	if s.elementShape == nil {
		s.elementShape = new(jsonShape)
	}
	return s.elementShape
}

// findOrAddField returns the index of the field with the given key. If the field is new, it is added with a copy of the
// key.
func (s *jsonShape) findOrAddField(key string) int {
	i, known := s.fieldIndexByKey[key]
	if !known {
		if s.fieldIndexByKey == nil {
			s.fieldIndexByKey = map[string]int{}
		}
		f := &jsonFieldShape{key: strings.Clone(key), keyHasBackslash: strings.Contains(key, `\`)}
		i = len(s.fields)
		s.fields = append(s.fields, f)
		s.fieldIndexByKey[f.key] = i
	}
	return i
}

func (s *jsonShape) addString(text []byte) {
	if s.kinds&jsonKindString == 0 {
		s.exampleString = string(text)
	}
	if !s.hasWordString {
		_, isNumber := parseNumberLiteral(text)
		s.hasWordString = !isNumber && !IsMarker(unsafeString(text))
	}
	s.kinds |= jsonKindString
	s.hasNonUUIDString = s.hasNonUUIDString || !isUUID(text)

	before := s.stringGuess.ruledOutTypes
	if !s.stringGuess.canOnlyBeText() && mayBeTime(text) {
		s.stringGuess.rules = &jsonStringRules
		s.stringGuess.addValue(text)
	} else {
		s.stringGuess.ruledOutTypes = math.MaxUint64 // only VARCHAR remains
	}

	switch isKnownSpelling := !s.stringGuess.canOnlyBeText() && s.stringGuess.ruledOutTypes == before; {
	case isKnownSpelling, s.spelling.isText():
	case (len(text) == 0 || text[0]-'0' > 9) && IsMarker(unsafeString(text)):
		s.markers = addMarker(s.markers, bytes.TrimSpace(text))
	default:
		s.spelling.addValue(bytes.TrimSpace(text))
	}
}

// hasRealText reports whether the strings are text beyond doubt, whatever values follow.
func (s *jsonShape) hasRealText() bool {
	return s.stringGuess.canOnlyBeText() && s.spelling.isText() && s.hasNonUUIDString && s.hasWordString
}

// mayBeTime reports whether a string may be detected as a time. It returns false for strings that should stay text
// although a time type would accept them: versions such as 2026.1.5.
func mayBeTime(text []byte) bool {
	digits, rest := cutDigits(text)
	return len(digits) > 0 && len(rest) > 0 && (rest[0] == '-' || rest[0] == ':')
}

// merge adds the values of another shape.
func (s *jsonShape) merge(other *jsonShape) {
	s.kinds |= other.kinds
	s.hasNonUUIDString = s.hasNonUUIDString || other.hasNonUUIDString
	s.objectCount += other.objectCount
	s.numberGuess.merge(other.numberGuess)
	s.stringGuess.merge(other.stringGuess)

	if other.elementShape != nil {
		s.ensureElementShape().merge(other.elementShape)
	}
	for _, f := range other.fields {
		i := s.findOrAddField(f.key)
		s.fields[i].occurrenceCount += f.occurrenceCount
		s.fields[i].merge(&f.jsonShape)
	}
}

// valueShapeIfMap decides whether the objects should be a MAP rather than a STRUCT. If so, it returns the shape of the
// map's values, which combines all fields. Otherwise it returns nil.
func (s *jsonShape) valueShapeIfMap() *jsonShape {
	var frequencySum, similarity float64
	for _, f := range s.fields {
		frequencySum += float64(f.occurrenceCount) / float64(s.objectCount)
	}
	keys := float64(len(s.fields))
	mustBeMap := keys == 0 || keys > maxStructFields || frequencySum/keys < maxKeyFrequencyForMap
	if !mustBeMap && keys < minKeyCountForMap {
		return nil
	}

	all := s.mergedFieldShape()
	for _, f := range s.fields {
		similarity += all.similarity(&f.jsonShape)
	}
	if mustBeMap || similarity/keys >= minValueSimilarityForMap {
		return all
	}
	return nil
}

func (s *jsonShape) mergedFieldShape() *jsonShape {
	all := new(jsonShape)
	for _, f := range s.fields {
		all.merge(&f.jsonShape)
	}
	return all
}

// similarity measures how closely `part` resembles s, a shape into which `part` was merged. The result is the
// fraction of s that `part` covers, at most 1. It is minus infinity if merging changed the type of `part`.
func (s *jsonShape) similarity(part *jsonShape) float64 {
	switch {
	case part.kinds == 0: // only nulls, which fit any type
	case part.kinds != s.kinds:
		return math.Inf(-1)
	case s.kinds == jsonKindArray:
		return s.ensureElementShape().similarity(part.ensureElementShape())
	case s.kinds == jsonKindObject && len(part.fields) > 0:
		var sum float64
		for _, f := range part.fields {
			sum += s.fields[s.fieldIndexByKey[f.key]].similarity(&f.jsonShape)
		}
		return sum / float64(len(s.fields))
	}
	return 1
}

// inferColumn returns c with its type set to the type for this shape.
func (s *jsonShape) inferColumn(c Column) Column {
	c.Type = new(sqlTypeNamer).typeForShape(s, 0)
	switch {
	case s.kinds == jsonKindNumber|jsonKindString && !s.hasWordString:
		c.Readings = []Reading{{Type: "DOUBLE"}}
		c.Doubt.Markers = []string{s.exampleString}
	case s.kinds == jsonKindNumber && s.numberGuess.remainingTypes() != 0:
		c.Readings, c.Doubt = s.numberGuess.readings()
	case s.kinds == jsonKindString && s.stringGuess.remainingTypes() != 0:
		c.Readings, c.Doubt = s.stringGuess.readings()
		if s.stringGuess.hasNanoseconds {
			c.KeepTextForNanoseconds()
		}
	case s.kinds == jsonKindString:
		c.Readings, c.Doubt = s.spelling.jsonStringDoubt(s.markers)
	case s.kinds == jsonKindNumber|jsonKindString && s.spelling.hasNonDate:
		s.spelling.needsPoint = s.spelling.needsPoint || s.numberGuess.hasNonInteger
		c.Doubt = s.spelling.doubt(s.markers)
	}

	if withNulls := (&sqlTypeNamer{nullOnlyFieldType: NullOnlyType}).typeForShape(s, 0); s.kinds != 0 && withNulls != c.Type {
		c.TypeWithNullLeaves = withNulls
	}

	if c.Source == SourceRecord && s.kinds == 0 {
		c.Type = "JSON"
	}
	c.IsTypeInferred = true
	c.IsEmptyInSample = c.Source == SourceField && s.kinds == 0
	return c
}

// NullOnlyType stands for the type of a field that has had only nulls.
const NullOnlyType = `"NULL"`

// sqlTypeNamer builds the SQL type name for one column.
type sqlTypeNamer struct {
	nullOnlyFieldType string // the type for a field without values; VARCHAR by default
	hasDoubtfulValue  bool   // some numbers or times have kept their text
}

// typeForShape returns the SQL type for a shape at the given nesting depth.
func (t *sqlTypeNamer) typeForShape(s *jsonShape, depth int) string {
	switch {
	case bits.OnesCount8(uint8(s.kinds)) > 1, s.kinds >= jsonKindArray && depth >= maxTypeDepth:
		return "JSON"
	case s.kinds == jsonKindBoolean:
		return "BOOLEAN"
	case s.kinds == jsonKindNumber:
		// If no number type fits, fall back to JSON. VARCHAR would turn long numbers into strings.
		return t.typeForGuess(&s.numberGuess, "JSON")
	case s.kinds == jsonKindString && !s.hasNonUUIDString:
		return "UUID"
	case s.kinds == jsonKindString && s.stringGuess.hasNanoseconds: // a timestamp would lose digits
		return "VARCHAR"
	case s.kinds == jsonKindString:
		return t.typeForGuess(&s.stringGuess, "VARCHAR")
	case s.kinds == jsonKindArray:
		return t.typeForShape(s.ensureElementShape(), depth+1) + "[]"
	case s.kinds == jsonKindObject:
		return t.typeForObject(s, depth)
	}
	// The sample has only nulls. Choose VARCHAR, because a later value of any kind can be read as text.
	return cmp.Or(t.nullOnlyFieldType, "VARCHAR")
}

// typeForGuess returns the type that a guess has found, or fallback if that type is VARCHAR.
func (t *sqlTypeNamer) typeForGuess(g *typeGuess, fallback string) string {
	typ, _ := g.bestType()
	if typ == "VARCHAR" {
		t.hasDoubtfulValue = t.hasDoubtfulValue || g.remainingTypes() != 0
		return fallback
	}
	return typ
}

// typeForObject returns a STRUCT, or a MAP if the keys look like data or can't be field names.
func (t *sqlTypeNamer) typeForObject(s *jsonShape, depth int) string {
	values := s.valueShapeIfMap()
	if values == nil && !s.hasValidStructKeys() {
		values = s.mergedFieldShape()
	}

	switch {
	case values != nil && values.kinds == 0:
		return "MAP(VARCHAR, JSON)"
	case values != nil:
		return "MAP(VARCHAR, " + t.typeForShape(values, depth+1) + ")"
	}

	fields := make([]string, len(s.fields))
	for i, f := range s.fields {
		fields[i] = QuoteFieldNameIfNeeded(f.key) + " " + t.typeForShape(&f.jsonShape, depth+1)
	}
	return "STRUCT(" + strings.Join(fields, ", ") + ")"
}

// hasValidStructKeys reports whether the keys can be the names of a STRUCT's fields.
func (s *jsonShape) hasValidStructKeys() bool {
	names := map[string]bool{}
	for _, f := range s.fields {
		if isUsableSQLName(f.key) {
			names[sqlname.FoldCase(f.key)] = true
		}
	}
	return len(names) == len(s.fields)
}

package reader

import (
	"cmp"
	"math"
	"math/bits"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// jsonKinds is a set of kinds of JSON values. Null doesn't count as a kind.
type jsonKinds uint8

const (
	isBoolean jsonKinds = 1 << iota
	isNumber
	isString
	isArray
	isObject
)

// These thresholds follow DuckDB's rules for detecting objects as a MAP rather than a STRUCT.
const (
	// Objects are a MAP if the average key occurs in less than this fraction of them.
	rareKeys = 0.1
	// Objects are also a MAP if they have at least this many distinct keys, and the keys' values are similar.
	manyKeys = 200
	// This is the minimum average similarity of the values for the rule of manyKeys.
	similarKeys = 0.8
)

const (
	// maxFields is the most fields that a detected STRUCT or record has.
	maxFields = 10_000
	// maxTypeDepth is the maximum nesting depth of a detected type. Deeper values get the type JSON. Arrow's
	// readers refuse more than 64 levels, and each MAP counts as two levels.
	maxTypeDepth = 30
)

var numberRules = guessRules{never: ^asNumber, dialect: Dialect{Format: JSON}}

// jsonShape summarizes all values that occur at one path in a sample's records, such as all values of one field.
type jsonShape struct {
	kinds   jsonKinds
	numbers guess
	times   guess // the guess for the string values
	notUUID bool
	element *jsonShape
	objects int
	fields  []*shapeField // in the order of their first appearance
	index   map[string]int
}

type shapeField struct {
	jsonShape
	key        string
	backslash  bool // the key contains a backslash, so its JSON text differs from it
	count      int  // the number of objects that have the field
	lastObject int  // the sequence number of the last object that had the field
}

func (s *jsonShape) elements() *jsonShape {
	if s.element == nil {
		s.element = new(jsonShape)
	}
	return s.element
}

// field returns the index of the field with the given key. If the field is new, it is added with a copy of the
// key.
func (s *jsonShape) field(key string) int {
	i, known := s.index[key]
	if !known {
		if s.index == nil {
			s.index = map[string]int{}
		}
		f := &shapeField{key: strings.Clone(key), backslash: strings.Contains(key, `\`)}
		i = len(s.fields)
		s.fields = append(s.fields, f)
		s.index[f.key] = i
	}
	return i
}

func (s *jsonShape) addString(text []byte) {
	s.kinds |= isString
	s.notUUID = s.notUUID || !isUUID(text)
	if !s.times.isText() && mayBeTime(text) {
		s.times.rules = &timeRules
		s.times.add(text)
	} else {
		s.times.ruledOut = math.MaxUint64
	}
}

// mayBeTime reports whether a string may be detected as a time. It returns false for strings that should stay text
// although a time type would accept them: versions such as 2026.1.5, and times with nanoseconds.
func mayBeTime(text []byte) bool {
	digits, rest := cutDigits(text)
	return len(digits) > 0 && len(rest) > 0 && (rest[0] == '-' || rest[0] == ':') && !hasNanoseconds(text)
}

// merge adds the values of another shape.
func (s *jsonShape) merge(other *jsonShape) {
	s.kinds |= other.kinds
	s.notUUID = s.notUUID || other.notUUID
	s.objects += other.objects
	s.numbers.merge(other.numbers)
	s.times.merge(other.times)
	if other.element != nil {
		s.elements().merge(other.element)
	}
	for _, f := range other.fields {
		i := s.field(f.key)
		s.fields[i].count += f.count
		s.fields[i].merge(&f.jsonShape)
	}
}

// mapValues decides whether the objects should be a MAP rather than a STRUCT. If so, it returns the shape of the
// map's values, which combines all fields. Otherwise it returns nil.
func (s *jsonShape) mapValues() *jsonShape {
	var share, similarity float64
	for _, f := range s.fields {
		share += float64(f.count) / float64(s.objects)
	}
	keys := float64(len(s.fields))
	certain := keys == 0 || keys > maxFields || share/keys < rareKeys
	if !certain && keys < manyKeys {
		return nil
	}
	all := s.allFields()
	for _, f := range s.fields {
		similarity += all.similarity(&f.jsonShape)
	}
	if certain || similarity/keys >= similarKeys {
		return all
	}
	return nil
}

func (s *jsonShape) allFields() *jsonShape {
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
	case part.kinds == 0:
	case part.kinds != s.kinds:
		return math.Inf(-1)
	case s.kinds == isArray:
		return s.elements().similarity(part.elements())
	case s.kinds == isObject && len(part.fields) > 0:
		var sum float64
		for _, f := range part.fields {
			sum += s.fields[s.index[f.key]].similarity(&f.jsonShape)
		}
		return sum / float64(len(s.fields))
	}
	return 1
}

// column returns c with its type set to the type for this shape.
func (s *jsonShape) column(c Column) Column {
	var t typeNamer
	c.Type = t.name(s, 0)
	if t.has != "" {
		c.Ambiguity = Ambiguity{t.has, (&typeNamer{other: true}).name(s, 0)}
	}
	if shown := (&typeNamer{empty: NoValues}).name(s, 0); s.kinds != 0 && shown != c.Type {
		c.Shown = shown
	}
	if c.Source == Record && s.kinds == 0 {
		c.Type = "JSON"
	}
	c.Guessed = true
	c.Empty = c.Source == Field && s.kinds == 0
	return c
}

// NoValues stands for the type of a field that has had only nulls.
const NoValues = `"NULL"`

// typeNamer builds the SQL type name for one column.
type typeNamer struct {
	other bool   // where the guessed type is in doubt, use the alternative, Ambiguity.Other
	empty string // the type for a field without values; VARCHAR by default
	has   string // the reason for the first ambiguity, from Ambiguity.Has
}

func (t *typeNamer) name(s *jsonShape, depth int) string {
	switch {
	case bits.OnesCount8(uint8(s.kinds)) > 1, s.kinds >= isArray && depth >= maxTypeDepth:
		return "JSON"
	case s.kinds == isBoolean:
		return "BOOLEAN"
	case s.kinds == isNumber:
		// If no number type fits, fall back to JSON. VARCHAR would turn long numbers into strings.
		return t.guessed(&s.numbers, "JSON")
	case s.kinds == isString && !s.notUUID:
		return "UUID"
	case s.kinds == isString:
		return t.guessed(&s.times, "VARCHAR")
	case s.kinds == isArray:
		return t.name(s.elements(), depth+1) + "[]"
	case s.kinds == isObject:
		return t.objectType(s, depth)
	}
	// The sample has only nulls. Choose VARCHAR, because a later value of any kind can be read as text.
	return cmp.Or(t.empty, "VARCHAR")
}

// guessed returns the type that a guess has found. If that type is VARCHAR, it returns the `text` argument
// instead.
func (t *typeNamer) guessed(g *guess, text string) string {
	typ, _ := g.result()
	ambiguity := g.ambiguity()
	t.has = cmp.Or(t.has, ambiguity.Has)
	switch {
	case t.other && ambiguity.Has != "":
		return ambiguity.Other
	case typ == "VARCHAR":
		return text
	}
	return typ
}

func (t *typeNamer) objectType(s *jsonShape, depth int) string {
	values := s.mapValues()
	if values == nil && !s.hasNames() {
		values = s.allFields()
	}
	switch {
	case values != nil && values.kinds == 0:
		return "MAP(VARCHAR, JSON)"
	case values != nil:
		return "MAP(VARCHAR, " + t.name(values, depth+1) + ")"
	}
	fields := make([]string, len(s.fields))
	for i, f := range s.fields {
		fields[i] = FieldName(f.key) + " " + t.name(&f.jsonShape, depth+1)
	}
	return "STRUCT(" + strings.Join(fields, ", ") + ")"
}

// hasNames reports whether the keys can be the names of a STRUCT's fields.
func (s *jsonShape) hasNames() bool {
	names := map[string]bool{}
	for _, f := range s.fields {
		if isName(f.key) {
			names[sqlname.Fold(f.key)] = true
		}
	}
	return len(names) == len(s.fields)
}

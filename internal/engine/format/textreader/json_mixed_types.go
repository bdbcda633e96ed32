package textreader

import (
	"bytes"
	"cmp"
	"errors"
)

// VisitJSONMembers calls visit for each member of a JSON object. It passes the key, and the value as compact JSON.
func VisitJSONMembers(object []byte, visit func(key, value string)) error {
	p := jsonParser{text: bytes.TrimSpace(object)}
	if p.peek(0) != '{' {
		return errors.New("the record is not a JSON object")
	}

	var text []byte
	end := p.visitMembers(0, func(raw []byte, at int) int {
		end := p.skipValue(at)
		if end == failedOffset {
			return failedOffset
		}

		// The key and the value share one buffer.
		key, keyFits := unescapeJSON(text[:0], raw, false)
		both, valueFits := compactJSON(key, p.text[at:end])
		text = both
		if !keyFits || !valueFits {
			return p.fail(errUnpairedSurrogate)
		}
		visit(string(key), string(both[len(key):]))
		return end
	})

	if p.checkValueTerminated(0, end) == failedOffset {
		return p.err
	}
	return nil
}

// UnquoteJSON returns the text of a JSON string. It returns other JSON values unchanged. The value must come from
// VisitJSONMembers.
func UnquoteJSON(value string) string {
	if value[0] != '"' {
		return value
	}
	text, _ := unescapeJSON(nil, []byte(value[1:len(value)-1]), false)
	return string(text)
}

// IsJSONNumber reports whether a CSV field is a number that can be written to JSON with the same spelling. Codes
// such as 007 and 12e3 don't count as numbers.
func IsJSONNumber(field string) bool {
	p := jsonParser{text: []byte(field)}
	if field == "" || field[len(field)-1]-'0' > 9 || p.skipValue(0) != len(field) {
		return false
	}
	types, _ := mixedColumnRules.dialect.candidateNumberTypes(p.text)
	return types != 0
}

// mixedColumnRules are the rules by which MixedTypeInferrer guesses types. They exclude BOOLEAN and TIME, which would
// change the spelling of values such as yes and 1:30.
var mixedColumnRules = inferenceRules{excludedTypes: typeBoolean | typeTime, dialect: Dialect{Format: CSV}}

// MixedTypeInferrer finds the type of a column whose values come from CSV fields, from JSON values, or from both.
type MixedTypeInferrer struct {
	jsonValues   jsonDetector
	overallGuess columnGuess // the guess over all values
	hasCSVFields bool
}

// DetectValueList infers the column for a list of values, in which an empty value means NULL.
func DetectValueList(name string, values []string) Column {
	var m MixedTypeInferrer
	for _, value := range values {
		if value != "" {
			m.AddCSVField(value)
		}
	}
	c := m.Column()
	c.Name = name
	return c
}

// AddCSVField adds a field of CSV, which must not be empty.
func (m *MixedTypeInferrer) AddCSVField(field string) {
	m.hasCSVFields = true
	m.addText(field)
}

// AddJSON adds a JSON value. The value must come from VisitJSONMembers, and must not be null.
func (m *MixedTypeInferrer) AddJSON(value string) {
	m.jsonValues.addRecord([]byte(value))
	m.addText(value)
}

func (m *MixedTypeInferrer) addText(text string) {
	m.overallGuess.rules = &mixedColumnRules
	m.overallGuess.addValue([]byte(text))
}

// Column returns a type that holds all values, and any doubt about it. If scalar values of several kinds are mixed,
// the type is VARCHAR. Numbers with separators are always doubtful, because there is no table whose dialect settles them.
func (m *MixedTypeInferrer) Column() (c Column) {
	shape := &m.jsonValues.rootShape
	g := &m.overallGuess
	var namer sqlTypeNamer
	c.Type = namer.typeForShape(shape, 0)

	switch isNested := shape.kinds >= jsonKindArray; {
	case isNested && (m.hasCSVFields || namer.hasDoubtfulValue):
		c.Type = "JSON"
	case isNested:
	case !m.hasCSVFields:
		c = shape.inferColumn(c)
		if c.Type == "JSON" || c.Type == "UUID" { // JSON here means scalars of several kinds
			c.Type = "VARCHAR"
		}
	case g.remainingTypes() != 0:
		c.Readings, c.Doubt = g.readings()
		c.Doubt.Markers = g.markers
		c.applyFirstReading()
		if g.hasNanoseconds {
			c.KeepTextForNanoseconds()
		}
	case g.point.fits() && !g.point.isCode(), g.comma.fits() && !g.comma.isCode():
		example := cmp.Or(g.comma.example, g.point.example)
		c = Column{Type: "VARCHAR", Doubt: Doubt{Kind: SeparatorDoubt, Example: example, Markers: g.markers}}
	default:
		c = Column{Type: "VARCHAR", Doubt: g.spellingDoubt()}
	}
	return c
}

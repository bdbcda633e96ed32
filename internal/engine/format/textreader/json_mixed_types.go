package textreader

import (
	"bytes"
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
	overallGuess typeGuess // the guess over all values
	hasCSVFields bool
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

// Ambiguity returns any ambiguity in the type that was guessed from the CSV fields.
func (m *MixedTypeInferrer) Ambiguity() TypeAmbiguity {
	if !m.hasCSVFields {
		return TypeAmbiguity{}
	}
	return m.overallGuess.ambiguity()
}

// Type returns a type that holds all values. If scalar values of several kinds are mixed, the type is VARCHAR.
func (m *MixedTypeInferrer) Type() string {
	shape := &m.jsonValues.rootShape
	c := shape.inferColumn(Column{})
	switch isNested := shape.kinds >= jsonKindArray; {
	case isNested && (m.hasCSVFields || c.Ambiguity.Evidence != ""):
		return "JSON"
	case isNested:
		return c.Type
	case m.overallGuess.hasNanoseconds, shape.stringGuess.hasNanoseconds: // a timestamp would lose digits
		return "VARCHAR"
	case m.hasCSVFields:
		c.Type, _ = m.overallGuess.bestType()
	case c.Type == "JSON", c.Type == "UUID": // JSON here means scalars of several kinds
		return "VARCHAR"
	}
	return c.Type
}

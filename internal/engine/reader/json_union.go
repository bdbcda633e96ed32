package reader

import (
	"bytes"
	"errors"
)

// Members calls visit for each member of a JSON object. It passes the key, and the value as compact JSON.
func Members(object []byte, visit func(key, value string)) error {
	p := jsonParser{text: bytes.TrimSpace(object)}
	if p.peek(0) != '{' {
		return errors.New("the record is not a JSON object")
	}
	var text []byte
	end := p.members(0, func(raw []byte, at int) int {
		end := p.skip(at)
		if end == failed {
			return failed
		}
		key, keyFits := unescapeJSON(text[:0], raw, false)
		both, valueFits := compactJSON(key, p.text[at:end])
		text = both
		if !keyFits || !valueFits {
			return p.fail(errSurrogate)
		}
		visit(string(key), string(both[len(key):]))
		return end
	})
	if p.endRecord(0, end) == failed {
		return p.err
	}
	return nil
}

// Unquote returns the text of a JSON string. It returns other JSON values unchanged. The value must come from
// Members.
func Unquote(value string) string {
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
	if field == "" || field[len(field)-1]-'0' > 9 || p.skip(0) != len(field) {
		return false
	}
	types, _ := fieldRules.dialect.numberTypes(p.text)
	return types != 0
}

// fieldRules are the rules by which Union guesses types. They exclude BOOLEAN and TIME, which would change the
// spelling of values such as yes and 1:30.
var fieldRules = guessRules{never: asBoolean | asTime, dialect: Dialect{Format: CSV}}

// Union finds the type of a column whose values come from CSV fields, from JSON values, or from both.
type Union struct {
	json      jsonDetector
	text      guess // the guess over all values
	hasFields bool
}

// AddField adds a field of CSV, which must not be empty.
func (u *Union) AddField(field string) {
	u.hasFields = true
	u.addText(field)
}

// AddJSON adds a JSON value. The value must come from Members, and must not be null.
func (u *Union) AddJSON(value string) {
	u.json.addRecord([]byte(value))
	u.addText(value)
}

func (u *Union) addText(text string) {
	u.text.rules = &fieldRules
	u.text.add([]byte(text))
}

// Ambiguity returns any ambiguity in the type that was guessed from the CSV fields.
func (u *Union) Ambiguity() Ambiguity {
	if !u.hasFields {
		return Ambiguity{}
	}
	return u.text.ambiguity()
}

// Type returns a type that holds all values. If scalar values of several kinds are mixed, the type is VARCHAR.
func (u *Union) Type() string {
	shape := &u.json.root
	c := shape.column(Column{})
	switch isNested := shape.kinds >= isArray; {
	case isNested && (u.hasFields || c.Ambiguity.Has != ""):
		return "JSON"
	case isNested:
		return c.Type
	case u.text.nanos, shape.times.nanos:
		return "VARCHAR"
	case u.hasFields:
		c.Type, _ = u.text.result()
	case c.Type == "JSON", c.Type == "UUID":
		return "VARCHAR"
	}
	return c.Type
}

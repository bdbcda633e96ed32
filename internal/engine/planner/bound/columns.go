package bound

import (
	"encoding/json"
	"reflect"
)

// fresh adds a new column to the plan for each given type, and returns the IDs. A nil type means that the type is
// unknown.
func (p *Plan) fresh(types ...object) (ids []columnID) {
	for _, typ := range types {
		ids = append(ids, columnID(len(p.columns)))
		p.columns = append(p.columns, column{typ: typ, from: -1})
	}
	return ids
}

// nullable returns copies of the given columns. The copies may be NULL in additional rows, as after an outer join.
func (p *Plan) nullable(of ...columnID) (ids []columnID) {
	for _, id := range of {
		ids = append(ids, columnID(len(p.columns)))
		p.columns = append(p.columns, column{typ: p.columns[id].typ, from: id})
	}
	return ids
}

// use records that the query's answer depends on the values of the given columns.
func (p *Plan) use(ids ...columnID) {
	for _, id := range ids {
		for ; id >= 0; id = p.columns[id].from {
			p.columns[id].read = true
		}
	}
}

// at returns the column at an index of an operator's input.
func (p *Plan) at(in []columnID, index int) columnID {
	if index < 0 || index >= len(in) {
		p.fail("its plan has a column that is not understood")
		return p.fresh(nil)[0]
	}
	return in[index]
}

// pick returns the columns of `in` at the given indexes. If the list of indexes is empty, it returns all columns.
func (p *Plan) pick(in []columnID, indexes any) (out []columnID) {
	list, _ := indexes.([]any)
	if len(list) == 0 {
		return in
	}
	for _, index := range list {
		out = append(out, p.at(in, number(index)))
	}
	return out
}

// value returns the column that an expression computes.
func (p *Plan) value(o *operator, e object, in []columnID) columnID {
	typ := field(e, "return_type")
	switch text(e, "expression_class") {
	case "BOUND_REF":
		id := p.at(in, number(e["index"]))
		if known := p.columns[id].typ; known != nil && known["id"] != typ["id"] && known["id"] != "NULL" {
			p.fail("its plan has a column that is not understood")
		}
		return id
	case "BOUND_CAST":
		from := p.value(o, field(e, "child"), in)
		p.columns = append(p.columns, column{typ: typ, from: from, cast: true, tryCast: e["try_cast"] == true, expression: e, in: in})
		return columnID(len(p.columns) - 1)
	}
	p.reads(o, e, in)
	p.columns = append(p.columns, column{typ: typ, from: -1, expression: e, in: in})
	return columnID(len(p.columns) - 1)
}

func (p *Plan) values(o *operator, expressions []object, in []columnID) (ids []columnID) {
	for _, e := range expressions {
		ids = append(ids, p.value(o, e, in))
	}
	return ids
}

// keys returns the columns by which an operator groups its rows.
func (p *Plan) keys(o *operator, expressions []object, in []columnID) []columnID {
	ids := p.values(o, expressions, in)
	p.use(ids...)
	return ids
}

// reads marks the columns that the expressions in v use. If the expressions call a volatile function, it records
// the function's name in o.
func (p *Plan) reads(o *operator, v any, in []columnID) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			p.reads(o, e, in)
		}
	case object:
		if text(v, "expression_class") == "BOUND_REF" && in != nil {
			p.use(p.at(in, number(v["index"])))
		}
		if name := text(v, "name"); text(v, "expression_class") == "BOUND_FUNCTION" && IsVolatile(name) {
			// Taking the max makes the recorded name independent of the map's iteration order.
			o.volatile = max(o.volatile, name)
		}
		for key, e := range v {
			// References inside a lambda point to the lambda's arguments, not to the input columns.
			if key == "function_data" {
				p.reads(o, e, nil)
			} else {
				p.reads(o, e, in)
			}
		}
	}
}

// keyRanks ranks the types of join keys. If two keys have different types, both are hashed in the type with the
// higher rank. The two types must be in the same family: numbers (101 to 199) or times (201 to 299).
var keyRanks = map[any]int{
	"TINYINT": 101, "UTINYINT": 102, "SMALLINT": 103, "USMALLINT": 104, "INTEGER": 105, "UINTEGER": 106,
	"BIGINT": 107, "UBIGINT": 108, "HUGEINT": 109, "DECIMAL": 110, "FLOAT": 111, "DOUBLE": 112,
	"DATE": 201, "TIMESTAMP": 202, "TIMESTAMP WITH TIME ZONE": 203,
}

func rank(typ object) int { return keyRanks[typ["id"]] }

func sameType(a, b object) bool { return reflect.DeepEqual(a, b) }

// oneFamily reports whether keys of types a and b can both be hashed in one of the two types.
func oneFamily(a, b object) bool {
	return sameType(a, b) || rank(a) > 0 && rank(a)/100 == rank(b)/100
}

func isInteger(typ object) bool { return rank(typ) > 0 && rank(typ) <= keyRanks["UBIGINT"] }

// isExact reports whether a type is an integer or a DECIMAL.
func isExact(typ object) bool { return rank(typ) > 0 && rank(typ) <= keyRanks["DECIMAL"] }

func scale(typ object) int { return number(field(typ, "type_info")["scale"]) }

// keepsKey reports whether c is a cast that doesn't change a hash key: its operand and its result are equal once
// both are converted to the key's type.
func (p *Plan) keepsKey(c *column, key object) bool {
	if !c.cast {
		return false
	}
	from := p.columns[c.from].typ
	return sameType(c.typ, key) || !c.tryCast && isExact(key) && isExact(from) && isExact(c.typ) && scale(c.typ) >= scale(from)
}

func field(n object, key string) object {
	f, _ := n[key].(object)
	return f
}

func objects(n object, key string) (out []object) {
	list, _ := n[key].([]any)
	for _, v := range list {
		if e, ok := v.(object); ok {
			out = append(out, e)
		}
	}
	return out
}

func text(n object, key string) string {
	s, _ := n[key].(string)
	return s
}

// number converts a JSON value of the plan to an integer. It returns 0 if the value is absent.
func number(v any) int {
	digits, _ := v.(json.Number)
	n, _ := digits.Int64() // a number that is out of range becomes the largest integer
	return int(n)
}

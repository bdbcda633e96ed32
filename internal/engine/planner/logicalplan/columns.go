package logicalplan

import (
	"encoding/json"
	"reflect"
)

// This file maintains the plan's table of columns. DuckDB's expressions refer to a column by its index in the input of
// their operator, which the parameter `in` lists. The functions here translate these indexes to columnIDs, which are
// valid throughout the plan, and compare the types of columns.

// addColumns adds a new column to the plan for each given type, and returns the IDs. A nil type means that the type is
// unknown.
func (p *Plan) addColumns(types ...jsonObject) (ids []columnID) {
	for _, typ := range types {
		ids = append(ids, columnID(len(p.columns)))
		p.columns = append(p.columns, column{typ: typ, sourceColumn: -1})
	}
	return ids
}

// addNullableCopies returns copies of the given columns. The copies may be NULL in additional rows, as after an outer
// join.
func (p *Plan) addNullableCopies(of ...columnID) (ids []columnID) {
	for _, id := range of {
		ids = append(ids, columnID(len(p.columns)))
		p.columns = append(p.columns, column{typ: p.columns[id].typ, sourceColumn: id})
	}
	return ids
}

// markColumnsRead records that the query's result depends on the values of the given columns.
func (p *Plan) markColumnsRead(ids ...columnID) {
	for _, id := range ids {
		for ; id >= 0; id = p.columns[id].sourceColumn {
			p.columns[id].isRead = true
		}
	}
}

// resolveColumnIndex returns the column at an index of an operator's input.
func (p *Plan) resolveColumnIndex(in []columnID, index int) columnID {
	if index < 0 || index >= len(in) {
		p.recordFirstError("its plan has a column that is not understood")
		return p.addColumns(nil)[0]
	}
	return in[index]
}

// resolveColumnIndexes returns the columns of `in` at the given indexes. If the list of indexes is empty, it returns
// all columns.
func (p *Plan) resolveColumnIndexes(in []columnID, indexes any) (out []columnID) {
	list, _ := indexes.([]any)
	if len(list) == 0 {
		return in
	}
	for _, index := range list {
		out = append(out, p.resolveColumnIndex(in, jsonInt(index)))
	}
	return out
}

// addExpressionColumn returns the column that an expression computes.
func (p *Plan) addExpressionColumn(o *operator, e jsonObject, in []columnID) columnID {
	typ := objectField(e, "return_type")
	switch stringField(e, "expression_class") {
	case "BOUND_REF":
		id := p.resolveColumnIndex(in, jsonInt(e["index"]))
		known := p.columns[id].typ
		contradictsKnownType := known != nil && known["id"] != typ["id"] && known["id"] != "NULL"
		if contradictsKnownType {
			p.recordFirstError("its plan has a column that is not understood")
		}
		return id

	case "BOUND_CAST":
		from := p.addExpressionColumn(o, objectField(e, "child"), in)
		p.columns = append(p.columns, column{
			typ: typ, sourceColumn: from, isCast: true, isTryCast: e["try_cast"] == true, expression: e, inputColumns: in,
		})
		return columnID(len(p.columns) - 1)
	}

	p.recordExpressionReads(o, e, in)
	p.columns = append(p.columns, column{typ: typ, sourceColumn: -1, expression: e, inputColumns: in})
	return columnID(len(p.columns) - 1)
}

func (p *Plan) addExpressionColumns(o *operator, expressions []jsonObject, in []columnID) (ids []columnID) {
	for _, e := range expressions {
		ids = append(ids, p.addExpressionColumn(o, e, in))
	}
	return ids
}

// addGroupingKeys returns the columns by which an operator groups its rows.
func (p *Plan) addGroupingKeys(o *operator, expressions []jsonObject, in []columnID) []columnID {
	ids := p.addExpressionColumns(o, expressions, in)
	p.markColumnsRead(ids...)
	return ids
}

// recordExpressionReads marks the columns that the expressions in v use. If the expressions call a volatile function,
// it records the function's name in o.
func (p *Plan) recordExpressionReads(o *operator, v any, in []columnID) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			p.recordExpressionReads(o, e, in)
		}
	case jsonObject:
		if stringField(v, "expression_class") == "BOUND_REF" && in != nil {
			p.markColumnsRead(p.resolveColumnIndex(in, jsonInt(v["index"])))
		}
		if name := stringField(v, "name"); stringField(v, "expression_class") == "BOUND_FUNCTION" && IsVolatile(name) {
			// Taking the max makes the recorded name independent of the map's iteration order.
			o.volatileFunction = max(o.volatileFunction, name)
		}
		for key, e := range v {
			// References inside a lambda point to the lambda's arguments, not to the input columns.
			if key == "function_data" {
				p.recordExpressionReads(o, e, nil)
			} else {
				p.recordExpressionReads(o, e, in)
			}
		}
	}
}

// keyTypeRanks ranks the types of join keys. If two keys have different types, both are hashed in the type with the
// higher rank. The two types must be in the same family: numbers (101 to 199) or times (201 to 299).
var keyTypeRanks = map[any]int{
	"TINYINT": 101, "UTINYINT": 102, "SMALLINT": 103, "USMALLINT": 104, "INTEGER": 105, "UINTEGER": 106,
	"BIGINT": 107, "UBIGINT": 108, "HUGEINT": 109, "DECIMAL": 110, "FLOAT": 111, "DOUBLE": 112,
	"DATE": 201, "TIMESTAMP": 202, "TIMESTAMP WITH TIME ZONE": 203,
}

func keyTypeRank(typ jsonObject) int { return keyTypeRanks[typ["id"]] }

func sameType(a, b jsonObject) bool { return reflect.DeepEqual(a, b) }

// inSameTypeFamily reports whether keys of types a and b can both be hashed in one of the two types.
func inSameTypeFamily(a, b jsonObject) bool {
	const ranksPerFamily = 100
	return sameType(a, b) || keyTypeRank(a) > 0 && keyTypeRank(a)/ranksPerFamily == keyTypeRank(b)/ranksPerFamily
}

func isInteger(typ jsonObject) bool {
	return keyTypeRank(typ) > 0 && keyTypeRank(typ) <= keyTypeRanks["UBIGINT"]
}

// isIntegerOrDecimal reports whether a type is an integer or a DECIMAL.
func isIntegerOrDecimal(typ jsonObject) bool {
	return keyTypeRank(typ) > 0 && keyTypeRank(typ) <= keyTypeRanks["DECIMAL"]
}

func decimalScale(typ jsonObject) int { return jsonInt(objectField(typ, "type_info")["scale"]) }

// isKeyPreservingCast reports whether c is a cast that doesn't change a hash key: its operand and its result are equal
// once both are converted to the key's type.
func (p *Plan) isKeyPreservingCast(c *column, key jsonObject) bool {
	if !c.isCast {
		return false
	}

	from := p.columns[c.sourceColumn].typ
	areExactNumbers := isIntegerOrDecimal(key) && isIntegerOrDecimal(from) && isIntegerOrDecimal(c.typ)
	keepsFraction := decimalScale(c.typ) >= decimalScale(from)
	return sameType(c.typ, key) || !c.isTryCast && areExactNumbers && keepsFraction
}

func objectField(n jsonObject, key string) jsonObject {
	f, _ := n[key].(jsonObject)
	return f
}

func objectsField(n jsonObject, key string) (out []jsonObject) {
	list, _ := n[key].([]any)
	for _, v := range list {
		if e, ok := v.(jsonObject); ok {
			out = append(out, e)
		}
	}
	return out
}

func stringField(n jsonObject, key string) string {
	s, _ := n[key].(string)
	return s
}

// jsonInt converts a JSON value of the plan to an integer. It returns 0 if the value is absent.
func jsonInt(v any) int {
	digits, _ := v.(json.Number)
	n, _ := digits.Int64() // a number that is out of range becomes the largest integer
	return int(n)
}

package logicalplan

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strconv"
)

// This file decides whether two plans, or two of their columns, compute the same thing. As in a Merkle tree, the hash
// of a column covers its expression and the hashes of the columns that the expression reads, and the hash of an
// operator's rows covers its conditions and the hashes of its children. For example, SELECT a + 1 FROM t has the same
// hashes as SELECT b + 1 FROM (SELECT a AS b FROM t). Different hashes prove nothing, as a + 1 and 1 + a show.

// semanticHash is a digest that identifies how a column or an operator's rows are computed. It ignores names and
// intermediate projections. Equal hashes in two plans imply equal values, provided that the plans have the same
// tables in the same places and call no volatile function.
type semanticHash string

// hashParts hashes a list of parts. Each part is prefixed with its length, so different lists are
// encoded differently.
func hashParts(parts ...any) semanticHash {
	text := make([]byte, 0, 512)
	for _, part := range parts {
		var s string
		switch part := part.(type) {
		case semanticHash:
			s = string(part)
		case string:
			s = part
		default:
			text = append(text, '#')
			s = fmt.Sprintf("%#v", part)
		}
		text = append(append(strconv.AppendInt(text, int64(len(s)), 10), ':'), s...)
	}
	sum := sha256.Sum256(text)
	return semanticHash(hex.EncodeToString(sum[:]))
}

// semanticHasher computes and caches the hash of each column and operator in one plan.
type semanticHasher struct {
	plan         *Plan
	columnHashes map[columnID]semanticHash
	rowHashes    map[*operator]semanticHash
	// ignoresJoinOrder means that the order of joins and filters is ignored.
	ignoresJoinOrder bool
}

func (p *Plan) newSemanticHasher() *semanticHasher {
	return &semanticHasher{plan: p, columnHashes: map[columnID]semanticHash{}, rowHashes: map[*operator]semanticHash{}}
}

// newHasherOverTable returns a hasher that identifies the given table's columns by their index alone. The position of
// the table's scan in the plan doesn't affect them.
func (p *Plan) newHasherOverTable(table int) *semanticHasher {
	h := p.newSemanticHasher()
	for i, id := range p.columnsByTable[table] {
		h.columnHashes[id] = hashParts("column", i)
	}
	return h
}

// IsEquivalent reports whether two plans compute the same result in the same way, apart from names and projections.
func (p *Plan) IsEquivalent(other *Plan) bool {
	return haveEqualResults(p.newSemanticHasher(), other.newSemanticHasher())
}

// haveEqualResults reports whether the plans of two hashers have the same rows and the same result columns.
func haveEqualResults(a, b *semanticHasher) bool {
	return a.hashRows(a.plan.root) == b.hashRows(b.plan.root) &&
		slices.Equal(a.hashColumns(a.plan.root.outputColumns), b.hashColumns(b.plan.root.outputColumns))
}

// groupingCallClass is a made-up expression class, which this package uses for calls of SQL's GROUPING function.
const groupingCallClass = "GROUPING"

func (h *semanticHasher) hashColumns(ids []columnID) (list []semanticHash) {
	for _, id := range ids {
		list = append(list, h.hashColumn(id))
	}
	return list
}

func (h *semanticHasher) hashColumn(id columnID) semanticHash {
	if known, ok := h.columnHashes[id]; ok {
		return known
	}

	var found semanticHash
	switch c := &h.plan.columns[id]; stringField(c.expression, "expression_class") {
	case "": // the column has no expression
		switch {
		case c.sourceColumn >= 0:
			found = hashParts("copy", h.hashColumnProducer(c.producer), h.hashColumn(c.sourceColumn))
		case id == c.producer.markJoinColumn:
			found = hashParts("mark", h.hashColumnProducer(c.producer))
		default:
			found = hashParts("made", h.hashRows(c.producer), id-c.producer.firstNewColumn)
		}
	case groupingCallClass:
		found = hashParts(groupingCallClass, h.hashRows(c.producer), h.hashColumns(c.inputColumns))
	case "BOUND_AGGREGATE", "BOUND_WINDOW", "BOUND_UNNEST":
		if isCollatedKeyAggregate(c.expression) {
			found = h.hashJSONValue(objectsField(c.expression, "children")[0], c.inputColumns)
		} else {
			found = hashParts(h.hashRows(c.producer), h.hashJSONValue(c.expression, c.inputColumns))
		}
	default:
		found = h.hashJSONValue(c.expression, c.inputColumns)
	}

	h.columnHashes[id] = found
	return found
}

// hashJSONValue returns the hash of a part of the plan's JSON. Column references in that part are indexes into `in`.
func (h *semanticHasher) hashJSONValue(v any, in []columnID) semanticHash {
	var parts []any
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			parts = append(parts, h.hashJSONValue(e, in))
		}
	case jsonObject:
		if index := jsonInt(v["index"]); stringField(v, "expression_class") == "BOUND_REF" && index < len(in) {
			return h.hashColumn(in[index])
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			switch {
			case v["expression_class"] != nil && slices.Contains(ignoredExpressionFields, key):
			// References inside a lambda point to the lambda's arguments, not to the input columns.
			case key == "function_data":
				parts = append(parts, key, h.hashJSONValue(v[key], nil))
			default:
				parts = append(parts, key, h.hashJSONValue(v[key], in))
			}
		}
	default:
		return semanticHash(fmt.Sprintf("%#v", v))
	}
	return hashParts(parts...)
}

// ignoredExpressionFields lists the fields of an expression that don't affect its value.
var ignoredExpressionFields = []string{"alias", "query_location", "binding"}

// rowAffectingFields lists the fields of an operator that affect its rows.
var rowAffectingFields = []string{
	"expressions", "join_type", "condition", "predicate", "setop_all", "union_all", "distinct_type", "distinct_targets",
	"order_by", "orders", "limit_val", "offset_val", "sample_options", correlatedColumnsField,
}

// hashRows returns the hash of an operator's rows, regardless of which columns it outputs.
func (h *semanticHasher) hashRows(o *operator) semanticHash {
	if o.name == opProjection || o.name == opWindow {
		return h.hashRows(o.children[0])
	}
	if known, ok := h.rowHashes[o]; ok {
		return known
	}
	if h.ignoresJoinOrder && o.isReorderable() {
		h.rowHashes[o] = hashParts(slices.Sorted(slices.Values(h.hashReorderableTerms(o))))
		return h.rowHashes[o]
	}

	parts := []any{o.name, o.leafNumber}
	for _, child := range o.children {
		parts = append(parts, h.hashRows(child))
	}
	switch o.name {
	case opAggregate:
		for _, group := range o.groupingSets {
			parts = append(parts, h.hashGroupingKeys(group))
		}
	case "UNION", "INTERSECT", "EXCEPT", "RECURSIVE_CTE", "PIVOT":
		parts = append(parts, h.hashColumns(o.inputColumns))
		fallthrough
	default:
		for _, key := range rowAffectingFields {
			parts = append(parts, h.hashJSONValue(o.planJSON[key], o.inputColumns))
		}
		for _, e := range objectsField(o.planJSON, "conditions") {
			left := h.hashJSONValue(e["left"], o.children[0].outputColumns)
			right := h.hashJSONValue(e["right"], o.children[1].outputColumns)
			parts = append(parts, e["comparison"], left, right)
		}
	}

	h.rowHashes[o] = hashParts(parts...)
	return h.rowHashes[o]
}

// keyNormalizingFunctions are the functions that GROUP BY applies to keys such as intervals before comparing them.
// GROUP BY ALL forms the same groups without calling them, so hashGroupingKeys ignores them.
var keyNormalizingFunctions = []string{"normalized_interval", "timetz_byte_comparable"}

// hashGroupingKeys returns the hashes of a group's keys, sorted and without duplicates.
func (h *semanticHasher) hashGroupingKeys(keys []columnID) []semanticHash {
	list := h.hashColumns(keys)
	for i, id := range keys {
		if c := &h.plan.columns[id]; slices.Contains(keyNormalizingFunctions, stringField(c.expression, "name")) {
			list[i] = h.hashJSONValue(objectsField(c.expression, "children")[0], c.inputColumns)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

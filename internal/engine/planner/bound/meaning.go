package bound

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strconv"
)

// meaning is a digest that identifies how a column or an operator's rows are computed. It ignores names and
// intermediate projections. Equal meanings in two plans imply equal values, provided that the plans have the same
// tables in the same places and call no volatile function.
type meaning string

// digest hashes a list of parts into a meaning. Each part is prefixed with its length, so different lists are
// encoded differently.
func digest(parts ...any) meaning {
	text := make([]byte, 0, 512)
	for _, part := range parts {
		var s string
		switch part := part.(type) {
		case meaning:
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
	return meaning(hex.EncodeToString(sum[:]))
}

// meanings computes and caches the meaning of each column and operator in one plan.
type meanings struct {
	plan    *Plan
	columns map[columnID]meaning
	rows    map[*operator]meaning
	// anyOrder means that the order of joins and filters is ignored.
	anyOrder bool
}

func (p *Plan) meanings() *meanings {
	return &meanings{plan: p, columns: map[columnID]meaning{}, rows: map[*operator]meaning{}}
}

// meaningsOver returns a meanings that identifies the given table's columns by their index alone. The position of
// the table's scan in the plan doesn't affect them.
func (p *Plan) meaningsOver(table int) *meanings {
	m := p.meanings()
	for i, id := range p.tables[table] {
		m.columns[id] = digest("column", i)
	}
	return m
}

// Same reports whether two plans compute the same answer in the same way, apart from names and projections.
func (p *Plan) Same(other *Plan) bool {
	own := p.meanings()
	others := other.meanings()
	return own.ofRows(p.root) == others.ofRows(other.root) && slices.Equal(own.ofColumns(p.root.out), others.ofColumns(other.root.out))
}

// groupingCall is a made-up expression class, which this package uses for calls of SQL's GROUPING function.
const groupingCall = "GROUPING"

func (m *meanings) ofColumns(ids []columnID) (list []meaning) {
	for _, id := range ids {
		list = append(list, m.ofColumn(id))
	}
	return list
}

func (m *meanings) ofColumn(id columnID) meaning {
	if known, ok := m.columns[id]; ok {
		return known
	}
	var found meaning
	switch c := &m.plan.columns[id]; text(c.expression, "expression_class") {
	case "":
		switch {
		case c.from >= 0:
			found = digest("copy", m.ofMaker(c.by), m.ofColumn(c.from))
		case id == c.by.mark:
			found = digest("mark", m.ofMaker(c.by))
		default:
			found = digest("made", m.ofRows(c.by), id-c.by.first)
		}
	case groupingCall:
		found = digest(groupingCall, m.ofRows(c.by), m.ofColumns(c.in))
	case "BOUND_AGGREGATE", "BOUND_WINDOW", "BOUND_UNNEST":
		if isKeyValue(c.expression) {
			found = m.ofValue(objects(c.expression, "children")[0], c.in)
		} else {
			found = digest(m.ofRows(c.by), m.ofValue(c.expression, c.in))
		}
	default:
		found = m.ofValue(c.expression, c.in)
	}
	m.columns[id] = found
	return found
}

// ofValue returns the meaning of a part of the plan's JSON. Column references in that part are indexes into `in`.
func (m *meanings) ofValue(v any, in []columnID) meaning {
	var parts []any
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			parts = append(parts, m.ofValue(e, in))
		}
	case object:
		if index := number(v["index"]); text(v, "expression_class") == "BOUND_REF" && index < len(in) {
			return m.ofColumn(in[index])
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			switch {
			case v["expression_class"] != nil && slices.Contains(incidental, key):
			// References inside a lambda point to the lambda's arguments, not to the input columns.
			case key == "function_data":
				parts = append(parts, key, m.ofValue(v[key], nil))
			default:
				parts = append(parts, key, m.ofValue(v[key], in))
			}
		}
	default:
		return meaning(fmt.Sprintf("%#v", v))
	}
	return digest(parts...)
}

// incidental lists the fields of an expression that don't affect its value.
var incidental = []string{"alias", "query_location", "binding"}

// deciding lists the fields of an operator that affect its rows.
var deciding = []string{
	"expressions", "join_type", "condition", "predicate", "setop_all", "union_all", "distinct_type", "distinct_targets",
	"order_by", "orders", "limit_val", "offset_val", "sample_options", outerValues,
}

// ofRows returns the meaning of an operator's rows, regardless of which columns it outputs.
func (m *meanings) ofRows(o *operator) meaning {
	if o.name == projection || o.name == window {
		return m.ofRows(o.children[0])
	}
	if known, ok := m.rows[o]; ok {
		return known
	}
	if m.anyOrder && o.commutes() {
		m.rows[o] = digest(slices.Sorted(slices.Values(m.terms(o))))
		return m.rows[o]
	}
	parts := []any{o.name, o.leaf}
	for _, child := range o.children {
		parts = append(parts, m.ofRows(child))
	}
	switch o.name {
	case aggregate:
		for _, group := range o.groups {
			parts = append(parts, m.ofKeys(group))
		}
	case "UNION", "INTERSECT", "EXCEPT", "RECURSIVE_CTE", "PIVOT":
		parts = append(parts, m.ofColumns(o.in))
		fallthrough
	default:
		for _, key := range deciding {
			parts = append(parts, m.ofValue(o.node[key], o.in))
		}
		for _, e := range objects(o.node, "conditions") {
			parts = append(parts, e["comparison"], m.ofValue(e["left"], o.children[0].out), m.ofValue(e["right"], o.children[1].out))
		}
	}
	m.rows[o] = digest(parts...)
	return m.rows[o]
}

// normalizers are the functions that GROUP BY applies to keys such as intervals before comparing them. GROUP BY
// ALL forms the same groups without calling them, so ofKeys ignores them.
var normalizers = []string{"normalized_interval", "timetz_byte_comparable"}

// ofKeys returns the meanings of a group's keys, sorted and without duplicates.
func (m *meanings) ofKeys(keys []columnID) []meaning {
	list := m.ofColumns(keys)
	for i, id := range keys {
		if c := &m.plan.columns[id]; slices.Contains(normalizers, text(c.expression, "name")) {
			list[i] = m.ofValue(objects(c.expression, "children")[0], c.in)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

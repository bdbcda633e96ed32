package bound

import (
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Forms returns the form of each column of the answer. A form holds the Arrow details that DuckDB's types lack,
// such as a tensor's shape. A column keeps its form if the query copies it from a table, and other columns get
// nil. The tables argument lists the columns of each stand-in table.
func (p *Plan) Forms(tables [][]*workpb.Column) []*workpb.Form {
	known := make(forms, len(p.columns))
	// One pass is enough, because a column has a higher ID than the columns from which it is computed.
	for id, c := range p.columns {
		switch at := id - int(c.by.first); {
		case c.expression != nil:
			known[id] = known.of(c.expression, c.in)
		case c.from >= 0:
			known[id] = known[c.from]
		case c.by.table >= 0 && at < len(tables[c.by.table]):
			known[id] = tables[c.by.table][at].GetForm()
		case c.by.combines == union:
			known[id] = onlyNulls
			for _, side := range c.by.children {
				known[id] = common(known[id], known[side.out[at]])
			}
		}
	}
	answer := make([]*workpb.Form, len(p.root.out))
	for i, id := range p.root.out {
		if known[id] != onlyNulls {
			answer[i] = known[id]
		}
	}
	return answer
}

// forms holds the form of each column, indexed by columnID.
type forms []*workpb.Form

// onlyNulls is the form of the constant NULL. It is compatible with every other form.
var onlyNulls = &workpb.Form{}

func common(a, b *workpb.Form) *workpb.Form {
	switch onlyNulls {
	case a:
		return b
	case b:
		return a
	}
	return format.CommonForm(a, b)
}

// pickers are the aggregates that return one of the values of their first argument.
var pickers = []string{"first", "last", "any_value", "arbitrary", "arg_min", "arg_max", "min_by", "max_by"}

// of returns the form of the expression e, whose column references are indexes into `in`.
func (known forms) of(e object, in []columnID) *workpb.Form {
	arguments := objects(e, "children")
	switch class, name := text(e, "expression_class"), text(e, "name"); {
	case class == "BOUND_REF":
		return known[in[number(e["index"])]]
	case class == "BOUND_CONSTANT" && field(e, "value")["is_null"] == true:
		return onlyNulls
	case class == "BOUND_CAST":
		return asArray(known.of(field(e, "child"), in), nil, e)
	case class == "BOUND_UNNEST":
		list := known.of(field(e, "child"), in)
		return asArray(list, list.GetParts()["0"], e)
	case slices.Contains(pickers, name) && len(arguments) < 3:
		return known.of(arguments[0], in)
	case name == "list", name == "array_agg":
		return &workpb.Form{Parts: map[string]*workpb.Form{"0": known.of(arguments[0], in)}}
	case name == "struct_extract", name == "struct_extract_at":
		key := field(arguments[1], "value")
		member := text(key, "value")
		members := membersOf(arguments[0])
		if at := number(key["value"]) - 1; at >= 0 && at < len(members) {
			member = members[at]
		}
		return known.of(arguments[0], in).GetParts()[sqlname.Fold(member)]
	case name == "struct_pack", name == "struct_update":
		parts := map[string]*workpb.Form{}
		if name == "struct_update" {
			maps.Copy(parts, known.of(arguments[0], in).GetParts())
			arguments = arguments[1:]
		}
		for _, a := range arguments {
			parts[sqlname.Fold(text(a, "alias"))] = known.of(a, in)
		}
		return &workpb.Form{Parts: parts}
	}
	return nil
}

// membersOf returns the field names of an expression of type STRUCT.
func membersOf(e object) (names []string) {
	for _, member := range objects(field(field(e, "return_type"), "type_info"), "child_types") {
		names = append(names, text(member, "first"))
	}
	return names
}

// asArray returns the form of an expression e that casts or unnests an operand. The value argument is the
// operand's form, and `own` is the form to return by default. If the operand is a numpy array and the result is a
// list, the result becomes a numpy array too.
func asArray(value, own *workpb.Form, e object) *workpb.Form {
	switch id := text(field(e, "return_type"), "id"); {
	case value == onlyNulls:
		return value
	case value.GetPython() == "ndarray" && (id == "LIST" || id == "ARRAY"):
		return &workpb.Form{Python: "ndarray", Size: own.GetSize(), Parts: own.GetParts()}
	}
	return own
}

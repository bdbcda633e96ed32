package logicalplan

import (
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ResultFieldMetadata returns the field metadata of each result column. Field metadata, a workpb.Form, holds the Arrow
// details that DuckDB's types lack, such as a tensor's shape. A column keeps its metadata if the query copies it from a
// table, and other columns get nil. The tables argument lists the columns of each placeholder table.
func (p *Plan) ResultFieldMetadata(tables [][]*workpb.Column) []*workpb.Form {
	known := make(metadataByColumn, len(p.columns))
	// One pass is enough, because a column has a higher ID than the columns from which it is computed.
	for id, c := range p.columns {
		switch at := id - int(c.producer.firstNewColumn); {
		case c.expression != nil:
			known[id] = known.inferForExpression(c.expression, c.inputColumns)
		case c.sourceColumn >= 0:
			known[id] = known[c.sourceColumn]
		case c.producer.scannedTable >= 0 && at < len(tables[c.producer.scannedTable]):
			known[id] = tables[c.producer.scannedTable][at].GetForm()
		case c.producer.combineKind == union:
			known[id] = nullConstantMetadata
			for _, side := range c.producer.children {
				known[id] = unifyFieldMetadata(known[id], known[side.outputColumns[at]])
			}
		}
	}

	result := make([]*workpb.Form, len(p.root.outputColumns))
	for i, id := range p.root.outputColumns {
		if known[id] != nullConstantMetadata {
			result[i] = known[id]
		}
	}
	return result
}

// metadataByColumn holds the field metadata of each column, indexed by columnID.
type metadataByColumn []*workpb.Form

// nullConstantMetadata is the field metadata of the constant NULL, which is compatible with any other metadata.
var nullConstantMetadata = &workpb.Form{}

// unifyFieldMetadata returns the field metadata of a column that contains the values of two others, as in a UNION.
func unifyFieldMetadata(a, b *workpb.Form) *workpb.Form {
	switch nullConstantMetadata {
	case a:
		return b
	case b:
		return a
	}
	return format.CommonFieldMetadata(a, b)
}

// valuePickingAggregates are the aggregates that return one of the values of their first argument.
var valuePickingAggregates = []string{"first", "last", "any_value", "arbitrary", "arg_min", "arg_max", "min_by", "max_by"}

// inferForExpression returns the field metadata of the expression e, whose column references are indexes into `in`.
func (known metadataByColumn) inferForExpression(e jsonObject, in []columnID) *workpb.Form {
	arguments := objectsField(e, "children")
	switch class, name := stringField(e, "expression_class"), stringField(e, "name"); {
	case class == "BOUND_REF":
		return known[in[jsonInt(e["index"])]]
	case class == "BOUND_CONSTANT" && objectField(e, "value")["is_null"] == true:
		return nullConstantMetadata
	case class == "BOUND_CAST":
		return propagateNumpyMetadata(known.inferForExpression(objectField(e, "child"), in), nil, e)

	case class == "BOUND_UNNEST":
		list := known.inferForExpression(objectField(e, "child"), in)
		return propagateNumpyMetadata(list, list.GetParts()["0"], e)

	case slices.Contains(valuePickingAggregates, name) && len(arguments) < 3:
		return known.inferForExpression(arguments[0], in)
	case name == "list", name == "array_agg":
		return &workpb.Form{Parts: map[string]*workpb.Form{"0": known.inferForExpression(arguments[0], in)}}

	case name == "struct_extract", name == "struct_extract_at":
		// The second argument is the field's name, or its position counted from 1.
		key := objectField(arguments[1], "value")
		member := stringField(key, "value")
		members := structFieldNames(arguments[0])
		if at := jsonInt(key["value"]) - 1; at >= 0 && at < len(members) {
			member = members[at]
		}
		return known.inferForExpression(arguments[0], in).GetParts()[sqlname.FoldCase(member)]

	case name == "struct_pack", name == "struct_update":
		parts := map[string]*workpb.Form{}
		if name == "struct_update" {
			maps.Copy(parts, known.inferForExpression(arguments[0], in).GetParts())
			arguments = arguments[1:]
		}
		for _, a := range arguments {
			parts[sqlname.FoldCase(stringField(a, "alias"))] = known.inferForExpression(a, in)
		}
		return &workpb.Form{Parts: parts}
	}
	return nil
}

// structFieldNames returns the field names of an expression of type STRUCT.
func structFieldNames(e jsonObject) (names []string) {
	for _, member := range objectsField(objectField(objectField(e, "return_type"), "type_info"), "child_types") {
		names = append(names, stringField(member, "first"))
	}
	return names
}

// propagateNumpyMetadata returns the field metadata of an expression e that casts or unnests an operand. If the operand
// is a numpy array and the result is a list, the result becomes a numpy array too. A NULL stays a NULL, and all other
// results get the fallback.
func propagateNumpyMetadata(operand, fallback *workpb.Form, e jsonObject) *workpb.Form {
	switch id := stringField(objectField(e, "return_type"), "id"); {
	case operand == nullConstantMetadata:
		return operand
	case operand.GetPython() == "ndarray" && (id == "LIST" || id == "ARRAY"):
		return &workpb.Form{Python: "ndarray", Size: fallback.GetSize(), Parts: fallback.GetParts()}
	}
	return fallback
}

package format

import (
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A column without values is read as text, and an output that stores types keeps that type. If a later job converted
// numbers or dates to fit it, readers would sort 10 before 9. The planner therefore lists the output's text columns
// that have no values (ExistingFiles.empty_text), and writers refuse such values there. A column that contains real
// text accepts them, because a batch of postal codes may happen to consist of numbers.

// LeafPaths returns the scalar fields within a schema, in the order of Parquet's columns. Each is named by its path in
// lower case, such as user.age. The items of a list or a map have the path of that list or map.
func LeafPaths(schema *arrow.Schema) (leaves []arrow.Field) {
	var visit func(path string, f arrow.Field)
	visit = func(path string, f arrow.Field) {
		if nestedKind(f.Type) == "" {
			f.Name = sqlname.FoldCase(path)
			leaves = append(leaves, f)
			return
		}
		for _, child := range f.Type.(arrow.NestedType).Fields() {
			visit(childPath(path, f.Type, child), child)
		}
	}
	for _, f := range schema.Fields() {
		visit(f.Name, f)
	}
	return leaves
}

// VisitLeaves calls visit with the values of each scalar field within a column, and with its path as in LeafPaths.
func VisitLeaves(name string, column arrow.Array, visit func(path string, values arrow.Array)) {
	t := column.DataType()
	if nestedKind(t) == "" {
		visit(sqlname.FoldCase(name), column)
		return
	}
	for i, child := range t.(arrow.NestedType).Fields() {
		values := array.MakeFromData(column.Data().Children()[i])
		VisitLeaves(childPath(name, t, child), values, visit)
		values.Release()
	}
}

func childPath(path string, parent arrow.DataType, child arrow.Field) string {
	if parent.ID() == arrow.STRUCT {
		return path + "." + child.Name
	}
	return path
}

// IsNumberOrTime reports whether a type's values are numbers, dates or times.
func IsNumberOrTime(t arrow.DataType) bool {
	return isNumberType(t) || slices.Contains([]arrow.Type{arrow.DATE32, arrow.DATE64, arrow.TIMESTAMP, arrow.TIME32, arrow.TIME64}, t.ID())
}

// CheckFitsEmptyText fails if a batch has a number or a time at one of the paths in emptyText.
func CheckFitsEmptyText(batch arrow.RecordBatch, emptyText []string) (err error) {
	if len(emptyText) == 0 {
		return nil
	}
	for i, column := range batch.Columns() {
		VisitLeaves(batch.ColumnName(i), column, func(path string, values arrow.Array) {
			hasValues := values.NullN() < values.Len()
			if hasValues && IsNumberOrTime(values.DataType()) && slices.Contains(emptyText, path) {
				err = EmptyTextError(path, "write all input to another output, or replace this one with --overwrite")
			}
		})
	}
	return err
}

// EmptyTextError returns the error for numbers or times in an output's text column that has no values. The advice says
// how to give the column their type.
func EmptyTextError(column, advice string) error {
	return processor.Fatal("the column %.100q has no values in the output and is stored as text, but the result has numbers or dates, "+
		"which would then sort as text: to keep their type, %s; if you want text, declare VARCHAR with --types or CAST", column, advice)
}

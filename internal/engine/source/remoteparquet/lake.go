package remoteparquet

import (
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The data files of Delta and Iceberg tables need two translations. A table may store a column under a physical name
// that differs from the name in the query, for example after a rename. It may also mark rows as deleted by their
// position in the file, and these positions change in an excerpt.

// toPhysicalSelection translates the column names in a selection to the names that are used inside a data file of a
// Delta or Iceberg table. For a file that doesn't belong to such a table, the second argument is nil.
func toPhysicalSelection(s *workpb.Selection, file *processor.LakehouseFile) *workpb.Selection {
	if s == nil || file == nil {
		return s
	}
	physical := &workpb.Selection{Rows: toPhysicalCondition(s.GetRows(), file.Mapping)}
	for _, name := range s.GetColumns() {
		if m := file.Mapping.Column(name); !m.IsMissing() {
			physical.Columns = append(physical.Columns, m.FileFieldName)
		}
	}
	return physical
}

// toPhysicalCondition translates the column names in a condition to the names that are used inside a data file. If the
// file lacks one of the table's columns, a test of that column is replaced by a test that is always true. The
// original test could otherwise apply to an unrelated column that has the same name in the file.
func toPhysicalCondition(c *workpb.Condition, mapping *processor.ColumnMapping) *workpb.Condition {
	physical := &workpb.Condition{Operator: c.GetOperator(), Value: c.GetValue()}
	for _, operand := range c.GetOperands() {
		physical.Operands = append(physical.Operands, toPhysicalCondition(operand, mapping))
	}
	if c.GetColumn() == nil {
		return physical
	}

	m := mapping.Column(c.GetColumn().GetName())
	if m.IsMissing() {
		return &workpb.Condition{}
	}
	physical.Column = &workpb.Column{Name: m.FileFieldName, Type: c.GetColumn().GetType()}
	return physical
}

// renumberDeletedRows returns a copy of a LakehouseFile in which the numbers of the deleted rows refer to the excerpt
// instead of the original file. The numbers differ because the excerpt leaves out some row groups.
func (e *excerpt) renumberDeletedRows(file *processor.LakehouseFile) *processor.LakehouseFile {
	if file == nil {
		return nil
	}

	deleted := file.DeletedRows.Excerpt(func(yield func(from, to int64) bool) {
		for _, rows := range e.remoteRowRanges {
			if !yield(rows.from, rows.to) {
				return
			}
		}
	})
	return &processor.LakehouseFile{Mapping: file.Mapping, ConstantsByColumn: file.ConstantsByColumn, DeletedRows: deleted}
}

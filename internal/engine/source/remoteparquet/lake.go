package remoteparquet

import (
	"github.com/RoaringBitmap/roaring/v2/roaring64"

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

	local := &processor.LakehouseFile{Mapping: file.Mapping, ConstantsByColumn: file.ConstantsByColumn, DeletedRows: roaring64.New()}
	deleted := file.DeletedRows.Iterator()
	localStart := int64(0) // the excerpt's row number for remoteRows.from
	for _, remoteRows := range e.remoteRowRanges {
		deleted.AdvanceIfNeeded(uint64(remoteRows.from))
		for deleted.HasNext() && deleted.PeekNext() < uint64(remoteRows.to) {
			local.DeletedRows.Add(deleted.Next() - uint64(remoteRows.from) + uint64(localStart))
		}
		localStart += remoteRows.size()
	}
	return local
}

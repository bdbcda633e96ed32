package excerpt

import (
	"github.com/RoaringBitmap/roaring/v2/roaring64"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// storedSelection translates the column names in a selection to the names that a table's data file uses. The
// argument file is nil unless the file belongs to a Delta or Iceberg table.
func storedSelection(s *workpb.Selection, file *processor.LakeFile) *workpb.Selection {
	if s == nil || file == nil {
		return s
	}
	stored := &workpb.Selection{Rows: storedCondition(s.GetRows(), file.Mapping)}
	for _, name := range s.GetColumns() {
		if m := file.Mapping.Column(name); !m.IsMissing() {
			stored.Columns = append(stored.Columns, m.StoredName)
		}
	}
	return stored
}

// storedCondition translates the column names in a condition to their stored names. A test of a column that the
// file lacks is replaced by one that every row passes, because the file may have an unrelated column with that
// name.
func storedCondition(c *workpb.Condition, mapping *processor.Mapping) *workpb.Condition {
	stored := &workpb.Condition{Operator: c.GetOperator(), Value: c.GetValue()}
	for _, operand := range c.GetOperands() {
		stored.Operands = append(stored.Operands, storedCondition(operand, mapping))
	}
	if c.GetColumn() == nil {
		return stored
	}
	m := mapping.Column(c.GetColumn().GetName())
	if m.IsMissing() {
		return &workpb.Condition{}
	}
	stored.Column = &workpb.Column{Name: m.StoredName, Type: c.GetColumn().GetType()}
	return stored
}

// renumbered returns a table's file with its deleted rows renumbered for the excerpt. Row numbers shift after each
// row group that the excerpt leaves out.
func (e *excerpt) renumbered(file *processor.LakeFile) *processor.LakeFile {
	if file == nil {
		return nil
	}
	own := &processor.LakeFile{Mapping: file.Mapping, Values: file.Values, Deleted: roaring64.New()}
	deleted, before := file.Deleted.Iterator(), int64(0)
	for _, s := range e.rows {
		for deleted.AdvanceIfNeeded(uint64(s.from)); deleted.HasNext() && deleted.PeekNext() < uint64(s.to); {
			own.Deleted.Add(deleted.Next() - uint64(s.from) + uint64(before))
		}
		before += s.size()
	}
	return own
}

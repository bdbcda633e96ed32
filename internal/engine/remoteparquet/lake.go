package remoteparquet

import (
	"github.com/RoaringBitmap/roaring/v2/roaring64"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// storedSelection translates the column names in a selection to the names that are used inside a data file of a
// Delta or Iceberg table. For a file that doesn't belong to such a table, the second argument is nil.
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

// storedCondition translates the column names in a condition to the names that are used inside a data file. If the
// file lacks one of the table's columns, a test of that column is replaced by a test that is always true. The
// original test could otherwise apply to an unrelated column that has the same name in the file.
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

// renumbered returns a copy of a LakeFile in which the numbers of the deleted rows refer to the excerpt instead of
// the original file. The numbers differ because the excerpt leaves out some row groups.
func (e *excerpt) renumbered(file *processor.LakeFile) *processor.LakeFile {
	if file == nil {
		return nil
	}
	own := &processor.LakeFile{Mapping: file.Mapping, Values: file.Values, Deleted: roaring64.New()}
	deleted := file.Deleted.Iterator()
	before := int64(0)
	for _, s := range e.rows {
		for deleted.AdvanceIfNeeded(uint64(s.from)); deleted.HasNext() && deleted.PeekNext() < uint64(s.to); {
			own.Deleted.Add(deleted.Next() - uint64(s.from) + uint64(before))
		}
		before += s.size()
	}
	return own
}

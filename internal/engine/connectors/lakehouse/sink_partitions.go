package lakehouse

import (
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles Iceberg's hidden partitioning, in which a partition value is computed from a column by a transform,
// as in day(ts). The values are appended to each batch as extra columns, which only decide the files' folders.

func computedPartitionsToProto(s *lake.Snapshot) (list []*workpb.ComputedPartition) {
	for _, c := range s.ComputedPartitions {
		list = append(list, &workpb.ComputedPartition{
			Name: c.Name, Column: c.SourceColumn, Transform: c.Transform, Ordered: c.PreservesOrder,
		})
	}
	return list
}

// computedPartitions returns the computed partitions that package sink expects. Unlike t.plannedTable, they never
// change.
func (t *TableSink) computedPartitions() []*workpb.ComputedPartition {
	return t.job.GetPlan().GetOutputTable().GetComputed()
}

// isPartitionColumn reports whether a column's values decide the partitions of the rows.
func (t *TableSink) isPartitionColumn(column string) bool {
	return slices.ContainsFunc(t.partitionBy(), matchesSQLName(column)) ||
		slices.ContainsFunc(t.computedPartitions(), func(c *workpb.ComputedPartition) bool { return c.GetColumn() == column })
}

// withComputedPartitions returns a batch of the table's columns, followed by the computed partition values. Package
// sink names the files' folders after those values, and the commit reads them from there. The caller releases the
// result.
func (rc *recordConverter) withComputedPartitions(columns []arrow.Array, rows int64) (arrow.RecordBatch, error) {
	fields := rc.outputSchema.Fields()
	for _, c := range rc.table.computedPartitions() {
		at := lake.FieldIndex(rc.columns, c.GetColumn())
		if at < 0 {
			return nil, processor.ForgedPlanError("it partitions by the column %q", c.GetColumn())
		}
		if slices.ContainsFunc(fields, func(field arrow.Field) bool { return sqlname.Equal(field.Name, c.GetName()) }) {
			return nil, processor.Fatal("the table %s has a column %q, and Millrace needs that name for a partition: rename the column", rc.table.folderOrURL, c.GetName())
		}

		values, err := iceberg.ComputePartitionValues(c.GetTransform(), rc.columns[at].Type, columns[at])
		if err != nil {
			return nil, processor.Fatal("the table %s is partitioned by %s(%s), but %v: filter such rows out", rc.table.folderOrURL, c.GetTransform(), c.GetColumn(), err)
		}
		defer values.Release()
		fields = append(fields, arrow.Field{Name: c.GetName(), Type: values.DataType(), Nullable: true})
		columns = append(columns, values)
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, rows), nil
}

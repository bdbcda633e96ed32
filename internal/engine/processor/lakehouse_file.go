package processor

import (
	"iter"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// LakehouseFile describes how the rows of a Parquet file become rows of its Delta or Iceberg table.
type LakehouseFile struct {
	// Mapping matches the table's columns to the file's fields. Files that are written the same way share one
	// Mapping, so the pointers can be compared.
	Mapping *ColumnMapping
	// ConstantsByColumn holds the values that come from the table's log rather than from the file, by column name. Each
	// value is a text that must be cast to the column's type, or nil for NULL.
	ConstantsByColumn map[string]*string
	// DeletedRows has the numbers of the deleted rows. It is never nil.
	DeletedRows DeletedRows
	// LegacyCalendarColumns names the table's columns whose values in this file may have been written in the hybrid
	// Julian and Gregorian calendar of Spark 2, which shifts very old dates.
	LegacyCalendarColumns []string
}

// DeletedRows is an immutable set of a file's row numbers, which count from 0. A file may have two billion deleted rows,
// so the set is a compressed bitmap. The lakehouse driver implements it, which keeps the bitmap library out of the core.
type DeletedRows interface {
	// Count returns the number of rows in the set.
	Count() int64
	// Max returns the highest row of a set that is not empty. A damaged table may list any 64-bit number.
	Max() uint64
	// Rank returns the number of rows in the set up to and including the given row.
	Rank(row int64) int64
	// Between yields the set's rows in [from, to), in ascending order.
	Between(from, to int64) iter.Seq[int64]
	// Excerpt returns the set for a file that consists of only the given ranges [from, to) of this file's rows.
	Excerpt(ranges iter.Seq2[int64, int64]) DeletedRows
	// SizeBytes estimates the memory that the set occupies.
	SizeBytes() int
}

// NoDeletedRows is the empty DeletedRows.
type NoDeletedRows struct{}

// Count implements DeletedRows.
func (NoDeletedRows) Count() int64 { return 0 }

// Max implements DeletedRows.
func (NoDeletedRows) Max() uint64 { return 0 }

// Rank implements DeletedRows.
func (NoDeletedRows) Rank(int64) int64 { return 0 }

// Between implements DeletedRows.
func (NoDeletedRows) Between(_, _ int64) iter.Seq[int64] { return func(func(int64) bool) {} }

// Excerpt implements DeletedRows.
func (none NoDeletedRows) Excerpt(iter.Seq2[int64, int64]) DeletedRows { return none }

// SizeBytes implements DeletedRows.
func (NoDeletedRows) SizeBytes() int { return 0 }

// ColumnMapping describes where in a Parquet file each column of its table is stored.
type ColumnMapping struct {
	// Columns has one mapping for each column of the table.
	Columns []FieldMapping
	// IsUnreadableByDuckDB means that the file must be read with Millrace's reader instead of DuckDB's. Either DuckDB's
	// reader would rename one of the file's fields, or one of the fields would hide a virtual column.
	IsUnreadableByDuckDB bool
}

// Column returns the mapping for the table column with the given name. For an unknown name, the result's IsMissing
// is true.
func (m *ColumnMapping) Column(name string) FieldMapping {
	for _, c := range m.Columns {
		if sqlname.Equal(c.Name, name) {
			return c
		}
	}
	return FieldMapping{FileFieldIndex: -1}
}

// FieldMapping pairs a field of a table with a field of a file. Types are DuckDB's.
type FieldMapping struct {
	// Name and Type describe the field in the table.
	Name, Type string
	// FileFieldIndex is the position of the file's field among its sibling fields. It is -1 if the file lacks the
	// field, or if the value comes from the table's log.
	FileFieldIndex int
	// FileFieldName and FileFieldType describe the field in the file.
	FileFieldName, FileFieldType string
	// NestedKind is STRUCT, LIST or MAP if the field has Children.
	NestedKind string
	Children   []FieldMapping
}

// IsMissing reports whether the field's values are absent from the file.
func (m FieldMapping) IsMissing() bool { return m.FileFieldIndex < 0 }

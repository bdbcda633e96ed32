package processor

import (
	"github.com/RoaringBitmap/roaring/v2/roaring64"

	"github.com/millrace/millrace/internal/sqlname"
)

// LakeFile says how the rows of a Parquet file become rows of its Delta or Iceberg table.
type LakeFile struct {
	// Mapping is the same pointer for files that are written alike.
	Mapping *Mapping
	// Values has the columns whose value comes from the table's log, by name: text for a cast, or nil for NULL.
	Values map[string]*string
	// Deleted has the numbers of the deleted rows. It is never nil, and must not be changed.
	Deleted *roaring64.Bitmap
}

// Mapping finds a table's columns in a file.
type Mapping struct {
	// Columns has one match for each column of the table.
	Columns []Match
	// NeedsOwnReader means that DuckDB would rename one of the file's fields, or lose a virtual column to one.
	NeedsOwnReader bool
}

// Column returns the match of a table's column. For any other name, the match is missing.
func (m *Mapping) Column(name string) Match {
	for _, c := range m.Columns {
		if sqlname.Equal(c.Name, name) {
			return c
		}
	}
	return Match{Index: -1}
}

// Match pairs a field of a table with a field of a file. Types are DuckDB's.
type Match struct {
	// Name and Type are the table's.
	Name, Type string
	// Index is the place of the file's field in its parent; -1 if it is missing, or if the log has the value.
	Index int
	// StoredName and StoredType are the file's.
	StoredName, StoredType string
	// Kind is STRUCT, LIST or MAP if the field has Children.
	Kind     string
	Children []Match
}

// IsMissing reports whether the file doesn't give the field's values.
func (m Match) IsMissing() bool { return m.Index < 0 }

// Package lake describes the tables of a data lake. A table's log says which Parquet files, and which of their
// rows, belong to the table. Packages delta and iceberg read and write such logs. They don't touch data
// files: package source reads those, and package tables writes them.
package lake

import (
	"context"
	"iter"
	"time"
)

// Table is a Delta or an Iceberg table. If the table uses an unsupported feature, the methods return an error that
// names the feature.
type Table interface {
	// Snapshot returns one version of the table, without reading its list of files.
	// If there is no table, the error matches fs.ErrNotExist.
	Snapshot(ctx context.Context, at At) (*Snapshot, error)
	// Files yields a snapshot's data files. The order is the same at each call.
	Files(ctx context.Context, s *Snapshot) iter.Seq2[*File, error]
	// Appended yields the files that hold the rows appended after the given version, up to and including snapshot
	// s. Files from a compaction are not included. It passes over each commit that updates or deletes rows, and calls
	// skip for it. It fails if a version in between is gone.
	Appended(ctx context.Context, after int64, s *Snapshot, skip func(ChangedRows)) iter.Seq2[*File, error]
}

// ChangedRows is a commit that updates or deletes rows.
type ChangedRows struct {
	Version int64  // Delta's version, or Iceberg's snapshot ID
	Problem string // a sentence that names the table and the commit
	// Sequel is the ID of an Iceberg snapshot that appends rows, and may belong to the same commit; 0 if there is
	// none. Its files are not passed over.
	Sequel int64
}

// OwnProperty is the table property that marks a table which Millrace has created. Its value is "true".
const OwnProperty = "millrace.created"

// At chooses a snapshot. The zero value is the current one.
type At struct {
	Version *int64    // Delta's version, or Iceberg's snapshot ID
	Time    time.Time // selects the last snapshot that was committed at or before this time
	// Branch and Tag select the snapshot that an Iceberg table has under that name.
	Branch, Tag string
}

// Snapshot is one version of a table.
type Snapshot struct {
	ID      string // the table's unique ID, which changes if the table is dropped and created again
	Folder  string // the absolute path or URL below which its files lie; see Within
	Version int64  // Delta's version, or Iceberg's snapshot ID; -1 for an Iceberg table without snapshots
	Time    time.Time
	Columns []Field
	// PartitionBy names the partition columns. In a newly written file, each of them has the same value in all
	// rows.
	PartitionBy []string
	// Computed has the other parts of an Iceberg table's partitioning.
	Computed []Computed
	// Hinted is the path of the Iceberg metadata file to which a version hint has led, or "".
	Hinted string
	// Checksum is the checksum of the Delta commit that made this version, or 0. It is needed because a table that
	// is restored from a backup reuses version numbers.
	Checksum uint64
	// IsOwn means that the table has OwnProperty.
	IsOwn bool
	// LastFieldID is the highest field ID that an Iceberg table has ever had. A new field must get a higher one, or it
	// would show the values of a dropped field.
	LastFieldID int32
}

// Computed is a partition value that is computed from a column, such as the day of a timestamp.
type Computed struct {
	Name      string // the value's key in File.Values of a new file
	Column    string
	Transform string // as Iceberg spells it, such as day or bucket[16]
	// Ordered means that rows with the same value are neighbours when they are sorted by the column.
	Ordered bool
}

// Field is a column, a member of a struct, the element of a list, or the key or value of a map.
type Field struct {
	Name string
	// Type is a DuckDB type. For a nested field it is just STRUCT, LIST or MAP, and Children describes the parts.
	Type     string
	Children []Field
	Required bool
	// ID is the Parquet field ID. It is 0 if files are matched by name alone.
	ID int32
	// Stored lists the names that the field may have in a file without field IDs. If Stored is empty, Name is
	// used.
	Stored []string
}

// File is a Parquet file of a table.
type File struct {
	Path string // a result of Within
	Size int64  // in bytes
	Rows int64  // including deleted rows; -1 if unknown
	// Values holds the columns whose value comes from the log instead of the file, such as partition columns. The
	// keys are the columns' names in the snapshot. Each value is text that DuckDB casts to the column's type, or
	// nil for NULL.
	Values map[string]*string
	// Bounds has the statistics of top-level columns, by their names in the snapshot.
	Bounds  map[string]Bounds
	Deletes []Deletes
}

// Bounds is a range that contains all values of a column in a file. The range may be wider than the actual values,
// but never narrower.
type Bounds struct {
	Min, Max *string // text that DuckDB casts to the column's type; nil if unknown
	Nulls    int64   // -1 if unknown
}

// Deletes says where to find the list of a file's deleted rows. Rows are numbered from 0.
type Deletes struct {
	Kind           DeletesKind
	Path           string // a result of Within; empty if Inline is set
	Offset, Length int64  // the bytes of a deletion vector in that file
	Inline         []byte
	// Of is the data file's path, spelled exactly as in the file of positional deletes.
	Of string
	// Count is the number of deleted rows of this data file; -1 if unknown.
	Count int64
}

// DeletesKind is the encoding of deleted rows.
type DeletesKind int

// The encodings of deleted rows.
const (
	DeltaVector      DeletesKind = iota + 1 // a deletion vector of Delta
	IcebergVector                           // a deletion vector in a Puffin file
	IcebergPositions                        // a Parquet file with the columns file_path and pos
)

// Committer is a table that jobs can write to.
type Committer interface {
	Table
	// CheckWritable returns an error if the table has a feature that Millrace doesn't support, and that a writer
	// would have to maintain or enforce.
	CheckWritable(s *Snapshot) error
	// Committed returns the last epoch that a writer has committed, or -1.
	Committed(ctx context.Context, writer string) (int64, error)
	// Undone reports whether a rollback of the table has undone a writer's last commit, although the table still
	// records that commit's epoch. It reports false if the log no longer shows that commit.
	Undone(ctx context.Context, writer string) (bool, error)
	// Replaced reports whether another program has removed all of the table's files at once since a writer's last
	// commit, by a delete or an overwrite. A compaction doesn't count. Only the commits that the log still has are seen.
	Replaced(ctx context.Context, writer string) (bool, error)
	// NewFolder returns the folder for the files of a table that doesn't exist yet. It creates no table.
	NewFolder(ctx context.Context) (string, error)
	// Commit applies a change exactly once, even with concurrent writers: it does nothing if Change.IsSettled is
	// true. It creates the table if Change.Base is nil and the table doesn't exist. A change without files still
	// records its epoch.
	Commit(ctx context.Context, c *Change) error
}

// Change is one commit.
type Change struct {
	Writer string // the job or the bookmark
	Epoch  int64  // increases with each of the writer's commits, except when After is set
	// After, if not nil, makes the commit conditional: it succeeds only if the writer's last committed epoch
	// equals *After. The value -1 means that the writer has not committed yet. So if several changes have the same
	// After, at most one of them is committed, and Committed tells which.
	After *int64
	// Check is called before each try to commit, after the table was read. Its error ends the commit. It may be nil.
	Check func(context.Context) error
	// Base is the snapshot that the files were written for. The commit fails if the table's partitioning has changed
	// since that snapshot, or if ColumnsAfter refuses its columns. A commit that removes files also fails if another
	// writer has changed the partitions of those files.
	Base *Snapshot
	// Columns are the columns that the added files were written for. They may be nil if there are no such files.
	//
	// The files already contain the field IDs, so a new Iceberg table must get exactly these. They are assigned from 1
	// as in Iceberg's own library: first to all fields of a struct or map, and then to the children of each field.
	Columns []Field
	// Folder and PartitionBy describe the table if the commit creates it. The folder comes from NewFolder.
	Folder      string
	PartitionBy []string
	Add, Remove []*File
	// Replaces selects the partitions that the commit replaces. All of Base's files in those partitions are
	// removed, in addition to the files in Remove.
	Replaces Replaces
}

// Confirm calls c.Check, if there is one.
func (c *Change) Confirm(ctx context.Context) error {
	if c.Check == nil {
		return nil
	}
	return c.Check(ctx)
}

// IsSettled reports whether committing the change must do nothing, because the change is already committed or is
// out of date. The argument last is the last epoch that the change's writer has committed, or -1.
func (c *Change) IsSettled(last int64) bool {
	if c.After != nil {
		return last != *c.After
	}
	return last >= c.Epoch
}

// Replaces is the part of a table that a commit replaces.
type Replaces int

// The parts that a commit can replace.
const (
	ReplacesNothing    Replaces = iota
	ReplacesPartitions          // the partitions of the added files
	ReplacesAll
)

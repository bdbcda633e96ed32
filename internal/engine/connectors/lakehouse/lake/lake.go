// Package lake defines what Delta and Iceberg tables have in common: snapshots, columns, data files and commits. A
// table's log says which Parquet files, and which of their rows, belong to the table. Packages delta and iceberg
// implement Table and WritableTable for their logs. They don't touch data files, which package source reads and package
// lakehouse writes.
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
	Snapshot(ctx context.Context, at SnapshotSelector) (*Snapshot, error)
	// Files yields a snapshot's data files. The order is the same at each call.
	Files(ctx context.Context, s *Snapshot) iter.Seq2[*DataFile, error]
	// AppendedFiles yields the files that hold the rows appended after the given version, up to and including snapshot
	// s. Files from a compaction are not included. It skips each commit that updates or deletes rows, and calls
	// skip for it. It fails if a version in between is gone.
	AppendedFiles(ctx context.Context, after int64, s *Snapshot, skip func(RowChangingCommit)) iter.Seq2[*DataFile, error]
}

// RowChangingCommit is a commit that updates or deletes rows.
type RowChangingCommit struct {
	Version     int64  // Delta's version, or Iceberg's snapshot ID
	Description string // a sentence that names the table and the commit
	// PairedAppendID is the ID of an Iceberg snapshot that appends rows, and may belong to the same commit; 0 if there
	// is none. Its files are not skipped.
	PairedAppendID int64
}

// CreatedByMillraceProperty is the table property that marks a table which Millrace has created. Its value is "true".
const CreatedByMillraceProperty = "millrace.created"

// SnapshotSelector chooses a snapshot. The zero value is the current one.
type SnapshotSelector struct {
	Version *int64    // Delta's version, or Iceberg's snapshot ID
	Time    time.Time // selects the last snapshot that was committed at or before this time
	// Branch and Tag select the snapshot that an Iceberg table has under that name.
	Branch, Tag string
}

// Snapshot is one version of a table.
type Snapshot struct {
	TableID     string // the table's unique ID, which changes if the table is dropped and created again
	Folder      string // the absolute path or URL below which its files lie; see ResolveConfinedPath
	Version     int64  // Delta's version, or Iceberg's snapshot ID; -1 for an Iceberg table without snapshots
	CommittedAt time.Time
	Columns     []Field
	// PartitionBy names the partition columns. In a newly written file, each of them has the same value in all
	// rows.
	PartitionBy []string
	// ComputedPartitions has the other parts of an Iceberg table's partitioning.
	ComputedPartitions []ComputedPartition
	// HintedMetadataPath is the path of the Iceberg metadata file to which a version hint has led, or "".
	HintedMetadataPath string
	// CommitChecksum is the checksum of the Delta commit that made this version, or 0. It is needed because a table
	// that is restored from a backup reuses version numbers.
	CommitChecksum uint64
	// IsCreatedByMillrace means that the table has CreatedByMillraceProperty.
	IsCreatedByMillrace bool
	// LastFieldID is the highest field ID that an Iceberg table has ever had. A new field must get a higher one, or it
	// would show the values of a dropped field.
	LastFieldID int32
}

// ComputedPartition is a partition value that is computed from a column, such as the day of a timestamp.
type ComputedPartition struct {
	Name         string // the value's key in DataFile.PartitionValues of a new file
	SourceColumn string
	Transform    string // as Iceberg spells it, such as day or bucket[16]
	// PreservesOrder means that rows with the same value are neighbours when they are sorted by the column.
	PreservesOrder bool
}

// Field is a column, a member of a struct, the element of a list, or the key or value of a map.
type Field struct {
	Name string
	// Type is a DuckDB type. For a nested field it is just STRUCT, LIST or MAP, and Children describes the parts.
	Type       string
	Children   []Field
	IsRequired bool
	// ID is the Parquet field ID. It is 0 if files are matched by name alone.
	ID int32
	// PhysicalNames lists the names that the field may have in a file without field IDs. If it is empty, Name is
	// used.
	PhysicalNames []string
}

// DataFile is a Parquet file of a table.
type DataFile struct {
	Path      string // a result of ResolveConfinedPath
	SizeBytes int64
	RowCount  int64 // including deleted rows; -1 if unknown
	// PartitionValues holds the columns whose value comes from the log instead of the file, such as partition columns.
	// The keys are the columns' names in the snapshot. Each value is text that DuckDB casts to the column's type, or
	// nil for NULL.
	PartitionValues map[string]*string
	// BoundsByColumn has the statistics of top-level columns, by their names in the snapshot.
	BoundsByColumn map[string]ColumnBounds
	Deletes        []DeletedRowsRef
}

// ColumnBounds is a range that contains all values of a column in a file. The range may be wider than the actual
// values, but never narrower.
type ColumnBounds struct {
	Min, Max  *string // text that DuckDB casts to the column's type; nil if unknown
	NullCount int64   // -1 if unknown
}

// DeletedRowsRef says where to find the list of a file's deleted rows. Rows are numbered from 0.
type DeletedRowsRef struct {
	Kind           DeleteEncoding
	Path           string // a result of ResolveConfinedPath; empty if InlineVector is set
	Offset, Length int64  // the bytes of a deletion vector in that file
	InlineVector   []byte
	// DataFilePath is the data file's path, spelled exactly as in the file of positional deletes.
	DataFilePath string
	// DeletedRowCount is the number of deleted rows of this data file; -1 if unknown.
	DeletedRowCount int64
}

// DeleteEncoding is the encoding of deleted rows.
type DeleteEncoding int

// The encodings of deleted rows.
const (
	DeltaDeletionVector    DeleteEncoding = iota + 1 // a deletion vector of Delta
	IcebergDeletionVector                            // a deletion vector in a Puffin file
	IcebergPositionDeletes                           // a Parquet file with the columns file_path and pos
)

// WritableTable is a table that jobs can write to.
type WritableTable interface {
	Table
	// CheckWritable returns an error if the table has a feature that Millrace doesn't support, and that a writer
	// would have to maintain or enforce.
	CheckWritable(s *Snapshot) error
	// LastCommittedEpoch returns the last epoch that a writer has committed, or -1.
	LastCommittedEpoch(ctx context.Context, writer string) (int64, error)
	// WasRolledBack reports whether a rollback of the table has undone a writer's last commit, although the table still
	// records that commit's epoch. It reports false if the log no longer shows that commit.
	WasRolledBack(ctx context.Context, writer string) (bool, error)
	// WereAllFilesReplaced reports whether another program has removed all of the table's files at once since a
	// writer's last commit, by a delete or an overwrite. A compaction doesn't count. Only the commits that the log
	// still has are seen.
	WereAllFilesReplaced(ctx context.Context, writer string) (bool, error)
	// FolderForNewTable returns the folder for the files of a table that doesn't exist yet. It creates no table.
	FolderForNewTable(ctx context.Context) (string, error)
	// Commit applies a change exactly once, even with concurrent writers: it does nothing if Change.IsCommittedOrStale
	// is true. It creates the table if Change.BaseSnapshot is nil and the table doesn't exist. A change without files
	// still records its epoch.
	Commit(ctx context.Context, c *Change) error
}

// Change is one commit.
type Change struct {
	WriterName string // the job or the bookmark
	Epoch      int64  // increases with each of the writer's commits, except when ExpectedLastEpoch is set
	// ExpectedLastEpoch, if not nil, makes the commit conditional: it succeeds only if the writer's last committed
	// epoch has this value, which is -1 before the writer's first commit. So if several changes expect the same epoch,
	// at most one of them is committed, and LastCommittedEpoch tells which.
	ExpectedLastEpoch *int64
	// PreCommitCheck is called before each try to commit, after the table was read. Its error ends the commit. It may
	// be nil.
	PreCommitCheck func(context.Context) error
	// BaseSnapshot is the snapshot that the files were written for. The commit fails if the table's partitioning has
	// changed since that snapshot, or if ColumnsAfterCommit refuses its columns. A commit that removes files also fails
	// if another writer has changed the partitions of those files.
	BaseSnapshot *Snapshot
	// Columns are the columns that the added files were written for. They may be nil if there are no such files.
	//
	// The files already contain the field IDs, so a new Iceberg table must get exactly these. They are assigned from 1
	// as in Iceberg's own library: first to all fields of a struct or map, and then to the children of each field.
	Columns []Field
	// Folder and PartitionBy describe the table if the commit creates it. The folder comes from FolderForNewTable.
	Folder                   string
	PartitionBy              []string
	AddedFiles, RemovedFiles []*DataFile
	// ReplaceScope selects the partitions that the commit replaces. All of BaseSnapshot's files in those partitions are
	// removed, in addition to RemovedFiles.
	ReplaceScope ReplaceScope
}

// RunPreCommitCheck calls c.PreCommitCheck, if there is one.
func (c *Change) RunPreCommitCheck(ctx context.Context) error {
	if c.PreCommitCheck == nil {
		return nil
	}
	return c.PreCommitCheck(ctx)
}

// IsCommittedOrStale reports whether committing the change must do nothing, because the change is already committed or
// is out of date. lastEpoch is the last epoch that the change's writer has committed, or -1.
func (c *Change) IsCommittedOrStale(lastEpoch int64) bool {
	if c.ExpectedLastEpoch != nil {
		return lastEpoch != *c.ExpectedLastEpoch
	}
	return lastEpoch >= c.Epoch
}

// ReplaceScope is the part of a table that a commit replaces.
type ReplaceScope int

// The parts that a commit can replace.
const (
	ReplacesNothing    ReplaceScope = iota
	ReplacesPartitions              // the partitions of the added files
	ReplacesAll
)

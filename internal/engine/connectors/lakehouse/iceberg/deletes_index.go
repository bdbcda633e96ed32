package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file matches a snapshot's delete files with its data files. Iceberg records deleted rows in three ways:
//
//   - A file of positional deletes lists pairs of a data file's path and a row number.
//   - A deletion vector is a bitmap of row numbers for one data file.
//   - A file of equality deletes lists column values. Millrace refuses a table in which these may apply to a file.
//
// Sequence numbers order the commits, and a delete never applies to a data file that was committed after it.

const (
	// filePathFieldID is the field ID of the column file_path in a file of positional deletes.
	filePathFieldID = 2147483546
	// maxDeleteFilePairs limits the number of (data file, delete file) pairs, because a plan stores every pair.
	maxDeleteFilePairs = 5_000_000
)

// deleteIndex finds the delete files that apply to a data file.
type deleteIndex struct {
	*tableMetadata
	// byDataFilePath holds the delete files that apply to just one data file, keyed by that file's path as the
	// manifests spell it.
	byDataFilePath            map[string][]deleteFile
	byPartition               map[string][]deleteFile // other positional deletes
	maxEqualitySeqByPartition map[string]int64        // the highest sequence number of equality deletes, by partition
	filePairCount             atomic.Int64
}

// deleteFile is a live entry in a manifest that lists delete files.
type deleteFile struct {
	lake.DeletedRowsRef
	isEqualityDelete                 bool
	sequenceNumber                   int64
	partitionKey                     string
	minDataFilePath, maxDataFilePath string // bounds on the paths of the data files that it applies to; empty if unknown
}

// unpartitionedKey is the partition key of a delete file that was written without partitioning. If such a file has
// equality deletes, they apply to all partitions.
const unpartitionedKey = ""

// buildDeleteIndex reads the manifests of a snapshot's delete files.
func (r manifestReader) buildDeleteIndex(ctx context.Context, manifests []*manifest) (*deleteIndex, error) {
	idx := &deleteIndex{
		tableMetadata:             r.tableMetadata,
		byDataFilePath:            map[string][]deleteFile{},
		byPartition:               map[string][]deleteFile{},
		maxEqualitySeqByPartition: map[string]int64{},
	}
	return idx, readParallelInOrder(ctx, manifests, func(ctx context.Context, m *manifest) (files []deleteFile, err error) {
		err = r.forEachEntry(ctx, m, func(e *manifestEntry) error {
			if e.Status == statusDeleted {
				return nil
			}
			f, err := r.toDeleteFile(e)
			files = append(files, f)
			return err
		})
		return files, err
	}, idx.add)
}

func (r manifestReader) toDeleteFile(e *manifestEntry) (f deleteFile, err error) {
	d := &e.File
	f = deleteFile{
		sequenceNumber:   *e.DataSequenceNumber,
		partitionKey:     r.partitionKey(d),
		isEqualityDelete: d.ContentKind == contentEqualityDeletes,
	}
	if f.isEqualityDelete {
		return f, nil
	}

	if err := r.checkFileFormat(d, "delete", "PARQUET", "PUFFIN"); err != nil {
		return f, err
	}
	f.Path, err = r.resolvePath(d.Path)
	if err != nil {
		return f, err
	}

	f.minDataFilePath = cmp.Or(d.ReferencedDataFile, findFilePathBound(d.LowerBounds))
	f.maxDataFilePath = cmp.Or(d.ReferencedDataFile, findFilePathBound(d.UpperBounds))
	switch {
	case d.Format == "PARQUET":
		f.Kind = lake.IcebergPositionDeletes
		f.DeletedRowCount = -1
	case d.DeletionVectorOffset == nil || d.DeletionVectorBytes == nil || d.ReferencedDataFile == "":
		return f, corruptFileError(f.Path, errors.New("its manifest doesn't say where a deletion vector is, or which file it belongs to"))
	default:
		f.Kind = lake.IcebergDeletionVector
		f.Offset = *d.DeletionVectorOffset
		f.Length = *d.DeletionVectorBytes
		f.DeletedRowCount = *d.RowCount
	}
	return f, nil
}

// findFilePathBound returns a delete file's bound for the column file_path, or "" if it has none.
func findFilePathBound(bounds []columnStatistic[[]byte]) string {
	for _, b := range bounds {
		if b.FieldID == filePathFieldID && len(b.Value) <= maxPathBytes {
			return string(b.Value)
		}
	}
	return ""
}

func (f deleteFile) appliesToOneFile() bool {
	return f.minDataFilePath != "" && f.minDataFilePath == f.maxDataFilePath
}

func (f deleteFile) mayApplyTo(path string) bool {
	return f.minDataFilePath <= path && (f.maxDataFilePath == "" || path <= f.maxDataFilePath)
}

func (idx *deleteIndex) add(f deleteFile) error {
	switch {
	case f.isEqualityDelete:
		idx.maxEqualitySeqByPartition[f.partitionKey] = max(idx.maxEqualitySeqByPartition[f.partitionKey], f.sequenceNumber)
	case f.appliesToOneFile():
		idx.byDataFilePath[f.minDataFilePath] = append(idx.byDataFilePath[f.minDataFilePath], f)
	default:
		idx.byPartition[f.partitionKey] = append(idx.byPartition[f.partitionKey], f)
	}
	return nil
}

// partitionKey returns a key that is the same for all files of one partition, even if the partition's columns were
// widened in between. Different partitions may share a key. That is harmless, because positional deletes name
// their data files.
func (m *tableMetadata) partitionKey(d *dataFile) string {
	var key strings.Builder
	for i, f := range m.partitionSpecsByID[d.partitionSpecID] {
		value := d.partitionValues[i]
		switch v := value.(type) {
		case float32:
			value = float64(v)
		case []byte:
			value = trimSignExtension(v)
		}
		if f.Transform != "void" {
			fmt.Fprintln(&key, d.partitionSpecID, value)
		}
	}
	return key.String()
}

// deletesForFile returns the deletes that apply to a data file. Positional deletes apply to the files of their own
// commit and of earlier commits. Equality deletes apply only to the files of earlier commits. A deletion vector
// replaces the file's positional deletes, because it includes them.
func (idx *deleteIndex) deletesForFile(e *manifestEntry) ([]lake.DeletedRowsRef, error) {
	if len(idx.byDataFilePath)+len(idx.byPartition)+len(idx.maxEqualitySeqByPartition) == 0 {
		return nil, nil
	}

	path := e.File.Path
	partition := idx.partitionKey(&e.File)
	if *e.DataSequenceNumber < max(idx.maxEqualitySeqByPartition[partition], idx.maxEqualitySeqByPartition[unpartitionedKey]) {
		return nil, idx.unsupportedError("equality deletes", "compact it, as with Spark's rewrite_data_files")
	}

	var vectors, positions []lake.DeletedRowsRef
	for _, candidates := range [][]deleteFile{idx.byDataFilePath[path], idx.byPartition[partition]} {
		for _, f := range candidates {
			switch {
			case f.sequenceNumber < *e.DataSequenceNumber || !f.mayApplyTo(path): // older than the data file, or for other files
			case f.Kind == lake.IcebergDeletionVector:
				vectors = append(vectors, f.DeletedRowsRef)
			default:
				f.DataFilePath = path
				positions = append(positions, f.DeletedRowsRef)
			}
		}
	}

	switch {
	case len(vectors) > 1 || len(vectors) == 1 && vectors[0].DeletedRowCount > *e.File.RowCount:
		return nil, corruptFileError(vectors[0].Path, fmt.Errorf("the data file %s has several deletion vectors, or more deleted rows than rows", path))
	case len(vectors) == 1:
		return vectors, nil
	case idx.filePairCount.Add(int64(len(positions))) > maxDeleteFilePairs:
		return nil, idx.unsupportedError("millions of pairs of a data file and a delete file", "compact it, as with Spark's rewrite_data_files")
	}
	return positions, nil
}

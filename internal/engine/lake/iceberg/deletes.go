package iceberg

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/lake"
)

const (
	// pathFieldID is the field ID of the column file_path in a file of positional deletes.
	pathFieldID = 2147483546
	// maxDeleteMatches limits the pairs of a data file and a delete file, because a plan holds each.
	maxDeleteMatches = 5_000_000
)

// deleteIndex finds the delete files that apply to a data file.
type deleteIndex struct {
	*metadata
	byPath      map[string][]deleteFile // those that name one data file, by its path in the manifests
	byPartition map[string][]deleteFile // other positional deletes
	equality    map[string]int64        // the highest sequence number of equality deletes, by partition
	matches     atomic.Int64
}

// deleteFile is a live entry of a manifest of deletes.
type deleteFile struct {
	lake.Deletes
	isEquality   bool
	sequence     int64
	partition    string
	lower, upper string // enclose the paths of its data files; empty if unknown
}

// everyPartition is the partition of a delete file in a spec without fields. Its equality deletes apply everywhere.
const everyPartition = ""

// readDeletes reads the manifests of a snapshot's delete files.
func (r reader) readDeletes(ctx context.Context, manifests []ice.ManifestFile) (*deleteIndex, error) {
	x := &deleteIndex{metadata: r.metadata, byPath: map[string][]deleteFile{}, byPartition: map[string][]deleteFile{}, equality: map[string]int64{}}
	return x, inOrder(ctx, manifests, func(ctx context.Context, manifest ice.ManifestFile) (files []deleteFile, err error) {
		err = r.entries(ctx, manifest, func(e ice.ManifestEntry) error {
			if e.Status() == ice.EntryStatusDELETED {
				return nil
			}
			f, err := r.deleteFile(e)
			files = append(files, f)
			return err
		})
		return files, err
	}, x.add)
}

func (r reader) deleteFile(e ice.ManifestEntry) (f deleteFile, err error) {
	d := e.DataFile()
	f = deleteFile{sequence: e.SequenceNum(), partition: r.partitionOf(d), isEquality: d.ContentType() == ice.EntryContentEqDeletes}
	if f.isEquality {
		return f, nil
	}
	if err := r.checkFormat(d, "delete", ice.ParquetFile, ice.PuffinFile); err != nil {
		return f, err
	}
	if f.Path, err = r.resolve(d.FilePath()); err != nil {
		return f, err
	}
	f.lower, f.upper = string(d.LowerBoundValues()[pathFieldID]), string(d.UpperBoundValues()[pathFieldID])
	if only := d.ReferencedDataFile(); only != nil {
		f.lower, f.upper = *only, *only
	}
	switch offset, length := d.ContentOffset(), d.ContentSizeInBytes(); {
	case formatOf(d) == ice.ParquetFile:
		f.Kind, f.Count = lake.IcebergPositions, -1
	case offset == nil || length == nil || !f.namesOneFile() || d.Count() < 0:
		return f, damaged(f.Path, errors.New("its manifest doesn't say where a deletion vector is, or which file it belongs to"))
	default:
		f.Kind, f.Offset, f.Length, f.Count = lake.IcebergVector, *offset, *length, d.Count()
	}
	return f, nil
}

func (f deleteFile) namesOneFile() bool { return f.lower != "" && f.lower == f.upper }

func (f deleteFile) mayName(path string) bool {
	return f.lower <= path && (f.upper == "" || path <= f.upper)
}

func (x *deleteIndex) add(f deleteFile) error {
	switch {
	case f.isEquality:
		x.equality[f.partition] = max(x.equality[f.partition], f.sequence)
	case f.namesOneFile():
		x.byPath[f.lower] = append(x.byPath[f.lower], f)
	default:
		x.byPartition[f.partition] = append(x.byPartition[f.partition], f)
	}
	return nil
}

// partitionOf returns a key that is equal for the files of one partition.
func (m *metadata) partitionOf(d ice.DataFile) string {
	var key strings.Builder
	values := d.Partition()
	for _, f := range m.specs[d.SpecID()] {
		if _, isVoid := f.Transform.(ice.VoidTransform); !isVoid {
			value := plain(values[f.FieldID])
			fmt.Fprintf(&key, "%d %t %q ", d.SpecID(), value == nil, fmt.Sprint(value))
		}
	}
	return key.String()
}

// of returns the deletes of a data file. Positional deletes apply to the files of their own commit and of
// earlier ones, and equality deletes only to earlier ones. A deletion vector includes the positional deletes.
func (x *deleteIndex) of(e ice.ManifestEntry) ([]lake.Deletes, error) {
	if len(x.byPath)+len(x.byPartition)+len(x.equality) == 0 {
		return nil, nil
	}
	path, partition := e.DataFile().FilePath(), x.partitionOf(e.DataFile())
	if e.SequenceNum() < max(x.equality[partition], x.equality[everyPartition]) {
		return nil, x.unsupported("equality deletes", "compact it, as with Spark's rewrite_data_files")
	}
	var vectors, positions []lake.Deletes
	for _, candidates := range [][]deleteFile{x.byPath[path], x.byPartition[partition]} {
		for _, f := range candidates {
			switch {
			case f.sequence < e.SequenceNum() || !f.mayName(path):
			case f.Kind == lake.IcebergVector:
				vectors = append(vectors, f.Deletes)
			default:
				f.Of = path
				positions = append(positions, f.Deletes)
			}
		}
	}
	switch {
	case len(vectors) > 1 || len(vectors) == 1 && vectors[0].Count > e.DataFile().Count():
		return nil, damaged(vectors[0].Path, fmt.Errorf("the data file %s has several deletion vectors, or more deleted rows than rows", path))
	case len(vectors) == 1:
		return vectors, nil
	case x.matches.Add(int64(len(positions))) > maxDeleteMatches:
		return nil, x.unsupported("millions of pairs of a data file and a delete file", "compact it, as with Spark's rewrite_data_files")
	}
	return positions, nil
}

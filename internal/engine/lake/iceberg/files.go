package iceberg

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// listing lists data files, with their values and bounds for some columns.
type listing struct {
	reader
	columns map[int]column // the columns of primitive types, by field ID
}

type column struct {
	name string
	t    ice.Type
}

func newListing(storage lake.Storage, m *metadata, columns []lake.Field) *listing {
	l := &listing{reader{m, storage}, map[int]column{}}
	for _, c := range columns {
		if t := primitive(c.Type); t != nil {
			l.columns[int(c.ID)] = column{c.Name, t}
		}
	}
	return l
}

// all yields the files of a snapshot.
func (l *listing) all(ctx context.Context, id int64, yield func(*lake.File) bool) error {
	if id == noSnapshot {
		return nil
	} else if l.byID[id] == nil {
		return l.noSuchSnapshot(id)
	}
	manifests, err := l.manifests(ctx, l.byID[id])
	if err != nil {
		return err
	}
	deletes, err := l.readDeletes(ctx, withContent(manifests, ice.ManifestContentDeletes))
	if err != nil {
		return err
	}
	return inOrder(ctx, withContent(manifests, ice.ManifestContentData), func(ctx context.Context, manifest ice.ManifestFile) (files []*lake.File, err error) {
		err = l.entries(ctx, manifest, func(e ice.ManifestEntry) error {
			if e.Status() == ice.EntryStatusDELETED {
				return nil
			}
			f, err := l.file(e.DataFile())
			if err == nil {
				files = append(files, f)
				f.Deletes, err = deletes.of(e)
			}
			return err
		})
		return files, err
	}, l.once(yield))
}

// withContent returns the manifests of data files, or those of delete files.
func withContent(manifests []ice.ManifestFile, content ice.ManifestContent) []ice.ManifestFile {
	return slices.DeleteFunc(slices.Clone(manifests), func(m ice.ManifestFile) bool {
		// An unknown content counts as data, and is then refused.
		return (m.ManifestContent() == ice.ManifestContentDeletes) != (content == ice.ManifestContentDeletes)
	})
}

// once passes files on, and refuses one that comes twice. The specification leaves the rows of such a table undefined.
func (l *listing) once(yield func(*lake.File) bool) func(*lake.File) error {
	seen := map[string]bool{}
	return func(f *lake.File) error {
		if seen[f.Path] {
			return processor.Fatal("the Iceberg table %s lists the file %s twice: rewrite the table without the duplicate", l.name, f.Path)
		}
		if seen[f.Path] = true; !yield(f) {
			return errStopped
		}
		return nil
	}
}

// appended yields the files that were appended after one snapshot, up to another.
func (l *listing) appended(ctx context.Context, after, last int64, yield func(*lake.File) bool) error {
	var chain []*snapshot
	for id, steps := last, 0; id != after; steps++ {
		s := l.byID[id]
		if isCycle := steps == len(l.byID); s == nil || s.Parent == nil || isCycle {
			return processor.Fatal("the Iceberg table %s no longer has all snapshots since %d, because they have expired or it was rolled back", l.name, after)
		}
		if s.Summary["operation"] != "replace" { // a compaction
			chain = append(chain, s)
		}
		id = *s.Parent
	}
	slices.Reverse(chain)
	return inOrder(ctx, chain, l.addedBy, l.once(yield))
}

// addedBy returns the files that a snapshot has added, and refuses a snapshot that removes rows. The operation's
// name doesn't tell: an overwrite of a new partition, or a merge that only inserts, removes none.
func (l *listing) addedBy(ctx context.Context, s *snapshot) (files []*lake.File, err error) {
	changesRows := processor.Fatal("the snapshot %d of the Iceberg table %s updates or deletes rows, and --incremental reads only appended rows", s.ID, l.name)
	if slices.ContainsFunc([]string{"deleted-data-files", "deleted-records", "added-delete-files"}, s.counts) {
		return nil, changesRows
	}
	manifests, err := l.manifests(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, manifest := range manifests {
		isOlder := manifest.SnapshotID() != s.ID && manifest.SnapshotID() != noSnapshot
		if isOlder || manifest.AddedDataFiles() == 0 && manifest.DeletedDataFiles() == 0 {
			continue
		}
		err := l.entries(ctx, manifest, func(e ice.ManifestEntry) error {
			isData := e.DataFile().ContentType() == ice.EntryContentData
			switch isAdded := e.Status() == ice.EntryStatusADDED; {
			case e.SnapshotID() != s.ID || e.Status() == ice.EntryStatusEXISTING:
				return nil
			case !isData && !isAdded: // deletes that apply to no file any more
				return nil
			case !isData || !isAdded:
				return changesRows
			}
			f, err := l.file(e.DataFile())
			files = append(files, f)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return files, nil
}

// file describes a data file, but for its deleted rows.
func (l *listing) file(d ice.DataFile) (*lake.File, error) {
	if err := l.checkFormat(d, "data", ice.ParquetFile); err != nil {
		return nil, err
	}
	path, err := l.resolve(d.FilePath())
	if err != nil {
		return nil, err
	}
	if d.Count() < 0 || d.FileSizeBytes() <= 0 {
		return nil, damaged(path, fmt.Errorf("its manifest gives it %d rows and %d bytes", d.Count(), d.FileSizeBytes()))
	}
	f := &lake.File{Path: path, Size: d.FileSizeBytes(), Rows: d.Count(), Bounds: l.bounds(d)}
	partition := d.Partition()
	for _, field := range l.specs[d.SpecID()] {
		c, isRead := l.columns[field.SourceID()]
		value, has := partition[field.FieldID]
		if _, isIdentity := field.Transform.(ice.IdentityTransform); isRead && isIdentity {
			if !has || !setValue(f, c, value) {
				return nil, damaged(path, fmt.Errorf("its manifest has no valid partition value for the column %q", c.name))
			}
		} else if isRead {
			addTransformBounds(f, c, field.Transform, value)
		}
	}
	return f, nil
}

func (r reader) checkFormat(d ice.DataFile, kind string, known ...ice.FileFormat) error {
	if len(d.KeyMetadata()) > 0 {
		return r.encrypted()
	}
	if format := formatOf(d); !slices.Contains(known, format) {
		return r.unsupported(fmt.Sprintf("%s files in the format %.20q", kind, format), "set write.format.default to parquet and rewrite them, as with Spark's rewrite_data_files")
	}
	return nil
}

func formatOf(d ice.DataFile) ice.FileFormat {
	return ice.FileFormat(strings.ToUpper(string(d.FileFormat())))
}

// setValue records a partition value. Files that were imported from Hive lack their partition columns.
func setValue(f *lake.File, c column, value any) (ok bool) {
	if f.Values == nil {
		f.Values = map[string]*string{}
	}
	if f.Values[c.name] = nil; value == nil {
		return true
	}
	text, ok := partitionText(c.t, value)
	f.Values[c.name] = &text
	return ok
}

func addTransformBounds(f *lake.File, c column, transform ice.Transform, value any) {
	b, has := f.Bounds[c.name]
	if b.Min != nil && b.Max != nil {
		return
	}
	if lower, upper := transformBounds(transform, c.t, plain(value)); lower != nil {
		if !has {
			b.Nulls = 0 // the transform of NULL is NULL
		}
		b.Min, b.Max = cmp.Or(b.Min, boundText(c.t, lower)), cmp.Or(b.Max, boundText(c.t, upper))
		f.Bounds[c.name] = b
	}
}

// bounds returns a file's statistics.
func (l *listing) bounds(d ice.DataFile) map[string]lake.Bounds {
	lower, upper, nulls, nans := d.LowerBoundValues(), d.UpperBoundValues(), d.NullValueCounts(), d.NaNValueCounts()
	bounds := make(map[string]lake.Bounds, min(len(l.columns), len(nulls)))
	for id, c := range l.columns {
		b := lake.Bounds{Min: boundText(c.t, decodeBound(c.t, lower[id])), Nulls: -1}
		// Iceberg's bounds leave out NaN, which DuckDB orders above all numbers.
		if count, known := nans[id]; !isFloat(c.t) || known && count == 0 {
			b.Max = boundText(c.t, decodeBound(c.t, upper[id]))
		}
		if count, known := nulls[id]; known && count >= 0 {
			b.Nulls = count
		}
		if b != (lake.Bounds{Nulls: -1}) {
			bounds[c.name] = b
		}
	}
	return bounds
}

package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// listing lists a table's data files. For some columns, it also gives each file's partition values and bounds.
type listing struct {
	reader
	columns map[int32]column // the columns of primitive types, by field ID
}

func newListing(r reader, columns []lake.Field) *listing {
	l := &listing{r, map[int32]column{}}
	for _, c := range columns {
		if t := primitiveOf(c.Type); t.name != "" {
			l.columns[c.ID] = column{c.Name, t}
		}
	}
	return l
}

// all yields the files of a snapshot.
func (l *listing) all(ctx context.Context, id int64, yield func(*lake.File, error) bool) error {
	if id == noSnapshot {
		return nil
	} else if l.byID[id] == nil {
		return l.noSuchSnapshot(id)
	}
	manifests, err := l.manifests(ctx, l.byID[id])
	if err != nil {
		return err
	}
	deletes, err := l.readDeletes(ctx, slices.DeleteFunc(slices.Clone(manifests), hasData))
	if err != nil {
		return err
	}
	manifests = slices.DeleteFunc(manifests, func(m *manifest) bool { return !hasData(m) })
	return inOrder(ctx, manifests, func(ctx context.Context, m *manifest) (files []*lake.File, err error) {
		err = l.entries(ctx, m, func(e *entry) error {
			if e.Status == deleted {
				return nil
			}
			f, err := l.file(&e.File)
			if err == nil {
				files = append(files, f)
				f.Deletes, err = deletes.of(e)
			}
			return err
		})
		return files, err
	}, l.once(yield))
}

func hasData(m *manifest) bool { return m.Content == dataContent }

// once wraps yield in a function that fails if a file appears twice. The Iceberg specification leaves the rows of
// such a table undefined.
func (l *listing) once(yield func(*lake.File, error) bool) func(*lake.File) error {
	seen := map[string]bool{}
	return func(f *lake.File) error {
		if seen[f.Path] {
			return processor.Fatal("the Iceberg table %s lists the file %s twice: rewrite the table without the duplicate", l.name, f.Path)
		}
		seen[f.Path] = true
		if !yield(f, nil) {
			return errStopped
		}
		return nil
	}
}

// appended yields the files that were appended after one snapshot, up to another. See lake.Table.Appended.
func (l *listing) appended(ctx context.Context, after, last int64, skip func(lake.ChangedRows), yield func(*lake.File, error) bool) error {
	var chain []*snapshot
	for id, steps := last, 0; id != after; steps++ {
		s := l.byID[id]
		if isCycle := steps == len(l.byID); s == nil || s.Parent == nil || isCycle {
			return processor.Fatal("the Iceberg table %s no longer has all snapshots since %d, because they have expired or it was rolled back", l.name, after)
		}
		chain = append(chain, s)
		id = *s.Parent
	}
	slices.Reverse(chain)
	type found struct {
		file    *lake.File
		changes *snapshot // set in place of file, for a snapshot that changes rows
	}
	read := func(ctx context.Context, commit []*snapshot) (all []found, _ error) {
		for _, s := range commit {
			files, err := l.addedBy(ctx, s)
			if errors.Is(err, errChangesRows) {
				return []found{{changes: s}}, nil
			} else if err != nil {
				return nil, err
			}
			for _, f := range files {
				all = append(all, found{file: f})
			}
		}
		return all, nil
	}
	commits := l.commitsOf(after, chain)
	sequels := l.sequelsOf(commits)
	yieldFile := l.once(yield)
	return inOrder(ctx, commits, read, func(next found) error {
		s := next.changes
		if s == nil {
			return yieldFile(next.file)
		}
		problem := fmt.Sprintf("the snapshot %d of the Iceberg table %s updates or deletes rows", s.ID, l.name)
		skip(lake.ChangedRows{Version: s.ID, Problem: problem, Sequel: sequels[s.ID]})
		return nil
	})
}

// commitsOf groups the snapshots that follow the given one by the commits that made them current. One commit may have
// several snapshots: pyiceberg overwrites by a delete and an append. The table's history then has only the last of them.
// Where the history says nothing, as on a branch or after it was trimmed, each snapshot counts as a commit.
func (m *metadata) commitsOf(after int64, chain []*snapshot) (commits [][]*snapshot) {
	wasCurrent := map[int64]bool{}
	for _, e := range m.History {
		wasCurrent[e.ID] = true
	}
	for len(chain) > 0 {
		n := 1
		if wasCurrent[after] {
			n = max(1, 1+slices.IndexFunc(chain, func(s *snapshot) bool { return wasCurrent[s.ID] }))
		}
		commits = append(commits, chain[:n])
		after = chain[n-1].ID
		chain = chain[n:]
	}
	return commits
}

// sequelsOf maps a snapshot's ID to the ID of the next append, if both may belong to one commit.
// Each commit writes a metadata file, so two snapshots have separate commits if such a file was
// written between them. The times come from several clocks, so they are only good for a warning.
func (m *metadata) sequelsOf(commits [][]*snapshot) map[int64]int64 {
	sequels := map[int64]int64{}
	for i := 1; i < len(commits); i++ {
		before := commits[i-1][0]
		next := commits[i][0]
		liesBetween := func(file earlierFile) bool { return before.TimeMs <= file.TimeMs && file.TimeMs < next.TimeMs }
		if next.Summary["operation"] == "append" && !slices.ContainsFunc(m.EarlierFiles, liesBetween) {
			sequels[before.ID] = next.ID
		}
	}
	return sequels
}

var errChangesRows = errors.New("the snapshot updates or deletes rows")

// addedBy returns the files that a snapshot has added, or errChangesRows if the snapshot removes rows. It checks
// the manifests and not the operation's name, because some overwrites and merges remove no rows: for example, an
// overwrite of a new partition.
func (l *listing) addedBy(ctx context.Context, s *snapshot) (files []*lake.File, err error) {
	if s.Summary["operation"] == "replace" { // a compaction
		return nil, nil
	}
	if slices.ContainsFunc([]string{"deleted-data-files", "deleted-records", "added-delete-files"}, s.counts) {
		return nil, errChangesRows
	}
	manifests, err := l.manifests(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, m := range manifests {
		if m.Snapshot != nil && *m.Snapshot != s.ID { // skip manifests that an older snapshot added
			continue
		}
		err := l.entries(ctx, m, func(e *entry) error {
			isData := e.File.Content == dataContent
			switch isAdded := e.Status == added; {
			case *e.Snapshot != s.ID || e.Status == existing:
				return nil
			case !isData && !isAdded: // ignore the removal of a delete file that no longer applies
				return nil
			case !isData || !isAdded:
				return errChangesRows
			}
			f, err := l.file(&e.File)
			files = append(files, f)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return files, nil
}

// file converts a manifest's description of a data file to a lake.File. It doesn't fill in the file's deletes.
func (l *listing) file(d *dataFile) (*lake.File, error) {
	if err := l.checkFormat(d, "data", "PARQUET"); err != nil {
		return nil, err
	}
	path, err := l.resolve(d.Path)
	if err != nil {
		return nil, err
	}
	f := &lake.File{Path: path, Size: d.Size, Rows: *d.Rows, Bounds: l.bounds(d)}
	for i, field := range l.specs[d.specID] {
		switch c, isRead := l.columns[field.Source]; {
		case !isRead:
		case field.Transform != identity:
			addTransformBounds(f, c, field.Transform, d.values[i])
		case !setValue(f, c, d.values[i]):
			return nil, damaged(path, fmt.Errorf("its manifest has no valid partition value for the column %q", c.name))
		}
	}
	return f, nil
}

func (r reader) checkFormat(d *dataFile, kind string, known ...string) error {
	if len(d.Key) > 0 {
		return r.encrypted()
	}
	if !slices.Contains(known, d.Format) {
		return r.unsupported(fmt.Sprintf("%s files in the format %.20q", kind, d.Format), "set write.format.default to parquet and rewrite them, as with Spark's rewrite_data_files")
	}
	return nil
}

// setValue records a file's partition value. The value is needed because files that were imported from Hive lack
// their partition columns.
func setValue(f *lake.File, c column, value any) (ok bool) {
	if f.Values == nil {
		f.Values = map[string]*string{}
	}
	f.Values[c.name] = nil
	if value == nil {
		return true
	}
	text, ok := c.t.text(value)
	f.Values[c.name] = &text
	return ok
}

// addTransformBounds derives bounds from a file's partition value, where the file's statistics have none.
func addTransformBounds(f *lake.File, c column, transform string, value any) {
	b := f.Bounds[c.name]
	if b.Min != nil && b.Max != nil {
		return
	}
	if lower, upper := c.t.transformBounds(transform, value); lower != nil {
		// The file has no NULLs in this column, because a NULL would be in the NULL partition.
		const nulls = 0
		f.Bounds[c.name] = lake.Bounds{Min: cmp.Or(b.Min, c.t.bound(lower)), Max: cmp.Or(b.Max, c.t.bound(upper)), Nulls: nulls}
	}
}

// bounds returns a file's statistics.
func (l *listing) bounds(d *dataFile) map[string]lake.Bounds {
	bounds := make(map[string]lake.Bounds, min(len(l.columns), len(d.Nulls)))
	update := func(id int32, change func(primitive, lake.Bounds) lake.Bounds) {
		if c, isRead := l.columns[id]; isRead {
			b, has := bounds[c.name]
			if !has {
				b.Nulls = -1
			}
			bounds[c.name] = change(c.t, b)
		}
	}
	for _, s := range d.Nulls {
		update(s.ID, func(_ primitive, b lake.Bounds) lake.Bounds { b.Nulls = max(s.Value, -1); return b })
	}
	for _, s := range d.Lower {
		update(s.ID, func(t primitive, b lake.Bounds) lake.Bounds { b.Min = t.bound(t.decode(s.Value)); return b })
	}
	for _, s := range d.Upper {
		update(s.ID, func(t primitive, b lake.Bounds) lake.Bounds {
			// Use a float's upper bound only if the file is known to have no NaN. Iceberg's bounds leave out NaN,
			// which DuckDB orders above all numbers.
			if !t.isFloat() || slices.Contains(d.NaNs, statistic[int64]{s.ID, 0}) {
				b.Max = t.bound(t.decode(s.Value))
			}
			return b
		})
	}
	return bounds
}

package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/lake/delta"
	"github.com/millrace/millrace/internal/engine/lake/iceberg"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Lake is a Delta or Iceberg table that a source names.
type Lake struct {
	Format pb.Format
	// Name is the table as the job spells it, without its version or time.
	Name string
	// Key identifies the table together with the requested version or time. It is the same however the path is
	// spelled.
	Key string
	// Choices has the version or time that the job asks for, if any.
	Choices []location.Choice

	table lake.Table
	roots *roots.Roots
}

// metadataFile matches the name of an Iceberg table's metadata file.
var metadataFile = regexp.MustCompile(`(^|/)metadata/v?[0-9][^/*]*\.metadata\.json(\.gz)?$`)

// FindLake returns the Delta or Iceberg table that a source names, or nil if the source names ordinary files. It
// doesn't read the table's log.
func FindLake(ctx context.Context, src *pb.Source, o Options) (*Lake, error) {
	if len(src.GetFiles()) != 1 {
		return nil, checkNoLake(src)
	} else if jobspec.ReadsPostgres(src) {
		return nil, nil
	}
	l := &Lake{Format: src.GetFormat(), roots: o.Roots}
	l.Name, l.Choices = location.CutChoices(src.GetFiles()[0])
	path := l.Name
	if !location.IsAbs(path) && src.GetFolder() != "" {
		path = location.Join(src.GetFolder(), path)
	}
	path, err := location.Abs(location.Clean(path))
	if err != nil {
		return nil, err
	}
	switch detects := l.Format == pb.Format_FORMAT_UNSPECIFIED || l.Format == pb.Format_FORMAT_PARQUET; {
	case location.IsCatalog(path), detects && metadataFile.MatchString(path):
		l.Format = pb.Format_FORMAT_ICEBERG
	case detects && !o.uploaded():
		l.Format, err = lakeFormatIn(ctx, o.Roots, path)
	}
	switch {
	case err != nil:
		return nil, err
	case !isLake(l.Format) && len(l.Choices) > 0:
		return nil, l.notFound(path)
	case !isLake(l.Format):
		return nil, nil
	case len(l.Choices) > 1:
		return nil, Problemf("%s: choose one version or one timestamp", l.Name)
	}
	return l, l.open(path, o)
}

// notFound returns the problem for a path that asks for a version or time, but is not a table.
func (l *Lake) notFound(path string) error {
	err := l.roots.Check(path)
	if !location.IsURL(path) {
		_, err = l.roots.Stat(path)
	}
	if err != nil {
		return unreadable(path, err)
	}
	return &Problem{fmt.Errorf("%s: is no Delta or Iceberg table, so it has no %s", l.Name, l.Choices[0].Name), NoMatch}
}

func isLake(f pb.Format) bool { return formats.Lake(formats.Of(f)) }

// checkNoLake fails if a source names a table together with other paths. It recognizes tables only by their paths.
// LakeProblem catches the tables that must be recognized by their folder's content.
func checkNoLake(src *pb.Source) error {
	isTable := func(entry string) bool {
		_, choices := location.CutChoices(entry)
		return location.IsCatalog(entry) || len(choices) > 0
	}
	if isLake(src.GetFormat()) || slices.ContainsFunc(src.GetFiles(), isTable) {
		return Problemf("an input can be only one Delta or Iceberg table, by its path: combine several in the query, as in FROM 'a' UNION ALL BY NAME FROM 'b'")
	}
	return nil
}

// lakeFormatIn returns the format of the table in a folder, or the unspecified format if there is no table. To
// save requests, it assumes that a URL is not a table if it is a pattern or has the extension of a data file.
func lakeFormatIn(ctx context.Context, in *roots.Roots, folder string) (pb.Format, error) {
	isFiles := hasMeta(folder) || FormatCalled(folder) != pb.Format_FORMAT_UNSPECIFIED
	if location.Of(folder).IsWeb() || location.IsURL(folder) && isFiles {
		return pb.Format_FORMAT_UNSPECIFIED, nil
	}
	found := make([]pb.Format, len(lakeFormats))
	err := Options{Threads: len(found)}.each(ctx, len(found), func(i int) error {
		l := lakeFormats[i]
		if l.format == pb.Format_FORMAT_UNSPECIFIED {
			return nil
		}
		isTable, err := l.holds(ctx, in, folder)
		if isTable {
			found[i] = l.format
		}
		return err
	})
	return cmp.Or(found...), err
}

func (l *Lake) open(path string, o Options) (err error) {
	storage := lake.In(o.Roots)
	switch {
	case location.IsCatalog(path):
		l.table, err = iceberg.InCatalog(storage, o.Network, path)
	case location.Of(path).IsWeb():
		err = Problemf("%s: a web server can't be listed, so a table must be in a folder or a bucket", location.Redacted(path))
	case l.Format == pb.Format_FORMAT_DELTA:
		l.table = delta.Open(storage, path)
	default:
		l.table = iceberg.Open(storage, path)
	}
	if real, failed := o.Roots.Real(path); failed == nil {
		path = real
	}
	for _, c := range l.Choices {
		path = c.In(path)
	}
	l.Key = path
	return lakeError(err)
}

// Chosen returns the snapshot that the job asks for. A timestamp without an offset is interpreted in the given
// time zone.
func (l *Lake) Chosen(ctx context.Context, zone string) (*lake.Snapshot, error) {
	var at lake.At
	for _, c := range l.Choices {
		text, err := url.PathUnescape(c.Value)
		if c.Name == location.Version {
			version, notNumber := strconv.ParseInt(text, 10, 64)
			at.Version = &version
			if notNumber != nil || version < 0 {
				return nil, Problemf("%s: the version is %q: write Delta's version or Iceberg's snapshot ID, as in ?version=3", l.Name, c.Value)
			}
		} else {
			at.Time = parseTime(text, zone)
			if err != nil || at.Time.IsZero() {
				return nil, Problemf("%s: the timestamp is %q: write it as in 2026-12-01, 2026-12-01T07:00:00 or 2026-12-01T07:00:00+01:00", l.Name, c.Value)
			}
		}
	}
	return l.Snapshot(ctx, at)
}

// parseTime parses a timestamp. It returns the zero time if the text is not one.
func parseTime(text, zone string) time.Time {
	place, err := time.LoadLocation(zone)
	if err != nil {
		return time.Time{}
	}
	t, _ := lake.ParseTime(text, place)
	return t
}

// Snapshot calls lake.Table.Snapshot.
func (l *Lake) Snapshot(ctx context.Context, at lake.At) (*lake.Snapshot, error) {
	s, err := l.table.Snapshot(ctx, at)
	isDataFile := l.Format == pb.Format_FORMAT_DELTA && FormatCalled(l.Name) != pb.Format_FORMAT_UNSPECIFIED
	if isDataFile && errors.Is(err, fs.ErrNotExist) {
		return nil, Problemf("%s: is no Delta table; to write one, set the job's sink.format, not the job's source.format", l.Name)
	}
	return s, lakeError(err)
}

// Earlier returns the snapshot that Chosen would have returned when the table was at the given version. An Iceberg
// table's columns can change without a new snapshot, so the columns stored with that version may be out of date.
// Earlier therefore takes the columns from the argument chosen, unless the job asks for a specific version or
// time.
func (l *Lake) Earlier(ctx context.Context, chosen *lake.Snapshot, version int64) (*lake.Snapshot, error) {
	s, err := l.Snapshot(ctx, lake.At{Version: &version})
	if err == nil && l.Format == pb.Format_FORMAT_ICEBERG && len(l.Choices) == 0 {
		s.Columns = chosen.Columns
		s.PartitionBy = chosen.PartitionBy
	}
	return s, err
}

// Files returns a snapshot's data files. If after is not nil, it returns only the files whose rows were appended
// after that version.
func (l *Lake) Files(ctx context.Context, s *lake.Snapshot, after *int64) (files []*lake.File, _ error) {
	var all iter.Seq2[*lake.File, error]
	if after == nil {
		all = l.table.Files(ctx, s)
	} else {
		all = l.table.Appended(ctx, *after, s)
	}
	for f, err := range all {
		if err == nil && len(files) == jobspec.MaxFragments {
			err = Problemf("%s: has more than %d files: compact it", l.Name, jobspec.MaxFragments)
		}
		// Check the first file against the data roots, because a catalog may point to any folder.
		if err == nil && len(files) == 0 {
			err = l.roots.Check(f.Path)
		}
		if err != nil {
			return nil, lakeError(err)
		}
		files = append(files, f)
	}
	return files, nil
}

// Folder returns the table's folder as the job spells it. For a table in a catalog, it returns the snapshot's
// folder.
func (l *Lake) Folder(s *lake.Snapshot) string {
	switch {
	case location.IsCatalog(l.Name):
		return s.Folder
	case metadataFile.MatchString(l.Name):
		return location.Dir(location.Dir(l.Name))
	}
	return location.Clean(l.Name)
}

// lakeError converts err to a Problem if another worker may be able to read the table. It returns other errors
// unchanged.
func lakeError(err error) error {
	switch {
	case isOutside(err):
		return &Problem{err, Outside}
	case RequestFailure(err) == nil && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission)):
		return Problemf("%w", err)
	}
	return err
}

// NoLakeFile returns a placeholder fragment for a table without files. Readers skip it.
func NoLakeFile() []*workpb.Fragment { return []*workpb.Fragment{lakeFragment(nil, &lake.File{})} }

// ListCurrent is like List, but also accepts a source that is a Delta or Iceberg table. For such a table, it
// returns the files of the snapshot that the source selects. Clients use it.
func ListCurrent(ctx context.Context, src *pb.Source, zone string) ([]*workpb.Fragment, error) {
	l, err := FindLake(ctx, src, Options{})
	if err != nil {
		return nil, err
	} else if l == nil {
		return List(ctx, src, Options{})
	}
	s, err := l.Chosen(ctx, zone)
	if err != nil {
		return nil, err
	}
	files, err := l.Files(ctx, s, nil)
	if err != nil {
		return nil, err
	}
	plan, err := OfSnapshot(s, files, l.Folder(s))
	return plan.GetFragments(), err
}

func isNoLakeFile(f *workpb.Fragment) bool { return f.GetLake() != nil && f.GetPath() == "" }

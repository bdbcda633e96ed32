package tables

import (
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
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/tables/delta"
	"github.com/millrace/millrace/internal/engine/connectors/tables/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
)

// named is a Delta or Iceberg table that a source names.
type named struct {
	format pb.Format
	// Name is the table as the job spells it, without the parameters that location.CutChoices removes.
	Name string
	// Key identifies the table together with the requested snapshot. It is the same however the path is spelled.
	Key string
	// Choices has the version, time, branch or tag that the job asks for, if any.
	Choices []location.Choice

	given  string   // the table as the job spells it
	places []string // the absolute folders that its name lists with files=
	table  lake.Table
	roots  *roots.Roots
}

// metadataFile matches the name of an Iceberg table's metadata file.
var metadataFile = regexp.MustCompile(`(^|/)metadata/v?[0-9][^/*]*\.metadata\.json(\.gz)?$`)

// find returns the Delta or Iceberg table that a source names, or nil if the source names ordinary files. It
// doesn't read the table's log.
func find(ctx context.Context, src *pb.Source, env connector.Env) (*named, error) {
	if len(src.GetFiles()) != 1 {
		return nil, checkNoLake(src)
	}
	l := &named{format: src.GetFormat(), roots: env.Roots, given: src.GetFiles()[0]}
	l.Name, l.Choices = location.CutChoices(l.given)
	path, err := absolute(src, l.Name)
	if err != nil {
		return nil, err
	}
	switch detects := l.format == pb.Format_FORMAT_UNSPECIFIED || l.format == pb.Format_FORMAT_PARQUET; {
	case location.IsCatalog(path), detects && metadataFile.MatchString(path):
		l.format = pb.Format_FORMAT_ICEBERG
	case detects && len(env.Uploads.Inputs()) == 0:
		l.format, err = source.TableFormatIn(ctx, env.Roots, path)
	}
	switch {
	case err != nil:
		return nil, err
	case !isLake(l.format) && len(l.Choices) > 0:
		return nil, source.NoTable(l.roots, path, fmt.Errorf("%s: is no Delta or Iceberg table, so it has no %s", l.Name, l.Choices[0].Name))
	case !isLake(l.format):
		return nil, nil
	}
	if err := l.cutPlaces(src); err != nil {
		return nil, err
	}
	if len(l.Choices) > 1 {
		return nil, source.Problemf("%s: choose only one of version, timestamp, branch and tag", l.Name)
	}
	return l, l.open(path, env)
}

// absolute returns the absolute form of a path in a source.
func absolute(src *pb.Source, path string) (string, error) {
	if !location.IsAbs(path) && src.GetFolder() != "" {
		path = location.Join(src.GetFolder(), path)
	}
	return location.Abs(location.Clean(path))
}

// isFixed reports whether the job asks for one snapshot. The table itself and a branch may grow.
func (l *named) isFixed() bool { return len(l.Choices) > 0 && l.Choices[0].Name != location.Branch }

func isLake(f pb.Format) bool { return formats.Lake(formats.Of(f)) }

// checkNoLake fails if a source names a table together with other paths. It recognizes tables only by their paths.
// source.LakeProblem catches the tables that must be recognized by their folder's content.
func checkNoLake(src *pb.Source) error {
	isTable := func(entry string) bool {
		_, choices := location.CutChoices(entry)
		return location.IsCatalog(entry) || len(choices) > 0
	}
	if isLake(src.GetFormat()) || slices.ContainsFunc(src.GetFiles(), isTable) {
		return source.Problemf("an input can be only one Delta or Iceberg table, by its path: combine several in the query, as in FROM 'a' UNION ALL BY NAME FROM 'b'")
	}
	return nil
}

func (l *named) open(path string, env connector.Env) (err error) {
	storage := lake.In(env.Roots)
	switch {
	case location.IsCatalog(path):
		l.table, err = iceberg.InCatalog(storage, env.Network, path, l.places...)
	case location.Of(path).IsWeb():
		err = source.Problemf("%s: a web server can't be listed, so a table must be in a folder or a bucket", location.Redacted(path))
	case l.format == pb.Format_FORMAT_DELTA:
		l.table = delta.Open(storage, path, l.places...)
	default:
		l.table = iceberg.Open(storage, path, l.places...)
	}
	if real, failed := env.Roots.Real(path); failed == nil {
		path = real
	}
	for _, c := range l.Choices {
		path = c.In(path)
	}
	l.Key = path
	return source.TableProblem(err)
}

// Chosen returns the snapshot that the job asks for. A timestamp without an offset is interpreted in the given
// time zone.
func (l *named) Chosen(ctx context.Context, zone string) (*lake.Snapshot, error) {
	var at lake.At
	for _, c := range l.Choices {
		text, err := url.PathUnescape(c.Value)
		switch c.Name {
		case location.Version:
			version, notNumber := strconv.ParseInt(text, 10, 64)
			at.Version = &version
			if notNumber != nil || version < 0 {
				return nil, source.Problemf("%s: the version is %q: write Delta's version or Iceberg's snapshot ID, as in ?version=3; or for Iceberg, ?branch=NAME or ?tag=NAME", l.Name, c.Value)
			}
		case location.Branch:
			at.Branch = text
		case location.Tag:
			at.Tag = text
		case location.Timestamp:
			at.Time = parseTime(text, zone)
			if err != nil || at.Time.IsZero() {
				return nil, source.Problemf("%s: the timestamp is %q: write it as in 2026-12-01, 2026-12-01T07:00:00 or 2026-12-01T07:00:00+01:00", l.Name, c.Value)
			}
		}
		if text == "" {
			return nil, source.Problemf("%s: the %s is %q: write its name, with %%25 for %% and %%26 for &", l.Name, c.Name, c.Value)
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
func (l *named) Snapshot(ctx context.Context, at lake.At) (*lake.Snapshot, error) {
	s, err := l.table.Snapshot(ctx, at)
	isDataFile := l.format == pb.Format_FORMAT_DELTA && source.FormatCalled(l.Name) != pb.Format_FORMAT_UNSPECIFIED
	if isDataFile && errors.Is(err, fs.ErrNotExist) {
		return nil, source.Problemf("%s: is no Delta table; to write one, set the job's sink.format, not the job's source.format", l.Name)
	}
	return s, source.TableProblem(err)
}

// Earlier returns the snapshot that Chosen would have returned when the table was at the given version. An Iceberg
// table's columns can change without a new snapshot, so the columns stored with that version may be out of date.
// Earlier therefore takes the columns from the argument chosen, unless the job asks for one snapshot.
func (l *named) Earlier(ctx context.Context, chosen *lake.Snapshot, version int64) (*lake.Snapshot, error) {
	s, err := l.Snapshot(ctx, lake.At{Version: &version})
	if err == nil && l.format == pb.Format_FORMAT_ICEBERG && !l.isFixed() {
		s.Columns = chosen.Columns
		s.PartitionBy = chosen.PartitionBy
	}
	return s, err
}

// Files returns a snapshot's data files. If after is not nil, it returns only the files whose rows were appended
// after that version, and the commits that it has passed over because they change rows.
func (l *named) Files(ctx context.Context, s *lake.Snapshot, after *int64) (files []*lake.File, changes []lake.ChangedRows, _ error) {
	var all iter.Seq2[*lake.File, error]
	if after == nil {
		all = l.table.Files(ctx, s)
	} else {
		all = l.table.Appended(ctx, *after, s, func(c lake.ChangedRows) { changes = append(changes, c) })
	}
	for f, err := range all {
		if err == nil && len(files) == jobspec.MaxFragments {
			err = source.Problemf("%s: has more than %d files: compact it", l.Name, jobspec.MaxFragments)
		}
		// Check the first file against the data roots, because a catalog may point to any folder.
		if err == nil && len(files) == 0 {
			err = l.roots.Check(f.Path)
		}
		if err != nil {
			return nil, nil, source.TableProblem(l.advisePlace(err))
		}
		files = append(files, f)
	}
	return files, changes, nil
}

// spelledFolder returns the table's folder as the job spells it. For a table in a catalog, it returns the snapshot's
// folder.
func (l *named) spelledFolder(s *lake.Snapshot) string {
	switch {
	case location.IsCatalog(l.Name):
		return s.Folder
	case metadataFile.MatchString(l.Name):
		return location.Dir(location.Dir(l.Name))
	}
	return location.Clean(l.Name)
}

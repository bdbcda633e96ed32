package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// lakeFormat describes a table format such as Delta. The table's log says which Parquet files, and which of their
// rows, belong to the table. Other files in the table's folder hold rows that were deleted, replaced or never
// committed.
type lakeFormat struct {
	name   string
	log    string    // the name of the subfolder that holds the log
	entry  string    // a pattern that some file in the log must match, if the folder's name isn't proof
	data   string    // the subfolder of the Parquet files, if there is one
	format pb.Format // unspecified if Millrace can't read such a table
}

var lakeFormats = []lakeFormat{
	{name: "a Delta table", log: "_delta_log", format: pb.Format_FORMAT_DELTA},
	{name: "a Hudi table", log: ".hoodie"},
	{name: "an Iceberg table", log: "metadata", data: "data", entry: `^v?[0-9].*\.metadata\.json`, format: pb.Format_FORMAT_ICEBERG},
}

// managedFormats are the kinds of folders that other systems manage, and that a job may not write files into. If a
// kind is not also in lakeFormats, jobs may still read the folder's files.
var managedFormats = slices.Concat(lakeFormats, []lakeFormat{
	sparkStream,
	{name: "a Paimon table", log: "snapshot", entry: `^snapshot-[0-9]+$`},
	{name: "a Lance dataset", log: "_versions", entry: `\.manifest$`},
})

// CheckUnmanaged refuses an output folder that is another system's table, or lies in one.
func CheckUnmanaged(ctx context.Context, in *roots.Roots, folder string) error {
	folder, err := location.Abs(location.Clean(folder))
	if err != nil {
		return err
	}
	folders := foldersAboveWithLinks(location.Join(folder, "file"), in, map[string]bool{})
	// A job may write into a table's hidden folders, but not into its log. So for a folder named like a log, check
	// its parent too.
	for _, above := range folders {
		if slices.ContainsFunc(managedFormats, func(l lakeFormat) bool { return l.log == location.Base(above) }) {
			folders = append(folders, location.Dir(above))
		}
	}
	n := len(managedFormats)
	return Options{Threads: bucket.Requests}.each(ctx, len(folders)*n, func(i int) error {
		return managedFormats[i%n].refuseOutput(ctx, in, folders[i/n])
	})
}

// refuseOutput fails if a folder is a table of this format. It ignores a folder outside the roots.
func (l lakeFormat) refuseOutput(ctx context.Context, in *roots.Roots, folder string) error {
	if isTable, err := l.holds(ctx, in, folder); !isTable {
		return err
	}
	return managed(folder, l.name)
}

// holds is like isIn, but the folder may be in a bucket.
func (l lakeFormat) holds(ctx context.Context, in *roots.Roots, folder string) (bool, error) {
	if !location.IsURL(folder) {
		return l.isIn(folder, in)
	}
	b, _, refused := in.Bucket(location.Join(folder, l.log))
	if refused != nil {
		return false, nil
	}
	if err := l.checkIn(ctx, b, folder); !errors.As(err, new(*Problem)) {
		return false, err
	}
	return true, nil
}

func managed(folder, table string) error {
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputManaged.New("folder", folder, "table", table))
}

// isIn reports whether a folder is a table of the format. A log that cannot be read doesn't count as a table. However,
// an I/O error is returned, because a faulty host would otherwise read a table's deleted rows as plain files.
func (l lakeFormat) isIn(folder string, in *roots.Roots) (bool, error) {
	log := filepath.Join(folder, l.log)
	info, err := in.Stat(log)
	if failure := processor.IOFailure(err); failure != nil {
		return false, failure
	}
	if err != nil {
		// Stat fails for a link that is broken or leaves the roots, so check whether the link itself exists.
		_, err = in.Lstat(log)
		return err == nil && l.entry == "", nil
	}
	if !info.IsDir() || l.entry == "" {
		return info.IsDir(), nil
	}

	entries, err := in.ReadDir(log)
	if failure := processor.IOFailure(err); failure != nil {
		return false, failure
	}
	name := regexp.MustCompile(l.entry)
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return name.MatchString(e.Name()) }), nil
}

// MayBeInLake reports whether a Delta, Hudi or Iceberg table can contain files of the given format. This includes
// Avro, which Iceberg uses for manifests and sometimes for data.
func MayBeInLake(f pb.Format) bool {
	return f == pb.Format_FORMAT_PARQUET || f == pb.Format_FORMAT_AVRO
}

// LakeProblem returns a Problem if one of a source's local Parquet or Avro files lies inside a Delta, Hudi or
// Iceberg table, or is reached through a link into one. There are two exceptions: a source that names exactly one
// file, and files in a table's hidden folders.
func LakeProblem(src *pb.Source, files []*workpb.Fragment, in *roots.Roots) error {
	seen := map[string]bool{}
	for _, f := range files {
		if entries := src.GetFiles(); IsObject(f) || len(entries) == 1 && filepath.Clean(entries[0]) == f.GetName() {
			continue
		}
		folders := foldersAboveWithLinks(f.GetPath(), in, seen)
		if info, err := in.Lstat(f.GetPath()); err == nil && info.Mode()&fs.ModeSymlink != 0 {
			if real, err := in.Real(f.GetPath()); err == nil {
				folders = append(folders, foldersAbove(&workpb.Fragment{Path: real}, seen)...)
			}
		}
		for _, folder := range folders {
			for _, l := range lakeFormats {
				isTable, err := l.isIn(folder, in)
				if err != nil {
					return err
				}
				if isTable {
					return l.problem(folder)
				}
			}
		}
	}
	return nil
}

func (l lakeFormat) problem(folder string) error {
	advice := "name its folder alone, and choose rows with WHERE; combine tables in the query, as with UNION ALL BY NAME"
	if l.format == pb.Format_FORMAT_UNSPECIFIED {
		advice = "export it to Parquet first, for example with Spark"
	} else if location.IsURL(folder) && FormatCalled(folder) != pb.Format_FORMAT_UNSPECIFIED { // TableFormatIn skips such a name
		advice = fmt.Sprintf("its name ends like a file's, so write %s('%s')", formats.Of(l.format).Functions[0], folder)
	}
	return Problemf("%s: is %s, whose files also hold deleted and replaced rows: %s", folder, l.name, advice)
}

// foldersAbove returns the ancestor folders of a file that could be the root of a table. It skips the folders in
// seen.
func foldersAbove(f *workpb.Fragment, seen map[string]bool) (folders []string) {
	for folder := location.Dir(f.GetPath()); !seen[folder]; folder = location.Dir(folder) {
		seen[folder] = true
		folders = append(folders, folder)
		if name := location.Base(folder); hidden(name) && !isPartition(name) {
			break
		}
	}
	return folders
}

// foldersAboveWithLinks is like foldersAbove, but if one of the folders is a symbolic link, it also returns the
// link's target and its ancestors, because a link may lead into a table.
func foldersAboveWithLinks(path string, in *roots.Roots, seen map[string]bool) []string {
	folders := foldersAbove(&workpb.Fragment{Path: path}, seen)
	if location.IsURL(path) {
		return folders
	}
	for _, above := range folders {
		if real, err := in.Real(above); err == nil {
			folders = append(folders, foldersAbove(&workpb.Fragment{Path: filepath.Join(real, "file")}, seen)...)
		}
	}
	return folders
}

// remoteLakeProblem is like LakeProblem, but for objects in a bucket. To save requests, it checks only some
// possible table logs: the logs that appeared in a listing, and the logs that a table above the source's path
// would have.
func remoteLakeProblem(ctx context.Context, src *pb.Source, listings []*listing) error {
	var checks []func() error
	asked := map[string]bool{}
	for _, l := range listings {
		if l == nil || l.entry.IsWeb() || l.isFile && len(listings) == 1 {
			continue
		}
		l.suspectEnclosingTable()
		var folders []string
		seen := map[string]bool{}
		for _, f := range l.files {
			if MayBeInLake(cmp.Or(src.GetFormat(), FormatCalled(f.GetPath()))) {
				folders = append(folders, foldersAbove(f, seen)...)
			}
		}
		for _, folder := range folders {
			for _, lake := range lakeFormats {
				if log := location.Join(folder, lake.log); l.logs[log] && !asked[log] {
					asked[log], checks = true, append(checks, func() error { return lake.checkIn(ctx, l.bucket, folder) })
				}
			}
		}
	}
	return Options{Threads: bucket.Requests}.each(ctx, len(checks), func(i int) error { return checks[i]() })
}

// suspectEnclosingTable adds to l.logs the log folders that would exist if the listed path were inside a table.
// The listing itself can't see these logs if the path is, for example, table/year=2026, table/part-*.parquet or
// Iceberg's table/data.
func (l *listing) suspectEnclosingTable() {
	prefix := l.entry.Key
	if hasMeta(prefix) {
		prefix = keyPatterns(prefix)[0].prefix()
	} else if !l.isFile {
		prefix = folderPattern(prefix).prefix()
	}
	listed := l.entry.WithKey("") + "/" + prefix
	table := location.Dir(listed)
	for table != location.Dir(table) && strings.Contains(location.Base(table), "=") {
		table = location.Dir(table)
	}
	for _, lake := range lakeFormats {
		log := location.Join(table, lake.log)
		if location.Base(table) == lake.data {
			log = location.Join(location.Dir(table), lake.log)
		}
		l.logs[log] = l.logs[log] || !strings.HasPrefix(log, listed)
	}
}

// checkIn returns a Problem if a folder in a bucket is a table of this format. It returns nil if it lacks
// permission to list the log.
func (l lakeFormat) checkIn(ctx context.Context, b bucket.Bucket, folder string) error {
	log := location.Of(location.Join(folder, l.log)).Key + "/"
	name := regexp.MustCompile(l.entry)
	for o, err := range b.List(ctx, log, "", true) {
		switch {
		case errors.Is(err, bucket.ErrUnavailable):
			return err
		case err == nil && name.MatchString(strings.TrimPrefix(o.Key, log)):
			return l.problem(folder)
		}
	}
	return nil
}

// TableFormatIn returns the format of the table in a folder, or the unspecified format if there is no table. To
// save requests, it assumes that a URL is not a table if it is a pattern or has the extension of a data file.
func TableFormatIn(ctx context.Context, in *roots.Roots, folder string) (pb.Format, error) {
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

// TableProblem converts err to a Problem if another worker may be able to read the table. It returns other errors
// unchanged.
func TableProblem(err error) error {
	switch {
	case isOutside(err):
		return &Problem{err, Outside}
	case RequestFailure(err) == nil && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission)):
		return Problemf("%w", err)
	}
	return err
}

// NoTable returns the problem of a path that a job treats as a table, but that is none. It prefers the reason why the
// path can't be read, if there is one.
func NoTable(in *roots.Roots, path string, otherwise error) error {
	err := in.Check(path)
	if !location.IsURL(path) {
		_, err = in.Stat(path)
	}
	if err != nil {
		return unreadable(path, err)
	}
	return &Problem{otherwise, NoMatch}
}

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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file recognizes folders that are tables of Delta, Iceberg and similar formats ("lake tables"), in order to
// prevent two mistakes. Reading a table's Parquet files as plain files would return deleted and uncommitted rows, and
// writing plain files into a table would bypass its log. A folder is a table if it contains the format's log folder, so
// the checks look for one in the ancestors of each path.

// lakeFormat describes a table format such as Delta. The table's log says which Parquet files, and which of their
// rows, belong to the table. Other files in the table's folder hold rows that were deleted, replaced or never
// committed.
type lakeFormat struct {
	displayName    string
	logFolder      string    // the name of the subfolder that holds the log
	logFilePattern string    // a pattern that some file in the log must match, if the folder's name isn't proof
	dataFolder     string    // the subfolder of the Parquet files, if there is one
	format         pb.Format // unspecified if Millrace can't read such a table
}

var lakeFormats = []lakeFormat{
	{displayName: "a Delta table", logFolder: "_delta_log", format: pb.Format_FORMAT_DELTA},
	{displayName: "a Hudi table", logFolder: ".hoodie"},
	{displayName: "an Iceberg table", logFolder: "metadata", dataFolder: "data", logFilePattern: `^v?[0-9].*\.metadata\.json`, format: pb.Format_FORMAT_ICEBERG},
}

// externallyManagedFormats are the kinds of folders that other systems manage, and that a job may not write files into.
// If a kind is not also in lakeFormats, jobs may still read the folder's files.
var externallyManagedFormats = slices.Concat(lakeFormats, []lakeFormat{
	sparkStreamOutputFormat,
	{displayName: "a Paimon table", logFolder: "snapshot", logFilePattern: `^snapshot-[0-9]+$`},
	{displayName: "a Lance dataset", logFolder: "_versions", logFilePattern: `\.manifest$`},
})

// CheckOutputNotInTable refuses an output folder that is another system's table, or lies in one.
func CheckOutputNotInTable(ctx context.Context, in *dataroots.Roots, folder string) error {
	folder, err := location.Abs(location.Clean(folder))
	if err != nil {
		return err
	}
	folders := candidateRootsViaSymlinks(location.Join(folder, "file"), in, map[string]bool{})
	// A job may write into a table's hidden folders, but not into its log. So for a folder named like a log, check
	// its parent too.
	for _, above := range folders {
		if slices.ContainsFunc(externallyManagedFormats, func(l lakeFormat) bool { return l.logFolder == location.Base(above) }) {
			folders = append(folders, location.Dir(above))
		}
	}

	n := len(externallyManagedFormats)
	return Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(folders)*n, func(i int) error {
		return externallyManagedFormats[i%n].checkOutputNotTable(ctx, in, folders[i/n])
	})
}

// checkOutputNotTable fails if a folder is a table of this format. It ignores a folder outside the roots.
func (l lakeFormat) checkOutputNotTable(ctx context.Context, in *dataroots.Roots, folder string) error {
	if isTable, err := l.isTableFolder(ctx, in, folder); !isTable {
		return err
	}
	return managedOutputError(folder, l.displayName)
}

// isTableFolder is like isLocalTableFolder, but the folder may be in a bucket.
func (l lakeFormat) isTableFolder(ctx context.Context, in *dataroots.Roots, folder string) (bool, error) {
	if !location.IsURL(folder) {
		return l.isLocalTableFolder(folder, in)
	}

	b, _, bucketErr := in.Bucket(location.Join(folder, l.logFolder))
	if bucketErr != nil {
		return false, nil
	}
	if err := l.checkNotRemoteTable(ctx, b, folder); !errors.As(err, new(*InputError)) {
		return false, err
	}
	return true, nil
}

func managedOutputError(folder, table string) error {
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputManaged.New("folder", folder, "table", table))
}

// isLocalTableFolder reports whether a folder is a table of the format. A log that cannot be read doesn't count as a
// table. However, an I/O error is returned, because a faulty host would otherwise read a table's deleted rows as plain
// files.
func (l lakeFormat) isLocalTableFolder(folder string, in *dataroots.Roots) (bool, error) {
	log := filepath.Join(folder, l.logFolder)
	info, err := in.Stat(log)
	if failure := processor.AsIOFailure(err); failure != nil {
		return false, failure
	}

	if err != nil {
		// Stat fails for a link that is broken or leaves the roots, so check whether the link itself exists.
		_, err = in.Lstat(log)
		return err == nil && l.logFilePattern == "", nil
	}
	if !info.IsDir() || l.logFilePattern == "" {
		return info.IsDir(), nil
	}

	entries, err := in.ReadDir(log)
	if failure := processor.AsIOFailure(err); failure != nil {
		return false, failure
	}
	name := regexp.MustCompile(l.logFilePattern)
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return name.MatchString(e.Name()) }), nil
}

// IsLakeFileFormat reports whether a Delta, Hudi or Iceberg table can contain files of the given format. This includes
// Avro, which Iceberg uses for manifests and sometimes for data.
func IsLakeFileFormat(f pb.Format) bool {
	return f == pb.Format_FORMAT_PARQUET || f == pb.Format_FORMAT_AVRO
}

// CheckNotInLakeTable returns an InputError if one of a source's local Parquet or Avro files lies inside a Delta, Hudi
// or Iceberg table, or is reached through a link into one. There are two exceptions: a source that names exactly one
// file, and files in a table's hidden folders.
func CheckNotInLakeTable(src *pb.Source, files []*workpb.Fragment, in *dataroots.Roots) error {
	seen := map[string]bool{}
	for _, f := range files {
		if entries := src.GetFiles(); IsRemoteObject(f) || len(entries) == 1 && filepath.Clean(entries[0]) == f.GetName() {
			continue
		}

		folders := candidateRootsViaSymlinks(f.GetPath(), in, seen)
		if info, err := in.Lstat(f.GetPath()); err == nil && info.Mode()&fs.ModeSymlink != 0 {
			if real, err := in.Real(f.GetPath()); err == nil {
				folders = append(folders, candidateTableRoots(&workpb.Fragment{Path: real}, seen)...)
			}
		}

		for _, folder := range folders {
			for _, l := range lakeFormats {
				isTable, err := l.isLocalTableFolder(folder, in)
				if err != nil {
					return err
				}
				if isTable {
					return l.readAsFilesError(folder)
				}
			}
		}
	}
	return nil
}

// readAsFilesError returns the error for a job that tries to read the table in folder as plain files.
func (l lakeFormat) readAsFilesError(folder string) error {
	advice := "name its folder alone, and choose rows with WHERE; combine tables in the query, as with UNION ALL BY NAME"
	if l.format == pb.Format_FORMAT_UNSPECIFIED {
		advice = "export it to Parquet first, for example with Spark"
	} else if location.IsURL(folder) && FormatByExtension(folder) != pb.Format_FORMAT_UNSPECIFIED { // DetectLakeFormat skips such a name
		advice = fmt.Sprintf("its name ends like a file's, so write %s('%s')", formats.Lookup(l.format).SQLTableFunctions[0], folder)
	}
	return InputErrorf("%s: is %s, whose files also hold deleted and replaced rows: %s", folder, l.displayName, advice)
}

// candidateTableRoots returns the ancestor folders of a file that could be the root of a table. It skips the folders in
// seen.
func candidateTableRoots(f *workpb.Fragment, seen map[string]bool) (folders []string) {
	for folder := location.Dir(f.GetPath()); !seen[folder]; folder = location.Dir(folder) {
		seen[folder] = true
		folders = append(folders, folder)
		if name := location.Base(folder); isHiddenName(name) && !isPartitionFolder(name) {
			break
		}
	}
	return folders
}

// candidateRootsViaSymlinks is like candidateTableRoots, but if one of the folders is a symbolic link, it also returns
// the link's target and its ancestors, because a link may lead into a table.
func candidateRootsViaSymlinks(path string, in *dataroots.Roots, seen map[string]bool) []string {
	folders := candidateTableRoots(&workpb.Fragment{Path: path}, seen)
	if location.IsURL(path) {
		return folders
	}
	for _, above := range folders {
		if real, err := in.Real(above); err == nil {
			folders = append(folders, candidateTableRoots(&workpb.Fragment{Path: filepath.Join(real, "file")}, seen)...)
		}
	}
	return folders
}

// checkObjectsNotInLakeTable is like CheckNotInLakeTable, but for objects in a bucket. To save requests, it checks only
// some possible table logs: the logs that appeared in a listing, and the logs that a table above the source's path
// would have.
func checkObjectsNotInLakeTable(ctx context.Context, src *pb.Source, listings []*objectLister) error {
	var checks []func() error
	isChecked := map[string]bool{}
	for _, l := range listings {
		if l == nil || l.url.IsWeb() || l.isSingleObject && len(listings) == 1 {
			continue
		}
		l.addEnclosingTableLogs()

		var folders []string
		seen := map[string]bool{}
		for _, f := range l.files {
			if IsLakeFileFormat(cmp.Or(src.GetFormat(), FormatByExtension(f.GetPath()))) {
				folders = append(folders, candidateTableRoots(f, seen)...)
			}
		}

		for _, folder := range folders {
			for _, lake := range lakeFormats {
				if log := location.Join(folder, lake.logFolder); l.lakeLogCandidates[log] && !isChecked[log] {
					isChecked[log] = true
					checks = append(checks, func() error { return lake.checkNotRemoteTable(ctx, l.bucket, folder) })
				}
			}
		}
	}
	return Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(checks), func(i int) error { return checks[i]() })
}

// addEnclosingTableLogs adds to l.lakeLogCandidates the log folders that would exist if the listed path were inside a
// table. The listing itself can't see these logs if the path is, for example, table/year=2026, table/part-*.parquet or
// Iceberg's table/data.
func (l *objectLister) addEnclosingTableLogs() {
	prefix := l.url.Key
	if hasGlobMeta(prefix) {
		prefix = parseKeyPatterns(prefix)[0].literalPrefix()
	} else if !l.isSingleObject {
		prefix = newFolderKeyPattern(prefix).literalPrefix()
	}

	// The table's root would be the nearest folder that is not a partition such as year=2026.
	listed := l.url.WithKey("") + "/" + prefix
	table := location.Dir(listed)
	for table != location.Dir(table) && strings.Contains(location.Base(table), "=") {
		table = location.Dir(table)
	}

	for _, lake := range lakeFormats {
		log := location.Join(table, lake.logFolder)
		if location.Base(table) == lake.dataFolder {
			log = location.Join(location.Dir(table), lake.logFolder)
		}
		l.lakeLogCandidates[log] = l.lakeLogCandidates[log] || !strings.HasPrefix(log, listed)
	}
}

// checkNotRemoteTable returns an InputError if a folder in a bucket is a table of this format. It returns nil if it
// lacks permission to list the log.
func (l lakeFormat) checkNotRemoteTable(ctx context.Context, b bucket.Bucket, folder string) error {
	log := location.Parse(location.Join(folder, l.logFolder)).Key + "/"
	name := regexp.MustCompile(l.logFilePattern)
	for o, err := range b.List(ctx, log, "", true) {
		switch {
		case errors.Is(err, bucket.ErrUnavailable):
			return err
		case err == nil && name.MatchString(strings.TrimPrefix(o.Key, log)):
			return l.readAsFilesError(folder)
		}
	}
	return nil
}

// DetectLakeFormat returns the format of the table in a folder, or the unspecified format if there is no table. To
// save requests, it assumes that a URL is not a table if it is a pattern or has the extension of a data file.
func DetectLakeFormat(ctx context.Context, in *dataroots.Roots, folder string) (pb.Format, error) {
	isFiles := hasGlobMeta(folder) || FormatByExtension(folder) != pb.Format_FORMAT_UNSPECIFIED
	if location.Parse(folder).IsWeb() || location.IsURL(folder) && isFiles {
		return pb.Format_FORMAT_UNSPECIFIED, nil
	}

	found := make([]pb.Format, len(lakeFormats))
	err := Options{Threads: len(found)}.runInParallel(ctx, len(found), func(i int) error {
		l := lakeFormats[i]
		if l.format == pb.Format_FORMAT_UNSPECIFIED {
			return nil
		}
		isTable, err := l.isTableFolder(ctx, in, folder)
		if isTable {
			found[i] = l.format
		}
		return err
	})
	return cmp.Or(found...), err
}

// WrapTableAccessError converts err to an InputError if another worker may be able to read the table. It returns other
// errors unchanged.
func WrapTableAccessError(err error) error {
	switch {
	case isOutsideDataRoots(err):
		return &InputError{err, OutsideDataRoots}
	case AsRequestFailure(err) == nil && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission)):
		return InputErrorf("%w", err)
	}
	return err
}

// NotATableError returns the error for a path that a job wrongly treats as a table. If the path can't be read, the
// error explains why. Otherwise it wraps the argument otherwise.
func NotATableError(in *dataroots.Roots, path string, otherwise error) error {
	err := in.CheckPath(path)
	if !location.IsURL(path) {
		_, err = in.Stat(path)
	}
	if err != nil {
		return unreadablePathError(path, err)
	}
	return &InputError{otherwise, NoMatchingFiles}
}

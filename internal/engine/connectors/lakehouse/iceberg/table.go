// Package iceberg reads Apache Iceberg tables of versions 1 to 3, and appends to them through a REST catalog. It
// decides which files and rows belong to a snapshot, and leaves reading the data files to package source.
//
// A table is a tree of immutable files. Its metadata file (metadata.go) lists snapshots, each snapshot has a list of
// manifests (manifests.go), and each manifest lists data files or delete files. The current metadata file is named by a
// catalog (catalog.go), or else by the file version-hint.text in the table's folder.
//
// The package reads and writes manifests with an Avro library. The library iceberg-go is used only in tests, because
// merely importing its root package adds 4 to 7 ms to every start of the binary.
package iceberg

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxMetadataFileBytes limits a metadata file, a manifest list and a manifest.
	maxMetadataFileBytes = 256 << 20
	// maxVersionHintLag is the maximum number of versions by which version-hint.text may lag behind.
	maxVersionHintLag = 1000
	// metadataFolder is the name of the folder that holds all files except the data files.
	metadataFolder = "metadata"
	// metadataSuffix ends the name of a metadata file. Old writers append .gz to it.
	metadataSuffix = ".metadata.json"
	// useSparkAdvice is the advice for a table that exceeds a limit.
	useSparkAdvice = "read the table with Spark"
)

// table implements reading for all Iceberg tables, whether their current metadata comes from a folder, a file or a
// catalog.
type table struct {
	storage        lake.Storage
	extraFolders   []string // see lake.ResolveConfinedPath
	loadMetadata   func(context.Context) (*tableMetadata, error)
	cachedMetadata atomic.Pointer[tableMetadata] // the metadata from the last call of Snapshot
}

// Open returns the table at an absolute path. The path is either a folder that has metadata/version-hint.text, or
// one of the table's metadata files. The table's other files may also be in the extra folders. Open does no I/O.
func Open(storage lake.Storage, folderOrMetadataFile string, extraFolders ...string) lake.Table {
	path := location.Clean(folderOrMetadataFile)
	return &table{storage: storage, extraFolders: extraFolders, loadMetadata: func(ctx context.Context) (*tableMetadata, error) {
		if isMetadataFile(path) {
			return loadMetadataFile(ctx, storage, path)
		}
		return loadFromVersionHint(ctx, storage, path)
	}}
}

// isMetadataFile reports whether a path has the name of a table's metadata file.
func isMetadataFile(path string) bool {
	return strings.HasSuffix(strings.TrimSuffix(path, ".gz"), metadataSuffix)
}

// Snapshot implements lake.Table.
func (t *table) Snapshot(ctx context.Context, at lake.SnapshotSelector) (*lake.Snapshot, error) {
	m, err := t.loadMetadata(ctx)
	if err != nil {
		return nil, err
	}
	t.cachedMetadata.Store(m)
	return m.snapshotAt(at)
}

// Files implements lake.Table.
func (t *table) Files(ctx context.Context, s *lake.Snapshot) iter.Seq2[*lake.DataFile, error] {
	return t.AppendedFiles(ctx, noSnapshotID, s, nil)
}

// AppendedFiles implements lake.Table. If the argument after is noSnapshotID, the table used to be empty, so all rows
// are new.
func (t *table) AppendedFiles(
	ctx context.Context, after int64, s *lake.Snapshot, skip func(lake.RowChangingCommit),
) iter.Seq2[*lake.DataFile, error] {
	return func(yield func(*lake.DataFile, error) bool) {
		l, err := t.listerForSnapshot(ctx, s)
		if err != nil {
			yield(nil, err)
			return
		}

		if after == noSnapshotID {
			err = l.yieldSnapshotFiles(ctx, s.Version, yield)
		} else {
			err = l.yieldAppendedFiles(ctx, after, s.Version, skip, yield)
		}
		if err != nil && err != errIterationStopped {
			yield(nil, err)
		}
	}
}

// listerForSnapshot prepares to list a snapshot's files. It makes sure that the loaded metadata contains the snapshot.
func (t *table) listerForSnapshot(ctx context.Context, s *lake.Snapshot) (_ *fileLister, err error) {
	m := t.cachedMetadata.Load()
	if m == nil || m.tableID() != s.TableID || m.snapshotsByID[s.Version] == nil {
		if m, err = t.loadMetadata(ctx); err != nil {
			return nil, err
		}
	}
	if m.tableID() != s.TableID {
		return nil, m.tableReplacedError()
	}
	return newFileLister(manifestReader{m, t.storage, t.extraFolders}, s.Columns), nil
}

// loadMetadataFile reads a metadata file. The table's folder is derived from the file's path, and the location in the
// file is not trusted. Otherwise a table with the location / could refer to any file.
func loadMetadataFile(ctx context.Context, storage lake.Storage, path string) (*tableMetadata, error) {
	if location.Base(location.Dir(path)) != metadataFolder {
		return nil, processor.Fatal("%s is outside its Iceberg table: name a file in the table's folder %s/", path, metadataFolder)
	}

	content, err := readFile(ctx, storage, path)
	if err != nil {
		return nil, err
	}
	m, err := parseMetadata(path, content)
	if err != nil {
		return nil, err
	}

	m.tableFolder = location.Dir(location.Dir(path))
	m.tableName = m.tableFolder
	return m, nil
}

// loadFromVersionHint reads the metadata file that version-hint.text names.
func loadFromVersionHint(ctx context.Context, storage lake.Storage, folder string) (*tableMetadata, error) {
	metadataPath := location.Join(folder, metadataFolder)
	hintPath := location.Join(metadataPath, "version-hint.text")
	content, err := readFile(ctx, storage, hintPath)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, missingVersionHintError(ctx, storage, folder)
	} else if err != nil {
		return nil, err
	}

	hint := strings.TrimSpace(string(content))
	if hint == "" || len(hint) > maxPathBytes || strings.ContainsAny(hint, "/\\\x00") {
		return nil, corruptFileError(hintPath, errors.New("it holds neither a version nor a file's name"))
	}
	path, err := findHintedMetadataFile(ctx, storage, metadataPath, hint)
	if err != nil {
		return nil, err
	} else if path == "" {
		return nil, corruptFileError(hintPath, fmt.Errorf("there is no metadata file for its version %q", hint))
	}

	// Look for newer versions than the hint names. A writer commits by creating the next file, and may crash
	// before it updates the hint.
	if version, err := strconv.ParseUint(hint, 10, 32); err == nil {
		for lag := uint64(1); ; lag++ {
			next, err := findFirstExistingFile(ctx, storage, metadataPath, metadataFileNames(strconv.FormatUint(version+lag, 10)))
			if err != nil {
				return nil, err
			} else if next == "" {
				break
			} else if lag > maxVersionHintLag {
				return nil, limitExceededError(hintPath, lake.LimitErrorf("it is more than %d versions behind", maxVersionHintLag), "correct it, or name a metadata file")
			}
			path = next
		}
	}

	m, err := loadMetadataFile(ctx, storage, path)
	if err != nil {
		return nil, err
	}
	m.hintedMetadataPath = path
	return m, nil
}

// findHintedMetadataFile returns the metadata file that a version hint refers to, or "" if there is none. Spark writes
// a number as the hint, and other writers write a file name.
func findHintedMetadataFile(ctx context.Context, storage lake.Storage, folder, hint string) (string, error) {
	if isMetadataFile(hint) {
		return findFirstExistingFile(ctx, storage, folder, []string{hint})
	}
	return findFirstExistingFile(ctx, storage, folder, append(metadataFileNames(hint), hint+metadataSuffix, hint+".gz"+metadataSuffix))
}

func metadataFileNames(version string) []string {
	return []string{"v" + version + metadataSuffix, "v" + version + ".gz" + metadataSuffix, "v" + version + metadataSuffix + ".gz"}
}

func findFirstExistingFile(ctx context.Context, storage lake.Storage, folder string, names []string) (string, error) {
	for _, name := range names {
		path := location.Join(folder, name)
		if file, err := storage.Open(ctx, path); err == nil {
			return path, file.Close()
		} else if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	return "", nil
}

// missingVersionHintError returns the error for a folder without version-hint.text. It doesn't fall back to the newest
// metadata file, because that file may belong to a failed commit.
func missingVersionHintError(ctx context.Context, storage lake.Storage, folder string) error {
	for entry, err := range storage.List(ctx, location.Join(folder, metadataFolder), "") {
		if err != nil {
			return err
		}
		if isMetadataFile(entry.Name) {
			return processor.Fatal("%s is an Iceberg table without metadata/version-hint.text, so only its catalog knows the current snapshot: "+
				"name it as iceberg://HOST/NAMESPACE/TABLE, or name a metadata file, as in %[1]s/metadata/NAME%s", folder, metadataSuffix)
		}
	}
	return tableNotFoundError(folder + ": is no Iceberg table")
}

// tableNotFoundError is an error that matches fs.ErrNotExist.
type tableNotFoundError string

func (e tableNotFoundError) Error() string { return string(e) }
func (tableNotFoundError) Unwrap() error   { return fs.ErrNotExist }

func readFile(ctx context.Context, storage lake.Storage, path string) ([]byte, error) {
	file, err := storage.Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if file.Size() > maxMetadataFileBytes {
		return nil, limitExceededError(path, lake.LimitErrorf("it has more than %d MiB", maxMetadataFileBytes>>20), useSparkAdvice)
	}
	content := make([]byte, file.Size())
	_, err = io.ReadFull(io.NewSectionReader(file, 0, file.Size()), content)
	return content, err
}

// corruptFileError returns the error for a file that breaks the specification. The reason may quote the file.
func corruptFileError(path string, reason error) error {
	return processor.Fatal("%s, a file of an Iceberg table, is damaged: %.300s", path, strings.ToValidUTF8(reason.Error(), "?"))
}

// limitExceededError returns the error for a file that exceeds a lake.LimitError.
func limitExceededError(path string, limit error, remedy string) error {
	return processor.Fatal("%s, a file of an Iceberg table, %v: %s", path, limit, remedy)
}

// decodeWithRecover runs a function that decodes a file with a third-party library. It reports a panic as a damaged
// file, because a file's content must not crash the process.
func decodeWithRecover(path string, decoder func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = corruptFileError(path, fmt.Errorf("%v", r))
		}
	}()
	err = decoder()
	if limit, is := errors.AsType[lake.LimitError](err); is {
		return limitExceededError(path, limit, useSparkAdvice)
	} else if err != nil {
		return corruptFileError(path, err)
	}
	return nil
}

// Package iceberg reads Apache Iceberg tables of versions 1 to 3, and appends to them through a REST catalog.
// It decides which files and rows belong to a snapshot, and reads no data file.
//
// It reads and writes manifests with an Avro library. The library iceberg-go is used only in tests, because merely
// importing its root package adds 4 to 7 ms to every start of the binary.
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
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxFileBytes limits a metadata file, a manifest list and a manifest.
	maxFileBytes = 256 << 20
	// maxHintLag is the maximum number of versions by which version-hint.text may lag behind.
	maxHintLag = 1000
	// metadataFolder is the name of the folder that holds all files except the data files.
	metadataFolder = "metadata"
	// metadataSuffix ends the name of a metadata file. Old writers append .gz to it.
	metadataSuffix = ".metadata.json"
	// readWithSpark is the advice for a table that exceeds a limit.
	readWithSpark = "read the table with Spark"
)

// table implements reading for all Iceberg tables, whether their current metadata comes from a folder, a file or a
// catalog.
type table struct {
	storage lake.Storage
	places  []string // see lake.Within
	load    func(context.Context) (*metadata, error)
	loaded  atomic.Pointer[metadata] // the metadata from the last call of Snapshot
}

// Open returns the table at an absolute path. The path is either a folder that has metadata/version-hint.text, or
// one of the table's metadata files. The table's other files may also be in the given places. Open does no I/O.
func Open(storage lake.Storage, folderOrMetadataFile string, places ...string) lake.Table {
	path := location.Clean(folderOrMetadataFile)
	return &table{storage: storage, places: places, load: func(ctx context.Context) (*metadata, error) {
		if isMetadataFile(path) {
			return loadFile(ctx, storage, path)
		}
		return loadFolder(ctx, storage, path)
	}}
}

// isMetadataFile reports whether a path has the name of a table's metadata file.
func isMetadataFile(path string) bool {
	return strings.HasSuffix(strings.TrimSuffix(path, ".gz"), metadataSuffix)
}

// Snapshot implements lake.Table.
func (t *table) Snapshot(ctx context.Context, at lake.At) (*lake.Snapshot, error) {
	m, err := t.load(ctx)
	if err != nil {
		return nil, err
	}
	t.loaded.Store(m)
	return m.snapshotAt(at)
}

// Files implements lake.Table.
func (t *table) Files(ctx context.Context, s *lake.Snapshot) iter.Seq2[*lake.File, error] {
	return t.Appended(ctx, noSnapshot, s, nil)
}

// Appended implements lake.Table. If the argument after is noSnapshot, the table used to be empty, so all rows are
// new.
func (t *table) Appended(ctx context.Context, after int64, s *lake.Snapshot, skip func(lake.ChangedRows)) iter.Seq2[*lake.File, error] {
	return func(yield func(*lake.File, error) bool) {
		l, err := t.listing(ctx, s)
		if err != nil {
			yield(nil, err)
			return
		}
		if after == noSnapshot {
			err = l.all(ctx, s.Version, yield)
		} else {
			err = l.appended(ctx, after, s.Version, skip, yield)
		}
		if err != nil && err != errStopped {
			yield(nil, err)
		}
	}
}

// listing prepares to list a snapshot's files. It makes sure that the loaded metadata contains the snapshot.
func (t *table) listing(ctx context.Context, s *lake.Snapshot) (_ *listing, err error) {
	m := t.loaded.Load()
	if m == nil || m.id() != s.ID || m.byID[s.Version] == nil {
		if m, err = t.load(ctx); err != nil {
			return nil, err
		}
	}
	if m.id() != s.ID {
		return nil, m.replaced()
	}
	return newListing(reader{m, t.storage, t.places}, s.Columns), nil
}

// loadFile reads a metadata file. The table's folder is derived from the file's path, and the location in the file
// is not trusted. Otherwise a table with the location / could refer to any file.
func loadFile(ctx context.Context, storage lake.Storage, path string) (*metadata, error) {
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
	m.folder = location.Dir(location.Dir(path))
	m.name = m.folder
	return m, nil
}

// loadFolder reads the metadata file that version-hint.text names.
func loadFolder(ctx context.Context, storage lake.Storage, folder string) (*metadata, error) {
	in := location.Join(folder, metadataFolder)
	hintPath := location.Join(in, "version-hint.text")
	content, err := readFile(ctx, storage, hintPath)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, explainMissingHint(ctx, storage, folder)
	} else if err != nil {
		return nil, err
	}
	hint := strings.TrimSpace(string(content))
	if hint == "" || len(hint) > maxPathBytes || strings.ContainsAny(hint, "/\\\x00") {
		return nil, damaged(hintPath, errors.New("it holds neither a version nor a file's name"))
	}
	path, err := findVersion(ctx, storage, in, hint)
	if err != nil {
		return nil, err
	} else if path == "" {
		return nil, damaged(hintPath, fmt.Errorf("there is no metadata file for its version %q", hint))
	}
	// Look for newer versions than the hint names. A writer commits by creating the next file, and may crash
	// before it updates the hint.
	if version, err := strconv.ParseUint(hint, 10, 32); err == nil {
		for lag := uint64(1); ; lag++ {
			next, err := firstExisting(ctx, storage, in, numberedNames(strconv.FormatUint(version+lag, 10)))
			if err != nil {
				return nil, err
			} else if next == "" {
				break
			} else if lag > maxHintLag {
				return nil, overLimit(hintPath, lake.Limitf("it is more than %d versions behind", maxHintLag), "correct it, or name a metadata file")
			}
			path = next
		}
	}
	m, err := loadFile(ctx, storage, path)
	if err == nil {
		m.hinted = path
	}
	return m, err
}

// findVersion returns the metadata file that a version hint refers to, or "" if there is none. Spark writes a
// number as the hint, and other writers write a file name.
func findVersion(ctx context.Context, storage lake.Storage, folder, hint string) (string, error) {
	if isMetadataFile(hint) {
		return firstExisting(ctx, storage, folder, []string{hint})
	}
	return firstExisting(ctx, storage, folder, append(numberedNames(hint), hint+metadataSuffix, hint+".gz"+metadataSuffix))
}

func numberedNames(version string) []string {
	return []string{"v" + version + metadataSuffix, "v" + version + ".gz" + metadataSuffix, "v" + version + metadataSuffix + ".gz"}
}

func firstExisting(ctx context.Context, storage lake.Storage, folder string, names []string) (string, error) {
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

// explainMissingHint returns the error for a folder without version-hint.text. It doesn't fall back to the newest
// metadata file, because that file may belong to a failed commit.
func explainMissingHint(ctx context.Context, storage lake.Storage, folder string) error {
	for entry, err := range storage.List(ctx, location.Join(folder, metadataFolder), "") {
		if err != nil {
			return err
		}
		if isMetadataFile(entry.Name) {
			return processor.Fatal("%s is an Iceberg table without metadata/version-hint.text, so only its catalog knows the current snapshot: "+
				"name it as iceberg://HOST/NAMESPACE/TABLE, or name a metadata file, as in %[1]s/metadata/NAME%s", folder, metadataSuffix)
		}
	}
	return noTable(folder + ": is no Iceberg table")
}

// noTable is an error that matches fs.ErrNotExist.
type noTable string

func (e noTable) Error() string { return string(e) }
func (noTable) Unwrap() error   { return fs.ErrNotExist }

func readFile(ctx context.Context, storage lake.Storage, path string) ([]byte, error) {
	file, err := storage.Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if file.Size() > maxFileBytes {
		return nil, overLimit(path, lake.Limitf("it has more than %d MiB", maxFileBytes>>20), readWithSpark)
	}
	content := make([]byte, file.Size())
	_, err = io.ReadFull(io.NewSectionReader(file, 0, file.Size()), content)
	return content, err
}

// damaged returns the error for a file that breaks the specification. The reason may quote the file.
func damaged(path string, reason error) error {
	return processor.Fatal("%s, a file of an Iceberg table, is damaged: %.300s", path, strings.ToValidUTF8(reason.Error(), "?"))
}

// overLimit returns the error for a file that exceeds a lake.Limit.
func overLimit(path string, limit error, remedy string) error {
	return processor.Fatal("%s, a file of an Iceberg table, %v: %s", path, limit, remedy)
}

// decode runs a function that decodes a file with a third-party library. It reports a panic as a damaged file,
// because a file's content must not crash the process.
func decode(path string, decoder func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = damaged(path, fmt.Errorf("%v", r))
		}
	}()
	err = decoder()
	if limit, is := errors.AsType[lake.Limit](err); is {
		return overLimit(path, limit, readWithSpark)
	} else if err != nil {
		return damaged(path, err)
	}
	return nil
}

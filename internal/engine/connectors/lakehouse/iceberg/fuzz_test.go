package iceberg

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"maps"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/avro/ocf"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// rewriteUncompressed rewrites a file without compression, so that changing one byte changes just one value.
func rewriteUncompressed(path string, content []byte) []byte {
	if !strings.HasSuffix(path, ".avro") {
		return must.Get(gunzipIfCompressed(content))
	}
	in := must.Get(ocf.NewReader(bytes.NewReader(content)))
	header := maps.Clone(in.Metadata())
	maps.DeleteFunc(header, func(key string, _ []byte) bool { return strings.HasPrefix(key, "avro.") })
	var plain bytes.Buffer
	out := must.Get(ocf.NewWriter(&plain, in.Schema(), ocf.WithSchema(string(in.Metadata()["avro.schema"])), ocf.WithMetadata(header)))
	for {
		var record any
		if err := in.Decode(&record); err == io.EOF {
			must.Do(out.Close())
			return plain.Bytes()
		}
		must.Do(out.Encode(record))
	}
}

// FuzzTable splices bytes into one file of a table. The table must then either be readable or fail with a fatal
// error, and must refer to no file outside its folder.
func FuzzTable(f *testing.F) {
	type target struct {
		table memoryStorage
		path  string
	}
	var targets []target
	for _, name := range sparkTables {
		table := sparkTable(name)
		for _, path := range slices.Sorted(maps.Keys(table)) {
			if strings.HasPrefix(path, "/t/metadata/") || strings.Contains(path, "-deletes.") {
				table[path] = rewriteUncompressed(path, table[path])
				f.Add(uint8(len(targets)), uint16(len(targets)*7), uint8(3), []byte("../"))
				targets = append(targets, target{table, path})
			}
		}
	}
	f.Fuzz(func(t *testing.T, which uint8, fromEnd uint16, cut uint8, insert []byte) {
		target := targets[int(which)%len(targets)]
		table, content := maps.Clone(target.table), target.table[target.path]
		at := len(content) - int(fromEnd)%(len(content)+1)
		table[target.path] = slices.Concat(content[:at], insert, content[min(at+int(cut), len(content)):])
		for _, err := range readAll(t, table) {
			if _, isFinal := errors.AsType[*processor.Failure](err); err != nil && !isFinal && !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("a retry would repeat the error %v", err)
			}
		}
	})
}

// readAll lists a table's files with both Files and AppendedFiles, reads the files' deletes, and returns the errors.
func readAll(t *testing.T, storage memoryStorage) []error {
	opened := Open(storage, "/t")
	s, err := opened.Snapshot(t.Context(), lake.SnapshotSelector{})
	if err != nil {
		return []error{err}
	}
	files, err := collectFiles(opened.Files(t.Context(), s))
	errs := []error{err}
	if snapshots := opened.(*table).cachedMetadata.Load().Snapshots; len(snapshots) > 0 {
		appended, err := appendedAfter(t.Context(), opened, snapshots[0].ID, s)
		files, errs = append(files, appended...), append(errs, err)
	}
	for _, f := range files {
		paths := []string{f.Path}
		for _, d := range f.Deletes {
			_, err := ReadDeletedRows(t.Context(), storage, d)
			paths, errs = append(paths, d.Path), append(errs, err)
		}
		for _, path := range paths {
			if !strings.HasPrefix(path, "/t/") || slices.Contains(strings.Split(path, "/"), "..") {
				t.Errorf("the table names %q", path)
			}
		}
	}
	return errs
}

// Each byte in turn is replaced by the number 2^31-1, which a reader must not trust as a size.
func TestDeletes_CorruptSizesDoNotExhaustMemory(t *testing.T) {
	longtest.Skip(t)
	storage := sparkTable("positions")
	files := must.Get(listCurrentFiles(t.Context(), Open(storage, "/t")))
	var d lake.DeletedRowsRef // find the largest delete file, because it has dictionaries
	for _, f := range files {
		for _, other := range f.Deletes {
			if len(storage[other.Path]) > len(storage[d.Path]) {
				d = other
			}
		}
	}
	content := storage[d.Path]
	footerAt := len(content) - 8 - int(binary.LittleEndian.Uint32(content[len(content)-8:]))
	for at := range len(content) - 8 {
		changed := slices.Concat(content[:at], []byte("\xfe\xff\xff\xff\x0f"), content[at+1:])
		if at >= footerAt {
			binary.LittleEndian.PutUint32(changed[len(changed)-8:], uint32(len(changed)-8-footerAt))
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		// Ignore the result. The change may cause an error, or may be harmless.
		_, _ = ReadDeletedRows(t.Context(), memoryStorage{d.Path: changed}, d)
		if runtime.ReadMemStats(&after); after.TotalAlloc-before.TotalAlloc > 1<<30 {
			t.Fatalf("a large number at byte %d takes %d bytes", at, after.TotalAlloc-before.TotalAlloc)
		}
	}
}

package iceberg

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"iter"
	"os"
	"path"
	"strings"
	"testing"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/must"
)

// memoryStorage is a read-only storage. It maps each path to its content.
type memoryStorage map[string][]byte

type memoryFile struct{ *bytes.Reader }

func (memoryFile) Close() error { return nil }

func (m memoryStorage) Open(_ context.Context, path string) (lake.FileReader, error) {
	content, exists := m[path]
	if !exists {
		return nil, fmt.Errorf("%s: %w", path, fs.ErrNotExist)
	}
	return memoryFile{bytes.NewReader(content)}, nil
}

func (m memoryStorage) List(_ context.Context, folder, _ string) iter.Seq2[lake.DirEntry, error] {
	return func(yield func(lake.DirEntry, error) bool) {
		for p := range m {
			if path.Dir(p) == folder && !yield(lake.DirEntry{Name: path.Base(p)}, nil) {
				return
			}
		}
	}
}

func (memoryStorage) Create(context.Context, string, []byte) error  { return fs.ErrPermission }
func (memoryStorage) Replace(context.Context, string, []byte) error { return fs.ErrPermission }
func (memoryStorage) CheckAccount(string) error                     { return nil }

func wantError(t testing.TB, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got the error %v, want one with %q", err, text)
	}
}

// sparkTable returns a storage with one of the tables that scripts/iceberg-tables has made. The table is in the
// folder /t.
func sparkTable(name string) memoryStorage {
	m, files := memoryStorage{}, os.DirFS("testdata/"+name)
	must.Do(fs.WalkDir(files, ".", func(p string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			m["/t/"+p], err = fs.ReadFile(files, p)
		}
		return err
	}))
	return m
}

func collectFiles(files iter.Seq2[*lake.DataFile, error]) (list []*lake.DataFile, _ error) {
	for f, err := range files {
		if err != nil {
			return nil, err
		}
		list = append(list, f)
	}
	return list, nil
}

// appendedAfter collects the files that lake.Table.AppendedFiles yields. A commit that changes rows is an error.
func appendedAfter(ctx context.Context, table lake.Table, after int64, s *lake.Snapshot) ([]*lake.DataFile, error) {
	var changed error
	files, err := collectFiles(table.AppendedFiles(ctx, after, s, func(c lake.RowChangingCommit) { changed = cmp.Or[error](changed, processor.Fatal("%s", c.Description)) }))
	return files, cmp.Or(err, changed)
}

// listCurrentFiles returns the files of a table's current snapshot.
func listCurrentFiles(ctx context.Context, table lake.Table) ([]*lake.DataFile, error) {
	s, err := table.Snapshot(ctx, lake.SnapshotSelector{})
	if err != nil {
		return nil, err
	}
	return collectFiles(table.Files(ctx, s))
}

// tableBuilder is a test table in /t that is written with iceberg-go. It covers cases that no available engine
// produces. Partition spec 0 has no fields, and spec 1 partitions by the column p. Snapshot n has the sequence number
// n, and was committed n seconds after 1970.
type tableBuilder struct {
	memoryStorage
	metadataJSON jsonObject
	schema       *ice.Schema
	specs        []ice.PartitionSpec
	snapshots    []snapshot
	manifests    []ice.ManifestFile
}

func newTableBuilder(more ...ice.NestedField) *tableBuilder {
	m := &tableBuilder{memoryStorage: memoryStorage{"/t/metadata/version-hint.text": []byte("1\n")}}
	m.schema = ice.NewSchema(0, append([]ice.NestedField{{ID: 1, Name: "p", Type: ice.Int32Type{}}}, more...)...)
	byP := ice.PartitionField{SourceIDs: []int{1}, FieldID: 1000, Name: "p", Transform: ice.IdentityTransform{}}
	m.specs = []ice.PartitionSpec{ice.NewPartitionSpecID(0), ice.NewPartitionSpecID(1, byP)}
	m.metadataJSON = jsonObject{"format-version": 2, "table-uuid": "u", "location": "s3a://old/t", "schemas": []any{m.schema}, "partition-specs": m.specs}
	return m
}

// unpartitioned is the partition of a file in spec 0.
const unpartitioned = -1

// newFile starts the description of a file. The extension of the name determines the format.
func (m *tableBuilder) newFile(content ice.ManifestEntryContent, name string, p int32) *ice.DataFileBuilder {
	spec, values := m.specs[1], map[int]any{1000: p}
	if p == unpartitioned {
		spec, values = m.specs[0], nil
	}
	format := must.Get(ice.FileFormatFromString(path.Ext(name)[1:]))
	if !strings.Contains(name, "/") {
		name = "s3a://old/t/data/" + name
	}
	return must.Get(ice.NewDataFileBuilder(spec, content, name, format, values, nil, nil, 10, 100))
}

func (m *tableBuilder) newDataFile(name string, p int32) *ice.DataFileBuilder {
	return m.newFile(ice.EntryContentData, name, p)
}

// commitManifests adds a snapshot with one new manifest for each list of files.
func (m *tableBuilder) commitManifests(operation string, lists ...[]*ice.DataFileBuilder) *tableBuilder {
	id := int64(len(m.snapshots) + 1)
	for i, files := range lists {
		var content bytes.Buffer
		first := files[0].Build()
		kind := ice.ManifestContent(min(first.ContentType(), 1))
		w := must.Get(ice.NewManifestWriter(3, &content, m.specs[first.SpecID()], m.schema, id, ice.WithManifestWriterContent(kind)))
		for _, f := range files {
			must.Do(w.Add(ice.NewManifestEntry(ice.EntryStatusADDED, &id, nil, nil, f.Build())))
		}
		name := fmt.Sprintf("/t/metadata/m%d-%d.avro", id, i)
		m.manifests = append(m.manifests, must.Get(w.ToManifestFile("s3a://old"+name, 1)))
		m.memoryStorage[name] = content.Bytes()
	}
	var list bytes.Buffer
	must.Do(ice.WriteManifestList(3, &list, id, nil, &id, 0, m.manifests))
	name := fmt.Sprintf("/t/metadata/snap-%d.avro", id)
	m.memoryStorage[name], m.manifests = list.Bytes(), must.Get(ice.ReadManifestList(bytes.NewReader(list.Bytes())))
	s := snapshot{ID: id, SequenceNumber: id, TimestampMillis: id * 1000, ManifestListPath: "s3a://old" + name, Summary: map[string]string{"operation": operation}}
	if id > 1 {
		s.ParentID = new(id - 1)
	}
	m.snapshots = append(m.snapshots, s)
	m.metadataJSON["current-snapshot-id"] = id
	return m
}

// commitFiles commits files, each in a manifest of its own.
func (m *tableBuilder) commitFiles(operation string, files ...*ice.DataFileBuilder) *tableBuilder {
	var lists [][]*ice.DataFileBuilder
	for i := range files {
		lists = append(lists, files[i:i+1])
	}
	return m.commitManifests(operation, lists...)
}

func (m *tableBuilder) open() lake.Table {
	m.metadataJSON["snapshots"] = m.snapshots
	m.memoryStorage["/t/metadata/v1.metadata.json"] = must.Get(json.Marshal(m.metadataJSON))
	return Open(m.memoryStorage, "/t")
}

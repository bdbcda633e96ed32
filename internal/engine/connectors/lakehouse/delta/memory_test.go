package delta

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"maps"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	folder = "/lake/t"
	log    = folder + "/_delta_log/"
)

// memoryStorage is an in-memory lake.Storage that counts its requests. A test can intercept its writes.
type memoryStorage struct {
	lock                 sync.Mutex
	files                map[string][]byte
	modified             map[string]time.Time
	openCount, listCount int
	// interceptCreate, if set, intercepts each Create. It gets the real Create as an argument.
	interceptCreate func(path string, create func() error) error
}

// storageWithCommits returns a storage with a table. Each argument is a commit.
func storageWithCommits(commits ...string) *memoryStorage {
	m := &memoryStorage{files: map[string][]byte{}, modified: map[string]time.Time{}}
	for version, content := range commits {
		m.files[log+commitFileName(int64(version))] = []byte(content)
	}
	return m
}

func (m *memoryStorage) List(_ context.Context, folder, after string) iter.Seq2[lake.DirEntry, error] {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.listCount++
	files := maps.Clone(m.files)
	return func(yield func(lake.DirEntry, error) bool) {
		for name, content := range files {
			entry := lake.DirEntry{Name: path.Base(name), SizeBytes: int64(len(content)), ModifiedAt: m.modified[name]}
			if path.Dir(name) == folder && entry.Name > after && !yield(entry, nil) {
				return
			}
		}
	}
}

type memoryFile struct{ *bytes.Reader }

func (memoryFile) Close() error { return nil }

func (m *memoryStorage) Open(_ context.Context, path string) (lake.FileReader, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.openCount++
	if !strings.HasPrefix(path, folder+"/") || strings.Contains(path, "/../") {
		panic("a file outside the table is opened: " + path)
	} else if content, ok := m.files[path]; ok {
		return memoryFile{bytes.NewReader(content)}, nil
	}
	return nil, fs.ErrNotExist
}

func (m *memoryStorage) Create(_ context.Context, path string, content []byte) error {
	create := func() error {
		m.lock.Lock()
		defer m.lock.Unlock()
		if m.files[path] != nil {
			return fs.ErrExist
		}
		m.files[path] = content
		return nil
	}
	if m.interceptCreate != nil {
		return m.interceptCreate(path, create)
	}
	return create()
}

func (*memoryStorage) CheckAccount(string) error { return nil }

func (m *memoryStorage) Replace(_ context.Context, path string, content []byte) error {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.files[path] = content
	return nil
}

// removeLogBefore removes the commits and checkpoints before a version, as other writers do.
func (m *memoryStorage) removeLogBefore(version int64) {
	maps.DeleteFunc(m.files, func(path string, _ []byte) bool { return path < fmt.Sprintf("%s%020d", log, version) })
}

const plainProtocol = `{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}`

func withFeatures(reader, writer string) string {
	return `{"protocol":{"minReaderVersion":3,"minWriterVersion":7,"readerFeatures":[` + reader + `],"writerFeatures":[` + writer + `]}}`
}

// fieldJSON returns the JSON for one column of a schema. The column's type and the members of its metadata are given
// as JSON.
func fieldJSON(name, of, notes string) string {
	return fmt.Sprintf(`{"name":%q,"type":%s,"nullable":true,"metadata":{%s}}`, name, of, notes)
}

// metadataJSON returns a table's metadata action. The table has a string partition column p, a long column id, and
// any further columns that are given.
func metadataJSON(settings string, more ...string) string {
	return customMetadataJSON(`"p"`, settings, append([]string{fieldJSON("id", `"long"`, ""), fieldJSON("p", `"string"`, "")}, more...)...)
}

func customMetadataJSON(partitionBy, settings string, fields ...string) string {
	return fmt.Sprintf(`{"metaData":{"id":"one","format":{"provider":"parquet"},"schemaString":%q,"partitionColumns":[%s],"configuration":{%s}}}`,
		`{"type":"struct","fields":[`+strings.Join(fields, ",")+`]}`, partitionBy, settings)
}

var createTableJSON = plainProtocol + metadataJSON("")

// addJSON returns the action that adds a file. The file's partition is the first letter of its name.
func addJSON(name string) string {
	return fmt.Sprintf(`{"add":{"path":%q,"partitionValues":{"p":%q},"size":1,"modificationTime":0,"dataChange":true}}`, name, name[:1])
}

func removeJSON(name string) string {
	return fmt.Sprintf(`{"remove":{"path":%q,"deletionTimestamp":%d,"dataChange":true}}`, name, time.Now().UnixMilli())
}

// asCompaction marks actions as those of a compaction.
func asCompaction(actions string) string {
	return strings.ReplaceAll(actions, `"dataChange":true`, `"dataChange":false`)
}

// withJSONMembers inserts more JSON members into an add or remove action.
func withJSONMembers(action, members string) string {
	return strings.TrimSuffix(action, "}}") + "," + members + "}}"
}

func collectFiles(files iter.Seq2[*lake.DataFile, error]) (all []*lake.DataFile, _ error) {
	for file, err := range files {
		if err != nil {
			return nil, err
		}
		all = append(all, file)
	}
	return all, nil
}

// appendedAfter collects the files that lake.Table.AppendedFiles yields. A commit that changes rows is an error.
func appendedAfter(ctx context.Context, table lake.Table, after int64, s *lake.Snapshot) ([]*lake.DataFile, error) {
	var changed error
	files, err := collectFiles(table.AppendedFiles(ctx, after, s, func(c lake.RowChangingCommit) { changed = cmp.Or[error](changed, processor.Fatal("%s", c.Description)) }))
	return files, cmp.Or(err, changed)
}

// filesAt lists a table as a new reader does.
func filesAt(t testing.TB, m *memoryStorage, at lake.SnapshotSelector) ([]*lake.DataFile, error) {
	table := Open(m, folder)
	s, err := table.Snapshot(t.Context(), at)
	if err != nil {
		return nil, err
	}
	return collectFiles(table.Files(t.Context(), s))
}

// formatOutcome returns the names of the files, or the text of the error. The text starts with "refused" for a
// *processor.Failure, and with "failed" for other errors.
func formatOutcome(files []*lake.DataFile, err error) string {
	if errors.As(err, new(*processor.Failure)) && !errors.Is(err, fs.ErrNotExist) {
		return "refused: " + err.Error()
	} else if err != nil {
		return "failed: " + err.Error()
	}
	var names []string
	for _, file := range files {
		names = append(names, strings.TrimPrefix(file.Path, folder+"/"))
	}
	return strings.Join(names, " ")
}

// expectOutcome compares an outcome with the expected text. If the expected text starts with "!", the outcome must be a
// refusal that contains the rest of that text.
func expectOutcome(t *testing.T, got, want string) {
	t.Helper()
	reason, isRefusal := strings.CutPrefix(want, "!")
	if got != want && !(isRefusal && strings.HasPrefix(got, "refused: ") && strings.Contains(got, reason)) {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

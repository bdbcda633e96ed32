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

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	folder = "/lake/t"
	log    = folder + "/_delta_log/"
)

// inMemory is an in-memory lake.Storage that counts its requests. A test can intercept its writes.
type inMemory struct {
	lock         sync.Mutex
	files        map[string][]byte
	modified     map[string]time.Time
	opens, lists int
	// create, if set, intercepts each Create. It gets the real Create as an argument.
	create func(path string, create func() error) error
}

// withCommits returns a storage with a table. Each argument is a commit.
func withCommits(commits ...string) *inMemory {
	m := &inMemory{files: map[string][]byte{}, modified: map[string]time.Time{}}
	for version, content := range commits {
		m.files[log+commitName(int64(version))] = []byte(content)
	}
	return m
}

func (m *inMemory) List(_ context.Context, folder, after string) iter.Seq2[lake.Entry, error] {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.lists++
	files := maps.Clone(m.files)
	return func(yield func(lake.Entry, error) bool) {
		for name, content := range files {
			entry := lake.Entry{Name: path.Base(name), Size: int64(len(content)), Modified: m.modified[name]}
			if path.Dir(name) == folder && entry.Name > after && !yield(entry, nil) {
				return
			}
		}
	}
}

type opened struct{ *bytes.Reader }

func (opened) Close() error { return nil }

func (m *inMemory) Open(_ context.Context, path string) (lake.Opened, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.opens++
	if !strings.HasPrefix(path, folder+"/") || strings.Contains(path, "/../") {
		panic("a file outside the table is opened: " + path)
	} else if content, ok := m.files[path]; ok {
		return opened{bytes.NewReader(content)}, nil
	}
	return nil, fs.ErrNotExist
}

func (m *inMemory) Create(_ context.Context, path string, content []byte) error {
	create := func() error {
		m.lock.Lock()
		defer m.lock.Unlock()
		if m.files[path] != nil {
			return fs.ErrExist
		}
		m.files[path] = content
		return nil
	}
	if m.create != nil {
		return m.create(path, create)
	}
	return create()
}

func (m *inMemory) Replace(_ context.Context, path string, content []byte) error {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.files[path] = content
	return nil
}

// clean removes the commits and checkpoints before a version, as other writers do.
func (m *inMemory) clean(version int64) {
	maps.DeleteFunc(m.files, func(path string, _ []byte) bool { return path < fmt.Sprintf("%s%020d", log, version) })
}

const plainProtocol = `{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}`

func withFeatures(reader, writer string) string {
	return `{"protocol":{"minReaderVersion":3,"minWriterVersion":7,"readerFeatures":[` + reader + `],"writerFeatures":[` + writer + `]}}`
}

// field returns the JSON for one column of a schema. The column's type and the members of its metadata are given
// as JSON.
func field(name, of, notes string) string {
	return fmt.Sprintf(`{"name":%q,"type":%s,"nullable":true,"metadata":{%s}}`, name, of, notes)
}

// described returns a table's metadata action. The table has a string partition column p, a long column id, and
// any further columns that are given.
func described(settings string, more ...string) string {
	return metadataOf(`"p"`, settings, append([]string{field("id", `"long"`, ""), field("p", `"string"`, "")}, more...)...)
}

func metadataOf(partitionBy, settings string, fields ...string) string {
	return fmt.Sprintf(`{"metaData":{"id":"one","format":{"provider":"parquet"},"schemaString":%q,"partitionColumns":[%s],"configuration":{%s}}}`,
		`{"type":"struct","fields":[`+strings.Join(fields, ",")+`]}`, partitionBy, settings)
}

var created = plainProtocol + described("")

// added returns the action that adds a file. The file's partition is the first letter of its name.
func added(name string) string {
	return fmt.Sprintf(`{"add":{"path":%q,"partitionValues":{"p":%q},"size":1,"modificationTime":0,"dataChange":true}}`, name, name[:1])
}

func removed(name string) string {
	return fmt.Sprintf(`{"remove":{"path":%q,"deletionTimestamp":%d,"dataChange":true}}`, name, time.Now().UnixMilli())
}

// compacted marks actions as those of a compaction.
func compacted(actions string) string {
	return strings.ReplaceAll(actions, `"dataChange":true`, `"dataChange":false`)
}

// with inserts more JSON members into an add or remove action.
func with(action, members string) string {
	return strings.TrimSuffix(action, "}}") + "," + members + "}}"
}

func collect(files iter.Seq2[*lake.File, error]) (all []*lake.File, _ error) {
	for file, err := range files {
		if err != nil {
			return nil, err
		}
		all = append(all, file)
	}
	return all, nil
}

// appendedAfter collects the files that lake.Table.Appended yields. A commit that changes rows is an error.
func appendedAfter(ctx context.Context, table lake.Table, after int64, s *lake.Snapshot) ([]*lake.File, error) {
	var changed error
	files, err := collect(table.Appended(ctx, after, s, func(c lake.ChangedRows) { changed = cmp.Or[error](changed, processor.Fatal("%s", c.Problem)) }))
	return files, cmp.Or(err, changed)
}

// filesAt lists a table as a new reader does.
func filesAt(t testing.TB, m *inMemory, at lake.At) ([]*lake.File, error) {
	table := Open(m, folder)
	s, err := table.Snapshot(t.Context(), at)
	if err != nil {
		return nil, err
	}
	return collect(table.Files(t.Context(), s))
}

// outcome returns the names of the files, or the text of the error. The text starts with "refused" for a
// *processor.Failure, and with "failed" for other errors.
func outcome(files []*lake.File, err error) string {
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

// expect compares an outcome with the expected text. If the expected text starts with "!", the outcome must be a
// refusal that contains the rest of that text.
func expect(t *testing.T, got, want string) {
	t.Helper()
	reason, isRefusal := strings.CutPrefix(want, "!")
	if got != want && !(isRefusal && strings.HasPrefix(got, "refused: ") && strings.Contains(got, reason)) {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}
